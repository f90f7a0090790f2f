"""Validation of the values of client writes, for all kinds above DELETE, and the format level that they need."""

from madkv.errors import InvalidArgument
from madkv.limits import (
    EXPIRY_SECONDS_MAX,
    KEY_BYTES_MAX,
    LEASE_SECONDS_MAX,
    LEASE_SECONDS_MIN,
    LEVEL_4_EXPIRY_SECONDS_MAX,
    RANGE_DELETE_PAIRS_MAX,
    TOKEN_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_READ_BYTES_MAX,
)
from madkv.wire.transactions import (
    Change,
    Checks,
    decode_addition,
    decode_number,
    decode_range_delete,
    decode_transaction,
)
from madkv.wire.two_phase import decode_commit, decode_prepare
from madkv.wire.writes import (
    ADD,
    COMMIT,
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    GRANT,
    PREPARE,
    PUT_FOR,
    RAISE_TOKEN,
    TRANSACT,
    Write,
    Writes,
    level_of,
)


def check_values(writes: Writes) -> int:
    """Validate the values of these writes, and return the lowest format level that supports them all.

    Raises InvalidArgument with an actionable one-line message.
    """
    return max(map(level_needed, writes.writes))


def level_needed(write: Write) -> int:
    """Like `check_values`, for one write. Some TTLs need a higher level than their kind of write."""
    kind, sequence, key, value = write
    if kind <= DELETE:
        return 1
    try:
        return level_of(EXPIRE if _check_value(kind, key, value) else kind)
    except ValueError as error:
        raise InvalidArgument(f"write {sequence} is malformed: {error}") from None


def _check_value(kind: int, key: bytes, value: bytes) -> bool:
    """Validate a value, or raise ValueError. Return whether it uses TTLs in a way that level 4 does not support."""
    if kind == TRANSACT:
        return _check_transaction(value, *decode_transaction(value))
    if kind == PREPARE:
        return _check_transaction(value, *decode_prepare(value)[2:])
    if kind == COMMIT:
        partitions, checks, changes = decode_commit(value)
        if not partitions:
            raise ValueError("a COMMIT without participants")
        return _check_transaction(value, checks, changes)
    if kind in (ADD, PUT_FOR, EXPIRE):
        if kind == PUT_FOR:
            ttl_ms = decode_number(value[:8])
        else:
            ttl_ms = decode_addition(value)[1] if kind == ADD else decode_number(value)
        if not ttl_ms and kind != PUT_FOR:
            return False
        _check_ttl(ttl_ms)
        return not LEASE_SECONDS_MIN <= ttl_ms / 1000 <= LEVEL_4_EXPIRY_SECONDS_MAX
    if kind == DELETE_RANGE:
        limit, before = decode_range_delete(value)
        if not 0 < limit <= RANGE_DELETE_PAIRS_MAX or len(before or b"") > KEY_BYTES_MAX + 1:
            raise ValueError(f"a range delete of up to {limit:,} pairs; {RANGE_DELETE_PAIRS_MAX:,} are allowed")
        if before is not None and before <= key:
            raise ValueError("a range that ends before it starts")
        return False
    number = decode_number(value)
    if kind == GRANT and not LEASE_SECONDS_MIN <= number / 1000 <= LEASE_SECONDS_MAX:
        raise ValueError(f"a lease's TTL is {LEASE_SECONDS_MIN} to {LEASE_SECONDS_MAX:,} s, not {number / 1000:,} s")
    if kind == RAISE_TOKEN and number > TOKEN_MAX:
        raise ValueError(f"a token above {TOKEN_MAX:,}")
    return False


def _check_ttl(ttl_ms: int) -> None:
    if not 0 < ttl_ms <= 1000 * EXPIRY_SECONDS_MAX:
        raise ValueError(f"a key expires after 1 ms to {EXPIRY_SECONDS_MAX:,} s, not {ttl_ms:,} ms")


def _check_transaction(value: bytes, checks: Checks, changes: list[Change]) -> bool:
    if len(value) > TRANSACTION_BYTES_MAX:
        raise ValueError(f"a transaction of {len(value):,} bytes; at most {TRANSACTION_BYTES_MAX:,} are allowed")
    if not checks and not changes:
        raise ValueError("an empty transaction")
    if checks.read_bytes > TRANSACTION_READ_BYTES_MAX:
        raise ValueError(
            f"a transaction that has read {checks.read_bytes:,} bytes; "
            f"at most {TRANSACTION_READ_BYTES_MAX:,} are allowed"
        )
    lengths = {len(check.key) for check in checks} | {len(change.key) for change in changes}
    if 0 in lengths or max(lengths) > KEY_BYTES_MAX:
        raise ValueError(f"a key that does not have 1 to {KEY_BYTES_MAX} bytes")
    for check in checks:
        if len(check.before) > KEY_BYTES_MAX + 1 or (check.before and check.before <= check.key):
            raise ValueError("a range that ends before it starts")
    ttls_ms = [change.ttl_ms for change in changes if change.ttl_ms]
    if ttls_ms:
        _check_ttl(max(ttls_ms))
    return bool(ttls_ms) or any(check.is_deadline for check in checks)
