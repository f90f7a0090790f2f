"""A batch of writes from one session. Its encoding is the same in a client's message and in the log.

The data starts with the session (8 bytes), the floor (8) and the write count (2). Each write follows with its kind (1),
sequence number (8), key length (2) and value length (4). All keys and values come last. Numbers are big-endian. The
line client loads this module at start-up, so it imports almost nothing.
"""

import struct

from madkv.errors import InvalidArgument
from madkv.limits import KEY_BYTES_MAX, SESSION_CALLS_MAX, VALUE_BYTES_MAX
from madkv.wire.boxes import field

PUT, SWAP, DELETE = 1, 2, 3
TRANSACT, GRANT, RENEW, REVOKE, DELETE_RANGE, RAISE_TOKEN = range(4, 10)
PREPARE, COMMIT, ADD, PUT_FOR, EXPIRE = range(10, 15)
"""Kinds of writes. The numbers are part of the encoding and never change.

TRANSACT to RAISE_TOKEN were introduced in format level 3, PREPARE to PUT_FOR in level 4, and EXPIRE in level 5.
`madkv.wire.two_phase` describes PREPARE and COMMIT, and `madkv.wire.transactions` the others.
"""
REFUSE = 15
"""Replaces a write in the log when the disks are full (`madkv.replica.space`). Since level 5. No client sends it."""
_NAMES = "put swap delete transact grant renew revoke delete_range raise_token prepare commit add put_for expire"
KINDS = dict(enumerate(_NAMES.split(), PUT))
"""The labels under which servers count writes."""

Write = tuple[int, int, bytes, bytes]
"""Kind, sequence number, key and value. The value of a Delete is empty."""

_HEAD = struct.Struct(">QQH")  # session, floor, number of writes
_ONE = struct.Struct(">QQHBQHI")  # _HEAD and _WRITE combined, for a single write
_WRITE = struct.Struct(">BQHI")  # kind, sequence, key length, value length
HEAD_BYTES, WRITE_BYTES = _HEAD.size, _WRITE.size
"""The encoding's overhead per batch and per write, excluding keys and values."""


class Writes:
    """Writes in the order in which they take effect.

    Session 0 means no session. Such a write is never batched, and executes each time it arrives. Within a session, the
    sequence number identifies a write, and `floor` is the lowest sequence number still awaiting a response.
    """

    __slots__ = ("data", "floor", "session", "writes")

    def __init__(self, session: int, floor: int, writes: list[Write], data: bytes = b"") -> None:
        """`data` is the result of `encode_writes`, if the caller already has it."""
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
    """Return a batch of one write."""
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
    """Encode a single write that is the oldest in its session. A fast path for `encode_writes`."""
    return _ONE.pack(session, sequence, 1, kind, sequence, len(key), len(value)) + key + value


def level_of(kind: int) -> int:
    """Return the lowest format level that supports this kind of write. See also `validation.level_needed`."""
    return 1 if kind <= DELETE else 3 if kind <= RAISE_TOKEN else 4 if kind <= PUT_FOR else 5


def turns_field(turns: list[tuple[int, int]]) -> bytes:
    """Encode the `turns` field of Write, which maps the sequence numbers of transactions to their turns."""
    return field(b"turns", b",".join([b"%d:%d" % each for each in turns])) if turns else b""


def take_turns(data: bytes) -> dict[int, int]:
    """Decode the output of `turns_field`. Raises InvalidArgument."""
    try:
        pairs = [each.split(b":") for each in data.split(b",")]
        return {int(sequence): int(turn) for sequence, turn in pairs}
    except ValueError:
        raise InvalidArgument("the argument 'turns' is malformed") from None


def decode_writes(data: bytes, at: int = 0) -> tuple[Writes, int]:
    """Decode the writes at offset `at`, and return them with their end offset. Raises ValueError if the data is
    malformed.
    """
    try:
        begin = at
        session, floor, count = _HEAD.unpack_from(data, at)
        table_at = at + HEAD_BYTES
        at = table_at + count * WRITE_BYTES
        writes: list[Write] = []
        for kind, sequence, key_bytes, value_bytes in _WRITE.iter_unpack(data[table_at:at]):
            if kind not in KINDS and kind != REFUSE:
                raise ValueError(f"a write of kind {kind}")
            value_at = at + key_bytes
            end = value_at + value_bytes
            writes.append((kind, sequence, data[at:value_at], data[value_at:end]))
            at = end
    except struct.error:
        raise ValueError("the writes are truncated") from None
    if at > len(data) or not writes:
        raise ValueError("the writes are truncated")
    return Writes(session, floor, writes, data[begin:at]), at


def take_writes(data: bytes) -> Writes:
    """Decode and validate a client's writes. Raises InvalidArgument with an actionable one-line message.

    `validation.check_values` validates the values of kinds above DELETE.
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
            or (len(value) > VALUE_BYTES_MAX and (kind != PUT_FOR or len(value) > VALUE_BYTES_MAX + 8))  # 8: the TTL
            or (kind == DELETE and value)
            or kind == REFUSE
        ):
            raise InvalidArgument(
                f"write {sequence} is malformed: kind {kind}, floor {floor}, "
                f"a key of {len(key):,} bytes and a value of {len(value):,}"
            )
    return decoded
