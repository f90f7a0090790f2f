"""Parses the most common input of a server in one step: one Get or one write without options, as clients encode it."""

import struct

from madkv.limits import KEY_BYTES_MAX
from madkv.wire.writes import CLIENT_KINDS, DELETE, HEAD_BYTES, WRITE_BYTES, Writes

_TAG_AT = 8
_TAG_ENDS = {b"\0\4_ask\0%c" % length: _TAG_AT + length for length in range(1, 20)}
"""Where the tag ends, by the bytes before it."""
_GET = b"\0\x08_command\0\3Get\0\3key"
_WRITE = b"\0\x08_command\0\5Write\0\6writes"
_WRITE_HEAD = struct.Struct(f">{len(_WRITE)}xHQQHBQHI")  # all between the tag and the key
_NUMBERS_BYTES = HEAD_BYTES + WRITE_BYTES


def parse_lone_request(data: bytes) -> tuple[bytes, bytes | Writes] | None:
    """If `data` is exactly one such request, return its tag, and the key of the Get or the write.

    Return None for a write that `take_writes` would reject. Its value fits into one field, so it cannot be too long.
    """
    tag_end = _TAG_ENDS.get(data[:_TAG_AT])
    if tag_end is None or data[-2:] != b"\0\0":
        return None
    tag, end = data[_TAG_AT:tag_end], len(data) - 2
    if data.startswith(_GET, tag_end):
        key_at = tag_end + len(_GET) + 2
        return (tag, data[key_at:end]) if key_at + int.from_bytes(data[key_at - 2 : key_at]) == end else None
    key_at = tag_end + _WRITE_HEAD.size
    if key_at > end or not data.startswith(_WRITE, tag_end):
        return None
    length, session, floor, count, kind, sequence, key_bytes, value_bytes = _WRITE_HEAD.unpack_from(data, tag_end)
    begin, value_at = key_at - _NUMBERS_BYTES, key_at + key_bytes
    if (
        count == 1
        and begin + length == value_at + value_bytes == end
        and session
        and 0 < floor <= sequence
        and 0 < key_bytes <= KEY_BYTES_MAX
        and kind in CLIENT_KINDS
        and not (kind == DELETE and value_bytes)
    ):
        write = kind, sequence, data[key_at:value_at], data[value_at:end]
        return tag, Writes(session, floor, [write], data[begin:end])
    return None
