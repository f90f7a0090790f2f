"""The state machines of a split's source and target."""

from typing import Any

from madkv.levels import LATEST
from madkv.model.ranges import KeyRange, Ownership
from madkv.state.operations import AssignRanges, Fence, Ingest, OpenSession
from madkv.wire.handover import Record
from madkv.wire.transactions import (
    Change,
    ReadSet,
    Verdict,
    decode_number,
    decode_verdict,
    encode_number,
)
from madkv.wire.two_phase import (
    PreparedTransaction,
    TransactionId,
    encode_prepare,
)
from madkv.wire.writes import GRANT, PREPARE
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.writes import entry

EPOCH = 5
ALL, STAYING, MOVING = KeyRange(b""), KeyRange(b"", b"m"), KeyRange(b"m")
PAIRS = {b"a": b"1", b"m": b"2", b"z": b"3"}
TRANSACTION = TransactionId(7, 1, 1)


class Group(DrivenFSM):
    """A group that owns these ranges in EPOCH."""

    def __init__(self, *ranges: KeyRange, level: int = LATEST) -> None:
        super().__init__(level)
        self.assign(EPOCH, *ranges)
        self.session: int = self.apply(OpenSession(b"c" * 16))

    def assign(self, epoch: int, *ranges: KeyRange) -> None:
        self.apply(AssignRanges(Ownership(epoch, ranges)))

    def fence(self) -> None:
        assert self.apply(Fence(EPOCH, b"m")) is None

    def ingest(self, *records: Record, epoch: int = EPOCH) -> Any:
        return self.apply(Ingest(epoch, b"".join(record.encode() for record in records)))

    def call(self, kind: int, key: bytes, value: bytes, sequence: int) -> Any:
        return self.apply(entry(kind, key, value, self.session, sequence, 1))

    def grant_at(self, home: bytes) -> int:
        return decode_number(self.apply(entry(GRANT, home, encode_number(10_000))))

    def prepare(self, key: bytes, *changes: Change) -> Verdict:
        value = encode_prepare(PreparedTransaction(TRANSACTION, 1, ReadSet(), list(changes)))
        return decode_verdict(self.call(PREPARE, key, value, 1))
