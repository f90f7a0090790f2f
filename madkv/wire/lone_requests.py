"""Parses the most common input of a server in one step: one Get or one write without options, as clients encode it."""

import struct

from madkv.limits import KEY_BYTES_MAX
from madkv.wire.boxes import ASK, COMMAND, field
from madkv.wire.writes import CLIENT_KINDS, DELETE, HEAD_BYTES, WRITE_BYTES, Writes

_LENGTH_BYTES = 2  # before each name and value in a box
_BOX_END = bytes(_LENGTH_BYTES)
_TAG_BYTES_MAX = 19


def _name(name: bytes) -> bytes:
    """Encode the start of a field, up to its value's length."""
    return len(name).to_bytes(_LENGTH_BYTES) + name


_TAG_AT = len(_name(ASK)) + _LENGTH_BYTES
_TAG_ENDS = {_name(ASK) + length.to_bytes(_LENGTH_BYTES): _TAG_AT + length for length in range(1, _TAG_BYTES_MAX + 1)}
"""Where the tag ends, by the bytes before it."""
_GET = field(COMMAND, b"Get") + _name(b"key")
_WRITE = field(COMMAND, b"Write") + _name(b"writes")
_WRITE_HEAD = struct.Struct(f">{len(_WRITE)}xHQQHBQHI")  # all between the tag and the key
_NUMBERS_BYTES = HEAD_BYTES + WRITE_BYTES


def parse_lone_request(data: bytes) -> tuple[bytes, bytes | Writes] | None:
    """If `data` is exactly one such request, return its tag, and the key of the Get or the write.

    Return None for a write that `take_writes` would reject. Its value fits into one field, so it cannot be too long.
    """
    tag_end = _TAG_ENDS.get(data[:_TAG_AT])
    if tag_end is None or not data.endswith(_BOX_END):
        return None
    tag = data[_TAG_AT:tag_end]
    end = len(data) - _LENGTH_BYTES
    if data.startswith(_GET, tag_end):
        length_at = tag_end + len(_GET)
        key_at = length_at + _LENGTH_BYTES
        key_bytes = int.from_bytes(data[length_at:key_at])
        return (tag, data[key_at:end]) if key_at + key_bytes == end else None
    key_at = tag_end + _WRITE_HEAD.size
    if key_at > end or not data.startswith(_WRITE, tag_end):
        return None
    length, session, floor, count, kind, sequence, key_bytes, value_bytes = _WRITE_HEAD.unpack_from(data, tag_end)
    begin = key_at - _NUMBERS_BYTES
    value_at = key_at + key_bytes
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
