"""Encodes calls for the line interface and parses its replies."""

from typing import NamedTuple

from tools.linearizability.history import Kind, Result


class Call(NamedTuple):
    """A line-interface call. For a SCAN, `key` and `value` hold the range bounds."""

    kind: Kind
    key: bytes
    value: bytes | None = None


class MalformedReply(Exception):
    """The reply is malformed or does not match the call."""


def line(call: Call) -> bytes:
    """Return the line for a call, without its newline."""
    text = call.kind.encode() + b" " + call.key
    return text if call.value is None else text + b" " + call.value


def parse(call: Call, reply: bytes, mark: bytes = b"") -> Result:
    """Parse a reply, given without its trailing newline. Raises MalformedReply.

    `mark` is a substring of every key in this run. Scan rows without it come from other programs and may contain spaces
    and newlines, so they are skipped if they cannot be parsed. If every key in the Scan's range must contain the mark,
    every row must be valid.
    """
    if call.kind == "SCAN":
        return _parse_scan(call, reply, mark)
    head = call.kind.encode() + b" " + call.key + b" "
    if not reply.startswith(head):
        raise MalformedReply(f"{show(line(call))} returned {show(reply)}")
    word = reply[len(head) :]
    if call.kind in ("PUT", "DELETE"):
        if word not in (b"found", b"not_found"):
            raise MalformedReply(f"{show(line(call))} returned {show(reply)}, neither found nor not_found")
        return word == b"found"
    if len(word.split()) != 1 or word.strip() != word:
        raise MalformedReply(f"{show(line(call))} returned {show(reply)}, which does not end in one value")
    return None if word == b"null" else word


def _parse_scan(call: Call, reply: bytes, mark: bytes) -> Result:
    first, *rest = reply.split(b"\n")
    if first != line(call) + b" BEGIN" or not rest or rest[-1] != b"SCAN END":
        raise MalformedReply(f"{show(line(call))} returned {show(reply)}")
    assert call.value is not None
    marked_to = call.key.find(mark) + len(mark)
    may_be_foreign = mark not in call.key or not call.value.startswith(call.key[:marked_to])
    pairs = []
    for row in rest[:-1]:
        words = row.split(b" ")
        if len(words) != 4 or words[0] or words[1] or not words[2] or not words[3]:
            if may_be_foreign and mark not in row:
                continue
            raise MalformedReply(f"{show(line(call))} returned the invalid line {show(row)}")
        pairs.append((words[2], words[3]))
    return tuple(pairs)


def show(data: bytes, first_bytes: int = 80, last_bytes: int = 40) -> str:
    """Format bytes as a single line of text, eliding the middle of long data."""
    if len(data) <= first_bytes + last_bytes:
        return _escape(data)
    return f"{_escape(data[:first_bytes])}…{_escape(data[len(data) - last_bytes :])} ({len(data):,} bytes)"


def _escape(data: bytes) -> str:
    text = data.decode("ascii", "backslashreplace")
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)
