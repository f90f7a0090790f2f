"""Parses and serialises AMP boxes: byte-compatible with twisted.protocols.amp, at a fraction of its cost.

A box is a sequence of fields, terminated by a zero length. A field is a name (2-byte big-endian length, 1-255 bytes)
and a value (2-byte length, 0-65,535 bytes). Tests compare this module with Twisted's own parser and serialiser.

A byte string over 65,535 bytes is a *blob*. It is sent in chunks, as the fields `name`, `name.1`, `name.2` and so on.
Every chunk but the last has the maximum length.
"""

from collections.abc import MutableSequence

from madkv.errors import InvalidArgument, ProtocolError
from madkv.limits import AMP_NAME_BYTES_MAX, AMP_VALUE_BYTES_MAX, BOX_BYTES_MAX, BOX_FIELDS_MAX

Box = dict[bytes, bytes]

ASK = b"_ask"
ANSWER = b"_answer"
ERROR = b"_error"
COMMAND = b"_command"
ERROR_CODE = b"_error_code"
ERROR_DESCRIPTION = b"_error_description"


_GREETINGS = (
    (
        b"\x16\x03",
        "it looks like a TLS hello; this side uses TLS only with --tls-ca, --tls-cert and --tls-key; "
        "for a recipe, write tls=yes",
    ),
    (b"GET ", "it looks like an HTTP request"),
    (b"POST ", "it looks like an HTTP request"),
    (b"HTTP/", "it looks like an HTTP response"),
    (b"SSH-", "it looks like SSH"),
)
"""The opening bytes of other protocols. The first two bytes already rule out a valid name length."""
_TLS_ALERT = b"\x15\x03"
TLS_REQUIRED = (
    "it requires TLS, and this side has no certificate: run `madkv invite` on a machine of the store, or see --tls-ca; "
    "for a recipe, write tls=yes"
)


def parse_boxes(data: bytes, boxes: MutableSequence[Box], bytes_max: int = BOX_BYTES_MAX) -> int:
    """Append every complete box at the start of `data` to `boxes`. Return the number of bytes consumed.

    Raises ProtocolError as soon as the data cannot become a valid box of at most `bytes_max` bytes.
    """
    available = len(data)
    consumed = position = 0
    box: Box = {}
    fields = 0  # counted separately: a repeated name does not grow the dict, but takes just as long to parse
    while True:
        if position + 2 > available:
            break
        name_length = data[position] << 8 | data[position + 1]
        if name_length == 0:
            if not box:
                raise ProtocolError("an empty box")
            position += 2
            if position - consumed > bytes_max:
                raise ProtocolError(f"a box of more than {bytes_max:,} bytes")
            boxes.append(box)
            consumed = position
            box = {}
            fields = 0
            continue
        if name_length > AMP_NAME_BYTES_MAX:
            raise ProtocolError(_other_protocol(data[position:], name_length))
        value_at = position + 4 + name_length
        if value_at > available:
            break
        value_end = value_at + (data[value_at - 2] << 8 | data[value_at - 1])
        if value_end > available:
            break
        box[data[position + 2 : value_at - 2]] = data[value_at:value_end]
        fields += 1
        if fields > BOX_FIELDS_MAX:
            raise ProtocolError(f"a box of more than {BOX_FIELDS_MAX} fields")
        position = value_end
    if available - consumed > bytes_max:
        raise ProtocolError(f"a box of more than {bytes_max:,} bytes")
    return consumed


def _other_protocol(data: bytes, name_length: int) -> str:
    """Return the error message for data of another protocol, or for an overlong field name."""
    if data.startswith(_TLS_ALERT):
        return TLS_REQUIRED
    protocol = next((what for prefix, what in _GREETINGS if data.startswith(prefix)), "")
    return f"not an AMP box: {protocol or f'a field name of {name_length:,} bytes'}"


def next_field_end(data: bytes | bytearray) -> int:
    """Return the length that a partial box must reach before it is worth parsing again.

    The result is at most the current length if the box is complete or already invalid.
    """
    available = len(data)
    position = fields = 0
    while position + 2 <= available:
        name_length = data[position] << 8 | data[position + 1]
        if not 0 < name_length <= AMP_NAME_BYTES_MAX or fields > BOX_FIELDS_MAX:
            return available
        value_at = position + 4 + name_length
        if value_at > available:
            return value_at
        position = value_at + (data[value_at - 2] << 8 | data[value_at - 1])
        fields += 1
    return max(position, available + 1)


class Rest(bytearray):
    """The buffer for a partially received box. It is reparsed only once enough data has arrived."""

    __slots__ = ("_needed",)

    def keep(self, data: bytes) -> None:
        """Buffer the data left over from parsing."""
        self += data
        self._needed = next_field_end(self)

    def joined(self, data: bytes, bytes_max: int) -> bytes | None:
        """Append data. If the buffer is now worth reparsing, return its contents and clear it; otherwise return None.

        A buffer over `bytes_max` is always returned, so that the parser rejects it.
        """
        self += data
        if len(self) < self._needed:
            return None
        if len(self) <= bytes_max:
            # A long box has many fields, and reparsing after each would copy all the earlier ones again.
            self._needed = next_field_end(self)
            if len(self) < self._needed:
                return None
        whole = bytes(self)
        self.clear()
        return whole


def field(name: bytes, value: bytes) -> bytes:
    """Encode one field."""
    assert 0 < len(name) <= AMP_NAME_BYTES_MAX and len(value) <= AMP_VALUE_BYTES_MAX
    return b"%c%c%b%c%c%b" % (0, len(name), name, len(value) >> 8, len(value) & 255, value)


def blob(name: bytes, value: bytes) -> bytes:
    """Encode a byte string of any length as one or more fields."""
    if len(value) <= AMP_VALUE_BYTES_MAX:
        return field(name, value)
    return b"".join(field(chunk_name, chunk) for chunk_name, chunk in split_blob(name, value))


def split_blob(name: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    """Split `value` into the fields that carry it. Return their names and values."""
    chunks = [(name, value[:AMP_VALUE_BYTES_MAX])]
    for number, start in enumerate(range(AMP_VALUE_BYTES_MAX, len(value), AMP_VALUE_BYTES_MAX), 1):
        chunks.append((b"%b.%d" % (name, number), value[start : start + AMP_VALUE_BYTES_MAX]))
    return chunks


def join_blob(box: Box, name: bytes) -> bytes | None:
    """Return the byte string that `blob` encoded; None if there is no field of that name.

    Raises InvalidArgument if any chunk but the last is short, because the rest of the value might be lost.
    """
    value = box.get(name)
    if value is None or len(value) < AMP_VALUE_BYTES_MAX:
        if name + b".1" in box:
            raise InvalidArgument(
                f"the argument {name.decode()!r} is split incorrectly: only the last chunk may be short"
            )
        return value
    chunks = [value]
    number = 1
    while (chunk := box.get(b"%b.%d" % (name, number))) is not None:
        if len(chunks[-1]) < AMP_VALUE_BYTES_MAX:
            raise InvalidArgument(
                f"the argument {name.decode()!r} is split incorrectly: only the last chunk may be short"
            )
        chunks.append(chunk)
        number += 1
    return b"".join(chunks)
