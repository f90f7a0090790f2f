"""The encoding of transactions whose keys belong to several groups.

One group decides. Every other group first gets a *part* of the transaction by PREPARE, checks it, and locks its keys.
Then COMMIT makes the transaction in the deciding group, and `Settle` ends the parts. PREPARE and COMMIT are writes like
any others (`madkv.wire.writes`).

| kind | key | value | outcome |
|---|---|---|---|
| PREPARE | a key of this part | `encode_prepare` | `encode_verdict`: done means that the part is ready |
| COMMIT | a key that the deciding group reads or writes | `encode_commit` | `encode_verdict` |

Numbers are big-endian.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from madkv.errors import InvalidArgument
from madkv.limits import PARTITIONS_MAX, SETTLE_STEPS_MAX
from madkv.wire.transactions import Change, Checks, decode_transaction, encode_transaction

QUERY_STATUS, RESOLVE_COMMIT, RESOLVE_ABORT, FORGET = range(1, 5)
"""What a step of `Settle` does.

QUERY_STATUS goes to the deciding group. It answers whether the transaction has committed, and if not, makes sure that
it never will. RESOLVE_COMMIT makes the changes of a part, and RESOLVE_ABORT does not; both remove the part. FORGET goes
to the deciding group when all parts have ended.
"""

_ID = struct.Struct(">HQQ")
_PART = struct.Struct(">HQQB")  # id, patience
_STEP = struct.Struct(">BHQQ")  # action, id
_PARTITIONS = struct.Struct(">Q")
ID_BYTES, PREPARE_BYTES, STEP_BYTES, PARTITIONS_BYTES = _ID.size, _PART.size, _STEP.size, _PARTITIONS.size
assert PARTITIONS_MAX <= 8 * PARTITIONS_BYTES


class TransactionId(NamedTuple):
    """Names a transaction by its COMMIT."""

    partition: int
    """The deciding group."""
    session: int
    sequence: int

    def encode(self) -> bytes:
        """Encode the id in ID_BYTES."""
        return _ID.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> "TransactionId":
        """Decode an id. Raises ValueError for other data."""
        if len(data) != ID_BYTES:
            raise ValueError("the id of a transaction has a wrong length")
        found = cls(*_ID.unpack(data))
        if found.partition >= PARTITIONS_MAX or not (found.session and found.sequence):
            raise ValueError(f"no transaction has the id {tuple(found)}")
        return found


Step = tuple[int, TransactionId]
"""QUERY_STATUS, RESOLVE_COMMIT, RESOLVE_ABORT or FORGET, and the transaction."""


class PreparedTransaction(NamedTuple):
    """What a transaction has read and changes in a group that does not decide."""

    transaction: TransactionId
    recovery_seconds: int
    """After this time, the group asks what has become of the transaction: 1 to 255. The first attempt has 1, and each
    further one twice as much. Otherwise, slow disks could end every attempt."""
    checks: Checks
    changes: list[Change]


def encode_prepare(part: PreparedTransaction) -> bytes:
    """Encode the value of a PREPARE."""
    head = _PART.pack(*part.transaction, part.recovery_seconds)
    return head + encode_transaction(part.checks, part.changes)


def decode_prepare(value: bytes) -> PreparedTransaction:
    """Decode a PREPARE. Raises ValueError for other data."""
    transaction, patience = TransactionId.decode(value[:ID_BYTES]), value[ID_BYTES:PREPARE_BYTES]
    if patience in (b"", b"\0"):
        raise ValueError("a part without patience")
    return PreparedTransaction(transaction, patience[0], *decode_transaction(value[PREPARE_BYTES:]))


def encode_partitions(partitions: Iterable[int]) -> bytes:
    """Encode a set of partitions: bit p stands for partition p."""
    return _PARTITIONS.pack(sum(1 << partition for partition in set(partitions)))


def decode_partitions(data: bytes) -> list[int]:
    """Decode a set of partitions, in their order. Raises ValueError for other data."""
    if len(data) != PARTITIONS_BYTES or (bits := int(_PARTITIONS.unpack(data)[0])) >> PARTITIONS_MAX:
        raise ValueError("a set of partitions is malformed")
    return [partition for partition in range(PARTITIONS_MAX) if bits >> partition & 1]


def encode_commit(partitions: Iterable[int], checks: Checks, changes: Sequence[Change]) -> bytes:
    """Encode the value of a COMMIT: the other groups, which have parts, and what it does in the deciding group."""
    return encode_partitions(partitions) + encode_transaction(checks, changes)


def decode_commit(value: bytes) -> tuple[list[int], Checks, list[Change]]:
    """Decode a COMMIT. Raises ValueError for other data."""
    checks, changes = decode_transaction(value[PARTITIONS_BYTES:])
    return decode_partitions(value[:PARTITIONS_BYTES]), checks, changes


def encode_steps(steps: Iterable[Step]) -> bytes:
    """Encode the steps of a Settle."""
    return b"".join([_STEP.pack(action, *transaction) for action, transaction in steps])


def decode_steps(data: bytes) -> list[Step]:
    """Decode the steps of a Settle. Raises ValueError for other data."""
    if len(data) % STEP_BYTES:
        raise ValueError("the steps are cut short")
    found = [(data[at], TransactionId.decode(data[at + 1 : at + STEP_BYTES])) for at in range(0, len(data), STEP_BYTES)]
    if not all(QUERY_STATUS <= action <= FORGET for action, _ in found):
        raise ValueError("a step of an unknown kind")
    return found


def take_steps(data: bytes) -> list[Step]:
    """Decode the steps of a Settle from a client. Raises InvalidArgument, with one line that a user can act on."""
    try:
        steps = decode_steps(data)
    except ValueError as error:
        raise InvalidArgument(f"the argument 'steps' is malformed: {error}") from None
    if len(steps) > SETTLE_STEPS_MAX:
        raise InvalidArgument(f"{len(steps):,} steps; at most {SETTLE_STEPS_MAX:,} are allowed")
    return steps
