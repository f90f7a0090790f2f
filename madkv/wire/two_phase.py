"""The encoding of two-phase commit, the protocol of cross-partition transactions.

One group is the coordinator, and the others are participants. Each participant first receives its share of the
transaction in a PREPARE, validates it and locks its keys. COMMIT then executes the transaction on the coordinator, and
`Settle` resolves it on the participants. PREPARE and COMMIT are ordinary writes (`madkv.wire.writes`).

| kind | key | value | outcome |
|---|---|---|---|
| PREPARE | a key of this participant | `encode_prepare` | `encode_verdict`: done means prepared |
| COMMIT | a key that the coordinator reads or writes | `encode_commit` | `encode_verdict` |

Numbers are big-endian.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from madkv.errors import InvalidArgument
from madkv.limits import PARTITIONS_MAX, PREPARE_RANGES_MAX, SETTLE_STEPS_MAX
from madkv.wire.transactions import DIGEST_BYTES, Change, Check, ReadSet, decode_transaction, encode_transaction
from madkv.wire.writes import COMMIT

QUERY_STATUS, RESOLVE_COMMIT, RESOLVE_ABORT, FORGET = range(1, 5)
"""The actions of a `Settle` step.

QUERY_STATUS asks the coordinator whether the transaction has committed, and aborts it if it has not. RESOLVE_COMMIT
applies a participant's writes, and RESOLVE_ABORT discards them; both release its locks. FORGET deletes the
coordinator's commit record once all participants are resolved.
"""

_ID = struct.Struct(">HQQ")
_PREPARE = struct.Struct(">HQQB")  # id, recovery timeout
_STEP = struct.Struct(">BHQQ")  # action, id
_PARTITIONS = struct.Struct(">Q")
ID_BYTES, PREPARE_BYTES, STEP_BYTES, PARTITIONS_BYTES = _ID.size, _PREPARE.size, _STEP.size, _PARTITIONS.size
assert PARTITIONS_MAX <= 8 * PARTITIONS_BYTES


class TransactionId(NamedTuple):
    """Identifies a transaction by its COMMIT request."""

    partition: int
    """The coordinator."""
    session: int
    sequence: int

    def encode(self) -> bytes:
        """Encode the id as ID_BYTES bytes."""
        return _ID.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> "TransactionId":
        """Decode an id. Raises ValueError if the data is malformed."""
        if len(data) != ID_BYTES:
            raise ValueError("a transaction id has an invalid length")
        found = cls(*_ID.unpack(data))
        if found.partition >= PARTITIONS_MAX or not (found.session and found.sequence):
            raise ValueError(f"no transaction has the id {tuple(found)}")
        return found


Step = tuple[int, TransactionId]
"""QUERY_STATUS, RESOLVE_COMMIT, RESOLVE_ABORT or FORGET, and the transaction."""


class PreparedTransaction(NamedTuple):
    """A participant's share of a transaction: its read set and write set."""

    transaction: TransactionId
    recovery_seconds: int
    """The recovery timeout, 1 to 255 s, after which the participant queries the coordinator. It starts at 1 and doubles
    with each attempt, so that slow disks cannot cause every attempt to be aborted.
    """
    checks: ReadSet
    changes: list[Change]


def check_participant(checks: ReadSet) -> None:
    """Raise InvalidArgument if no participant could ever lock this read set."""
    if (ranges := checks.ranges) > PREPARE_RANGES_MAX:
        raise InvalidArgument(
            f"a transaction may scan {PREPARE_RANGES_MAX:,} ranges in each partition but its coordinator; this one has "
            f"scanned {ranges:,}: combine some of the scans"
        )


def encode_prepare(txn: PreparedTransaction) -> bytes:
    """Encode the value of a PREPARE."""
    head = _PREPARE.pack(*txn.transaction, txn.recovery_seconds)
    return head + encode_transaction(txn.checks, txn.changes)


def decode_prepare(value: bytes) -> PreparedTransaction:
    """Decode a PREPARE. Raises ValueError if the data is malformed."""
    transaction, timeout = TransactionId.decode(value[:ID_BYTES]), value[ID_BYTES:PREPARE_BYTES]
    if timeout in (b"", b"\0"):
        raise ValueError("a PREPARE without a recovery timeout")
    return PreparedTransaction(transaction, timeout[0], *decode_transaction(value[PREPARE_BYTES:]))


def encode_partitions(partitions: Iterable[int]) -> bytes:
    """Encode a set of partitions as a bitmap, with bit p for partition p."""
    return _PARTITIONS.pack(sum(1 << partition for partition in set(partitions)))


def decode_partitions(data: bytes) -> list[int]:
    """Decode a set of partitions into a sorted list. Raises ValueError if the data is malformed."""
    if len(data) != PARTITIONS_BYTES or (bits := int(_PARTITIONS.unpack(data)[0])) >> PARTITIONS_MAX:
        raise ValueError("a set of partitions is malformed")
    return [partition for partition in range(PARTITIONS_MAX) if bits >> partition & 1]


def encode_commit(partitions: Iterable[int], checks: ReadSet, changes: Sequence[Change]) -> bytes:
    """Encode the value of a COMMIT: the participants, and the coordinator's own read set and write set."""
    return encode_partitions(partitions) + encode_transaction(checks, changes)


def decode_commit(value: bytes) -> tuple[list[int], ReadSet, list[Change]]:
    """Decode a COMMIT. Raises ValueError if the data is malformed."""
    checks, changes = decode_transaction(value[PARTITIONS_BYTES:])
    return decode_partitions(value[:PARTITIONS_BYTES]), checks, changes


def conflicting(kind: int, value: bytes, key: bytes) -> bytes:
    """Return a replacement for the value of a TRANSACT or COMMIT, which fails with a conflict on `key`.

    Under the same sequence number, only the first of the two to reach the log executes. Both get its outcome.
    """
    impossible = ReadSet([Check(False, key, b"", 1, 0, bytes(DIGEST_BYTES))])  # an empty value whose digest is zero
    if kind == COMMIT:
        return encode_commit(decode_commit(value)[0], impossible, [])
    return encode_transaction(impossible, [])


def encode_steps(steps: Iterable[Step]) -> bytes:
    """Encode the steps of a Settle."""
    return b"".join([_STEP.pack(action, *transaction) for action, transaction in steps])


def decode_steps(data: bytes) -> list[Step]:
    """Decode the steps of a Settle. Raises ValueError if the data is malformed."""
    if len(data) % STEP_BYTES:
        raise ValueError("the steps are truncated")
    found = [(data[at], TransactionId.decode(data[at + 1 : at + STEP_BYTES])) for at in range(0, len(data), STEP_BYTES)]
    if not all(QUERY_STATUS <= action <= FORGET for action, _ in found):
        raise ValueError("a step of an unknown kind")
    return found


def take_steps(data: bytes) -> list[Step]:
    """Decode the steps of a client's Settle. Raises InvalidArgument with an actionable one-line message."""
    try:
        steps = decode_steps(data)
    except ValueError as error:
        raise InvalidArgument(f"the argument 'steps' is malformed: {error}") from None
    if len(steps) > SETTLE_STEPS_MAX:
        raise InvalidArgument(f"{len(steps):,} steps; at most {SETTLE_STEPS_MAX:,} are allowed")
    return steps
