"""The encoding of a Read's keys: their count (2 bytes), each length (2), and then all keys. Numbers are big-endian."""

import struct

from madkv.errors import InvalidArgument
from madkv.limits import KEY_BYTES_MAX, READ_KEYS_MAX


def encode_keys(keys: list[bytes]) -> bytes:
    """Encode a list of keys."""
    count = len(keys)
    return struct.pack(f">{count + 1}H", count, *map(len, keys)) + b"".join(keys)


def take_keys(data: bytes, count_min: int = 1, count_max: int = READ_KEYS_MAX) -> list[bytes]:
    """Decode the keys that a client has sent. Raises InvalidArgument."""
    count = int.from_bytes(data[:2])
    at = 2 + 2 * count
    if not count_min <= count <= count_max or at > len(data):
        raise InvalidArgument(f"the argument 'keys' is malformed: it has {count_min} to {count_max} keys, not {count}")
    keys: list[bytes] = []
    for size in struct.unpack_from(f">{count}H", data, 2):
        keys.append(data[at : at + size])
        at += size
        if not 0 < size <= KEY_BYTES_MAX:
            raise InvalidArgument(f"a key has 1 to {KEY_BYTES_MAX} bytes; this one has {size:,}")
    if at != len(data):
        raise InvalidArgument("the argument 'keys' is malformed: its lengths do not add up")
    return keys
