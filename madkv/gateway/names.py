"""How a Redis key becomes a key of the store. No I/O.

A key's *name* is its database's prefix, followed by the Redis key. A name that fits is the store's key. A longer one is
stored under its first HEAD_BYTES, a mark and its SHA-256, and the rest of it precedes the value. A short name that has
the form of such a key is treated as a long one, so the two never collide. This format is part of users' data, and must
not change.
"""

from hashlib import sha256

from madkv.gateway.limits import LONG_KEY_BYTES_MAX
from madkv.gateway.resp import Refusal
from madkv.gateway.values import MARKER
from madkv.limits import KEY_BYTES_MAX

RESERVED = b"\xff\xffmadkv:"
"""After a prefix, the start of the gateway's own keys. Redis clients neither see nor use them."""
_MARK = MARKER + b"#"
HEAD_BYTES = KEY_BYTES_MAX - len(_MARK) - sha256().digest_size
_NAMED = MARKER + b"key\n"
"""The start of a long name's value. The length of the rest of the name follows in two bytes, and then that rest."""


def plain_key(prefix: bytes, key: bytes) -> bytes | None:
    """Return the store's key for an ordinary Redis key, whose value is stored as it is. Otherwise return None."""
    return name if len(name := prefix + key) < KEY_BYTES_MAX and not key.startswith(RESERVED) else None


def name_of(prefix: bytes, key: bytes) -> bytes:
    """Return the name of a Redis key. Raises Refusal if the key is too long, or reserved."""
    if len(name := prefix + key) > KEY_BYTES_MAX:
        bytes_max = LONG_KEY_BYTES_MAX if len(prefix) <= HEAD_BYTES else KEY_BYTES_MAX - len(prefix)
        if len(key) > bytes_max:
            raise Refusal(f"a key has at most {bytes_max:,} bytes; this one has {len(key):,}")
    if key.startswith(RESERVED):
        raise Refusal(f"keys that start with {RESERVED!r} belong to the gateway")
    return name


def is_long(name: bytes) -> bool:
    """Return whether a name is stored under its hash. For a key of the store, return whether it has such a hash."""
    return len(name) >= KEY_BYTES_MAX and (len(name) > KEY_BYTES_MAX or name.startswith(_MARK, HEAD_BYTES))


def stored_key(name: bytes) -> bytes:
    """Return the store's key for a name."""
    return name[:HEAD_BYTES] + _MARK + sha256(name).digest() if is_long(name) else name


def stored_value(name: bytes, value: bytes) -> bytes:
    """Return what the store holds for a name with this encoded value."""
    return _NAMED + (len(name) - HEAD_BYTES).to_bytes(2) + name[HEAD_BYTES:] + value if is_long(name) else value


def unpack(key: bytes, stored: bytes) -> tuple[bytes, bytes]:
    """Return the name and the encoded value of a pair of the store."""
    if not (is_long(key) and stored.startswith(_NAMED)):
        return key, stored
    start = len(_NAMED) + 2
    end = start + int.from_bytes(stored[len(_NAMED) : start])
    return key[:HEAD_BYTES] + stored[start:end], stored[end:]


def value_in(stored: bytes | None, key: bytes) -> bytes | None:
    """Return the encoded value in what the store holds for a key or name; None if it holds nothing."""
    return stored and unpack(key, stored)[1]


def range_prefix(prefix: bytes, start: bytes) -> bytes:
    """Return the prefix of the store's keys for all Redis keys that begin with `start`. It may cover others too."""
    return (prefix + start)[: max(HEAD_BYTES, len(prefix))]
