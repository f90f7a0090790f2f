"""Validates keys, values and range bounds, on clients and servers alike. All checks raise InvalidArgument. No I/O."""

from madkv.errors import InvalidArgument
from madkv.limits import KEY_BYTES_MAX, KEY_BYTES_MIN, VALUE_BYTES_MAX


def check_key(key: bytes) -> None:
    """Check that a key is 1 to 511 bytes long."""
    if not isinstance(key, bytes):
        raise InvalidArgument(f"keys and values are bytes; this key is of type {type(key).__name__}")
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise InvalidArgument(f"a key has {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes; this one has {len(key):,}")


def check_keys(keys: object) -> None:
    """Check that the argument of `get_many` is an iterable of keys rather than a single key."""
    if isinstance(keys, (bytes, str)) or not hasattr(keys, "__iter__"):
        raise InvalidArgument(f"get_many takes a list of keys, not {type(keys).__name__}")


def check_value(value: bytes) -> None:
    """Check that a value is at most 1 MiB long."""
    if not isinstance(value, bytes):
        raise InvalidArgument(f"keys and values are bytes; this value is of type {type(value).__name__}")
    if len(value) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"a value has at most {VALUE_BYTES_MAX:,} bytes; this one has {len(value):,}")


def check_seconds(name: str, seconds: float, least: float, most: float) -> None:
    """Check that the duration passed as argument `name` is within bounds."""
    if isinstance(seconds, (int, float)) and least <= seconds <= most:
        return
    bounds = f"{least:g} or more" if most == float("inf") else f"{least:,} to {most:,}"
    raise InvalidArgument(f"{name} must be {bounds}; it is {seconds!r}")


def check_scan(start: bytes, end: bytes, what: str = "scan") -> None:
    """Check that the bounds of a scan do not exceed the key size limit. Unlike keys, they may be empty."""
    if not (isinstance(start, bytes) and isinstance(end, bytes)):
        raise InvalidArgument(f"the bounds of a {what} are bytes")
    longest = max(len(start), len(end))
    if longest > KEY_BYTES_MAX:
        raise InvalidArgument(f"the bounds of a {what} have at most {KEY_BYTES_MAX} bytes; one has {longest:,}")


def range_of(start: bytes | None, end: bytes | None, prefix: bytes | None) -> tuple[bytes, bytes | None]:
    """Convert the range arguments of a client method to an inclusive start and an exclusive end (None if unbounded).

    The argument `end` is inclusive. Without arguments, the range covers all keys.
    """
    if prefix is None:
        check_scan(b"" if start is None else start, b"" if end is None else end, "range")
        return start or b"", None if end is None else end + b"\0"
    if start is not None or end is not None:
        raise InvalidArgument("give either a prefix, or a start and an end")
    check_scan(prefix, b"", "range")
    shorter = prefix.rstrip(b"\xff")
    return prefix, shorter[:-1] + bytes([shorter[-1] + 1]) if shorter else None
