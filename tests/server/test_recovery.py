"""Servers recover cross-partition transactions that their clients have abandoned."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from madkv.errors import Interrupted
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.recovery import COMMIT_RECORD_SECONDS, POLL_SECONDS, Recovery
from madkv.state.operations import OpenSession
from madkv.storage.memory import MemoryStore
from madkv.wire.transactions import Change, ReadSet
from madkv.wire.two_phase import (
    QUERY_STATUS,
    RESOLVE_COMMIT,
    PreparedTransaction,
    Step,
    TransactionId,
    encode_commit,
    encode_prepare,
)
from madkv.wire.writes import COMMIT, PREPARE, single
from tests.server.counterparts import Others
from tools.fixtures.replicas import started_replica


class Group:
    """A group whose leader runs recovery."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.store = MemoryStore()
        self.replica: Any = started_replica(self.store, self.clock)
        self.prepared = self.replica.state_machine.prepared
        self.others = Others()
        locks = LockWaits(self.clock, self.replica.state_machine)
        self.recovery = Recovery(clock=self.clock, replica=self.replica, locks=locks, partition=3, others=self.others)  # type: ignore[arg-type]
        self.session = self.done(OpenSession(b"c" * 16))
        self.number = 0

    def done(self, operation: Any) -> Any:
        results: list[Any] = []
        self.replica.propose(operation, results.append)
        return results[0]

    def call(self, kind: int, value: bytes) -> None:
        self.number += 1
        self.done(single(kind, b"k", value, self.session, self.number, 1))

    def prepare(self, transaction: TransactionId, recovery_seconds: int = 1) -> None:
        key = b"%d" % transaction.sequence
        self.call(
            PREPARE,
            encode_prepare(PreparedTransaction(transaction, recovery_seconds, ReadSet(), [Change(key, b"new")])),
        )

    def commit(self, *partitions: int) -> TransactionId:
        self.call(COMMIT, encode_commit(partitions, ReadSet(), [Change(b"k", b"v")]))
        return TransactionId(3, self.session, self.number)

    def answer(self, partition: int, steps: list[Step], answers: bytes) -> None:
        """Respond to the oldest request, which must match these arguments."""
        asked = self.others.asked.pop(0)
        assert asked[:2] == (partition, steps)
        asked[2].callback(answers)


@pytest.fixture(name="group")
def running_group() -> Any:
    group = Group()
    yield group
    Deferred.fromCoroutine(group.recovery.stop())
    assert group.others.is_closed
    group.replica.stop()
    assert group.clock.getDelayedCalls() == []


def test_an_abandoned_transaction_is_resolved_as_its_coordinator_decided(group: Group) -> None:
    one, two, three = (TransactionId(partition, 9, number) for number, partition in ((1, 0), (2, 0), (3, 1)))
    for each in (one, two, three):
        group.prepare(each)
    group.clock.advance(POLL_SECONDS)
    assert not group.others.asked, "its client may still be alive"
    group.clock.advance(POLL_SECONDS)
    group.answer(0, [(QUERY_STATUS, one), (QUERY_STATUS, two)], b"\1\0")
    group.answer(1, [(QUERY_STATUS, three)], b"\1")
    assert dict(group.replica.state_machine.pairs.pairs()) == {b"1": b"new", b"3": b"new"}
    assert not group.prepared.transactions


def test_a_later_attempt_has_a_longer_recovery_timeout(group: Group) -> None:
    """Otherwise slow disks would make the servers abort every attempt."""
    one = TransactionId(0, 9, 1)
    group.prepare(one, recovery_seconds=4)
    group.clock.pump([POLL_SECONDS] * 4)
    assert not group.others.asked
    group.clock.advance(POLL_SECONDS)
    group.answer(0, [(QUERY_STATUS, one)], b"\0")


def test_an_unreachable_partition_does_not_delay_others(group: Group) -> None:
    one, two = TransactionId(0, 9, 1), TransactionId(1, 9, 2)
    group.prepare(one)
    group.clock.pump([POLL_SECONDS] * 9)
    assert len(group.others.asked) == 1, "only one query is outstanding"
    assert (group.recovery.oldest_seconds, group.recovery.awaited) == (8, [0])
    group.prepare(two)
    group.clock.pump([POLL_SECONDS] * 2)
    assert group.others.asked[1][0] == 1
    group.others.asked.pop(0)[2].errback(Interrupted("it has failed"))
    group.answer(1, [(QUERY_STATUS, two)], b"\1")
    group.clock.advance(POLL_SECONDS)
    group.answer(0, [(QUERY_STATUS, one)], b"\1")
    assert not group.prepared.transactions
    assert (group.recovery.oldest_seconds, group.recovery.awaited) == (0, [])


def test_a_commit_record_is_deleted_once_all_participants_have_committed(group: Group) -> None:
    one = group.commit(0, 1)
    two = group.commit(1)
    group.clock.pump([POLL_SECONDS] * int(COMMIT_RECORD_SECONDS / POLL_SECONDS + 1))
    group.answer(0, [(RESOLVE_COMMIT, one)], b"\0")
    assert len(group.prepared.commit_records) == 2
    group.answer(1, [(RESOLVE_COMMIT, one), (RESOLVE_COMMIT, two)], b"\0\0")
    assert not group.prepared.commit_records


def test_a_server_without_transactions_does_not_poll(group: Group) -> None:
    """An idle process must not wake up needlessly."""
    one = group.commit(0)
    group.prepared.forget(one[1:])
    group.clock.advance(POLL_SECONDS)
    calls = len(group.clock.getDelayedCalls())
    group.prepare(TransactionId(0, 9, 1))
    assert len(group.clock.getDelayedCalls()) == calls + 1
