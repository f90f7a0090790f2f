"""Writes of one session that were made together. Their encoding is the same in a client's message and in the log.

The data begins with the session (8 bytes), the floor (8) and the number of writes (2). Each write follows with its kind
(1), its sequence number (8), and the lengths of its key (2) and value (4). All keys and values come last. Numbers are
big-endian. The line client loads this module at its start, so it imports almost nothing.
"""

import struct

from madkv.errors import InvalidArgument
from madkv.limits import KEY_BYTES_MAX, SESSION_CALLS_MAX, VALUE_BYTES_MAX
from madkv.wire.boxes import field

PUT, SWAP, DELETE = 1, 2, 3
TRANSACT, GRANT, RENEW, REVOKE, DELETE_RANGE, RAISE_TOKEN = range(4, 10)
PREPARE, COMMIT, ADD, PUT_FOR = range(10, 14)
"""Kinds of writes. The numbers are part of the encoding and never change.

The kinds in the second line exist since format level 3, and those in the third line since level 4. The module
`madkv.wire.two_phase` describes PREPARE and COMMIT, and `madkv.wire.transactions` the others.
"""
_NAMES = "put swap delete transact grant renew revoke delete_range raise_token prepare commit add put_for"
KINDS = dict(enumerate(_NAMES.split(), PUT))
"""The names under which servers count writes."""

Write = tuple[int, int, bytes, bytes]
"""Kind, sequence number, key and value. The value of a Delete is empty."""

_HEAD = struct.Struct(">QQH")  # session, floor, number of writes
_ONE = struct.Struct(">QQHBQHI")  # both, for one write
_WRITE = struct.Struct(">BQHI")  # kind, sequence, length of the key, length of the value
HEAD_BYTES, WRITE_BYTES = _HEAD.size, _WRITE.size
"""The size of the encoding without keys and values: once, and for each write."""


class Writes:
    """Writes in the order in which they take effect.

    The session 0 means that there is none. Such a write is always alone, and is executed each time it arrives. In a
    session, the sequence number identifies a write, and `floor` is the lowest number whose caller still waits.
    """

    __slots__ = ("data", "floor", "session", "writes")

    def __init__(self, session: int, floor: int, writes: list[Write], data: bytes = b"") -> None:
        """`data` is the result of `encode_writes`, if the caller has it already."""
        self.session = session
        self.floor = floor
        self.writes = writes
        self.data = data or encode_writes(session, floor, writes)
        """The encoded writes."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Writes) and self.data == other.data

    def __hash__(self) -> int:
        return hash(self.data)

    def __repr__(self) -> str:
        return f"Writes({self.session}, {self.floor}, {self.writes})"


def single(kind: int, key: bytes, value: bytes = b"", session: int = 0, sequence: int = 0, floor: int = 0) -> Writes:
    """Return one write as Writes."""
    return Writes(session, floor, [(kind, sequence, key, value)])


def encode_writes(session: int, floor: int, writes: list[Write]) -> bytes:
    """Encode writes for a message or for the log."""
    pack = _WRITE.pack
    parts = [_HEAD.pack(session, floor, len(writes))]
    parts += [pack(kind, sequence, len(key), len(value)) for kind, sequence, key, value in writes]
    for _, _, key, value in writes:
        parts += (key, value)
    return b"".join(parts)


def encode_write(session: int, kind: int, sequence: int, key: bytes, value: bytes) -> bytes:
    """Encode one write that is the oldest of its session, as `encode_writes` does."""
    return _ONE.pack(session, sequence, 1, kind, sequence, len(key), len(value)) + key + value


def level_of(kind: int) -> int:
    """Return the first format level with this kind of write."""
    return 1 if kind <= DELETE else 3 if kind <= RAISE_TOKEN else 4


def turns_field(turns: list[tuple[int, int]]) -> bytes:
    """Encode the field of Write that names the turns in which transactions are made, by their sequence numbers."""
    return field(b"turns", b",".join([b"%d:%d" % each for each in turns])) if turns else b""


def take_turns(data: bytes) -> dict[int, int]:
    """Decode the field that `turns_field` has encoded. Raises InvalidArgument."""
    try:
        pairs = [each.split(b":") for each in data.split(b",")]
        return {int(sequence): int(turn) for sequence, turn in pairs}
    except ValueError:
        raise InvalidArgument("the argument 'turns' is malformed") from None


def decode_writes(data: bytes, at: int = 0) -> tuple[Writes, int]:
    """Decode the writes that begin at `at`. Return them, and where they end. Raises ValueError for other data."""
    try:
        begin = at
        session, floor, count = _HEAD.unpack_from(data, at)
        table_at = at + HEAD_BYTES
        at = table_at + count * WRITE_BYTES
        writes: list[Write] = []
        for kind, sequence, key_bytes, value_bytes in _WRITE.iter_unpack(data[table_at:at]):
            if kind not in KINDS:
                raise ValueError(f"a write of kind {kind}")
            value_at = at + key_bytes
            end = value_at + value_bytes
            writes.append((kind, sequence, data[at:value_at], data[value_at:end]))
            at = end
    except struct.error:
        raise ValueError("writes cut short") from None
    if at > len(data) or not writes:
        raise ValueError("writes cut short")
    return Writes(session, floor, writes, data[begin:at]), at


def take_writes(data: bytes) -> Writes:
    """Decode and check writes from a client. Raises InvalidArgument, with one line that a user can act on.

    `checking.check_values` checks the values of kinds above DELETE.
    """
    try:
        decoded, end = decode_writes(data)
    except ValueError as error:
        raise InvalidArgument(f"the argument 'writes' is malformed: {error}") from None
    session, floor, writes = decoded.session, decoded.floor, decoded.writes
    if end != len(data) or not (session and floor) or len(writes) > SESSION_CALLS_MAX:
        raise InvalidArgument(f"the argument 'writes' is malformed: session {session}, {len(writes)} writes")
    for kind, sequence, key, value in writes:
        if (
            sequence < floor
            or not 0 < len(key) <= KEY_BYTES_MAX
            or len(value) > VALUE_BYTES_MAX
            or (kind == DELETE and value)
        ):
            raise InvalidArgument(
                f"write {sequence} is malformed: kind {kind}, floor {floor}, "
                f"a key of {len(key):,} bytes and a value of {len(value):,}"
            )
    return decoded
