"""How a Usage request groups keys by prefix, and the encoding of its sums. No I/O."""

import struct
from collections import defaultdict

from madkv.errors import ProtocolError
from madkv.wire.codec import Pair, decode_pairs, encode_pairs

_SUMS = struct.Struct(">QQ")  # pairs, bytes


def prefix_of(key: bytes, skipped: int, separator: bytes, depth: int) -> bytes:
    """Return a key up to its separator number `depth` after the first `skipped` bytes, or else up to its last one."""
    return key[: len(key) - len(key[skipped:].split(separator, depth)[-1])]


def encode_usage(page: list[Pair], skipped: int, separator: bytes, depth: int) -> bytes:
    """Encode the number of pairs, and the bytes of their keys and values, for each prefix in a page."""
    sizes: defaultdict[bytes, list[int]] = defaultdict(list)
    for key, value in page:
        sizes[prefix_of(key, skipped, separator, depth)].append(len(key) + len(value))
    return encode_pairs([(prefix, _SUMS.pack(len(each), sum(each))) for prefix, each in sizes.items()])


def decode_usage(data: bytes) -> list[tuple[bytes, int, int]]:
    """Return each prefix with its pairs and bytes. Raises ProtocolError."""
    try:
        return [(prefix, *_SUMS.unpack(sums)) for prefix, sums in decode_pairs(data)]
    except struct.error:
        raise ProtocolError("the sums of a Usage response are malformed") from None
