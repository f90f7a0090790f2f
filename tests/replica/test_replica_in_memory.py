"""The replica of an in-memory server: a group of one that is the leader from the start and uses bounded memory."""

from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Interrupted
from madkv.levels import SessionLimits
from madkv.limits import KIB
from madkv.raft.core import Role
from madkv.server.in_memory import TAIL_BYTES_KEPT
from madkv.state.operations import OpenSession, Operation
from madkv.storage.memory import MemoryStore
from madkv.wire.transactions import encode_number
from madkv.wire.writes import GRANT, PUT, SWAP, Writes, single
from tools.fixtures.replicas import replica_in_memory
from tools.fixtures.writes import only

FLUSH_WRITES = 1000


class ReplicaInMemoryTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.store = MemoryStore()
        self.failures: list[Exception] = []
        self.replica = replica_in_memory(self.store, self.clock, self.failures.append, flush_writes=FLUSH_WRITES)
        self.replica.start()

    def tearDown(self) -> None:
        self.replica.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def propose(self, operation: Operation | Writes) -> Any:
        answers: list[Any] = []
        self.replica.propose(operation, answers.append)
        (answer,) = answers
        return only(answer)

    def put(self, key: bytes, value: bytes = b"v", **session: int) -> Any:
        return self.propose(single(PUT, key, value, **session))

    def read(self, key: bytes) -> Any:
        found: list[Any] = []
        self.replica.read(key, lambda pairs: found.append(pairs.get(key)))
        (value,) = found
        return value

    def test_requests_complete_synchronously_from_the_start(self) -> None:
        self.assertIs(self.replica.core.role, Role.LEADER)
        self.assertEqual(self.put(b"k", b"1"), False)
        self.assertEqual(self.read(b"k"), b"1")
        self.assertEqual(self.propose(single(SWAP, b"k", b"2")), b"1")
        self.assertEqual(self.read(b"k"), b"2")

    def test_a_flush_of_many_session_rows_needs_no_journal(self) -> None:
        session = self.propose(OpenSession(bytes(16)))
        for seq in range(1, 2 * FLUSH_WRITES):
            self.propose(OpenSession(seq.to_bytes(16)))
            self.put(b"k", session=session, sequence=seq, floor=seq)
        self.assertEqual((self.failures, self.read(b"k")), ([], b"v"))

    def test_requests_issued_by_callbacks_do_not_recurse(self) -> None:
        """A throttled connection does this, since it resumes on each response. Recursion would overflow the stack."""
        count = 5000
        swapped: list[Any] = []
        found: list[Any] = []

        def next_swap(old: Any) -> None:
            swapped.append(only(old))
            if len(swapped) <= count:
                self.replica.propose(single(SWAP, b"k", b"%d" % len(swapped)), next_swap)

        def next_get(pairs: MemoryStore) -> None:
            found.append(pairs.get(b"k"))
            if len(found) < count:
                self.replica.read(b"k", next_get)

        next_swap(None)
        self.assertEqual(swapped, [None, None, *(b"%d" % number for number in range(1, count))])
        self.replica.read(b"k", next_get)
        self.assertEqual(found, [b"%d" % count] * count)
        self.assertEqual(self.failures, [])

    def test_it_remains_the_leader(self) -> None:
        for _ in range(1000):
            self.clock.advance(0.06)
        self.assertEqual((self.replica.core.role, self.replica.core.term), (Role.LEADER, 1))
        self.assertEqual(self.put(b"k"), False)

    def test_a_timer_runs_only_for_work_and_leases(self) -> None:
        self.clock.advance(0.06)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.propose(single(PUT, b"k", b"v"))
        self.assertEqual(self.clock.getDelayedCalls(), [], "the work is done")
        self.propose(single(GRANT, b"l", encode_number(5000)))
        self.clock.pump([0.06] * 70)
        self.assertNotEqual(self.clock.getDelayedCalls(), [], "a lease must expire")
        self.clock.pump([0.06] * 70)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_memory_does_not_grow_with_the_writes(self) -> None:
        session = self.propose(OpenSession(bytes(16)))
        replica, core = self.replica, self.replica.core
        for sequence in range(1, 3 * FLUSH_WRITES):
            self.put(b"k", b"v" * 100, session=session, sequence=sequence, floor=sequence)
        self.assertLess(core.log._tail_bytes, TAIL_BYTES_KEPT * 5 // 4 + KIB)
        self.assertLess(len(core.log._tail), 1000)
        self.assertLessEqual(core.log.last_index - replica._storage.applied_index, FLUSH_WRITES + 1)
        sessions = replica.state_machine._sessions
        self.assertLessEqual(sessions._record_rows, 2, "records that come and go have no rows")
        self.assertEqual(
            (len(replica._proposals), replica._proposals.waiting_bytes, replica._disk_work.unwritten_bytes), (0, 0, 0)
        )
        self.assertEqual(
            (len(replica._applier.waiting), len(replica._reads.released), len(core.leading.reads.rounds)), (0, 0, 0)
        )

    def test_a_value_larger_than_the_tail_is_evicted(self) -> None:
        self.put(b"k", b"v" * 1000 * KIB)
        self.put(b"k", b"v")
        self.assertLess(self.replica.core.log._tail_bytes, TAIL_BYTES_KEPT)

    def test_sessions_expire_by_its_clock(self) -> None:
        session = self.propose(OpenSession(bytes(16)))
        self.assertEqual(self.put(b"k", session=session, sequence=1, floor=1), False)
        self.clock.rightNow += SessionLimits().life_ms / 2000
        self.assertEqual(self.put(b"k", session=session, sequence=2, floor=2), True)
        self.clock.rightNow += SessionLimits().life_ms / 500
        self.assertEqual(self.put(b"k", session=session, sequence=3, floor=3).code, b"UNKNOWN_SESSION")

    def test_a_stopped_replica_interrupts_requests(self) -> None:
        self.replica.stop()
        self.assertIsInstance(self.put(b"k"), Interrupted)
        refused: list[Any] = []
        self.replica.read(b"k", refused.append)
        self.assertIsInstance(refused[0], Interrupted)
        self.assertEqual(len(self.store), 0)

    def test_a_failed_replica_notifies_no_caller(self) -> None:
        def broken(*_: object) -> None:
            raise OSError("broken")

        self.put(b"k")
        self.patch(self.store, "put", broken)
        answers: list[Any] = []
        self.replica.propose(single(PUT, b"k", b"w"), answers.append)
        self.assertEqual(answers, [])
        (failure,) = self.failures
        self.assertIsInstance(failure, OSError)
        self.clock.advance(10)
        self.assertEqual((answers, len(self.failures)), ([], 1))

    def test_peer_only_storage_operations_fail(self) -> None:
        storage = self.replica._storage
        for ask in (lambda: storage.entries(1, 1, 1), storage.open_snapshot):
            with pytest.raises(AssertionError, match="no peers"):
                ask()
