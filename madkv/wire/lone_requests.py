"""Parses the most common input of a server in one step: a single Get or Write without options, as clients encode it."""

import re

from madkv.wire.codec import GET, WRITE

_TAGS = b"|".join(b"\\x%02x.{%d}" % (length, length) for length in range(1, 20))
"""The low byte of a tag's length, and the tag."""
_HEAD = re.compile(b"\0\4_ask\0(%b)\0\x08_command(?:(\0\3Get\0\3key)|\0\5Write\0\6writes)(..)" % _TAGS, re.DOTALL)


def parse_lone_request(data: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Return the tag, the command and its only argument, if `data` is exactly one such request."""
    head = _HEAD.match(data)
    if head is None:
        return None
    tag, is_get, length = head.groups()
    start = head.end()
    if start + int.from_bytes(length) + 2 != len(data) or not data.endswith(b"\0\0"):
        return None
    return tag[1:], GET if is_get else WRITE, data[start:-2]
