"""The semantics of each operation, exactly-once execution through `apply`, and determinism across replicas."""

from typing import Any

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, InvalidArgument, MadKVError, StaleCall, UnknownSession
from madkv.levels import LEVEL_KEY, SessionLimits
from madkv.state.operations import CloseSession, OpenSession, Operation, Outcome, RaiseLevel, WriteBatch
from madkv.state.session_rows import TIME_KEY
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore
from madkv.wire.writes import DELETE, PUT, SWAP, Writes
from tools.fixtures.writes import entry, only

ALICE, BOB = b"a" * 16, b"b" * 16


class StateMachineTest(SynchronousTestCase):
    """One state machine on the real store. `apply` assigns the next index."""

    def setUp(self) -> None:
        self.store = MemoryStore()
        limits = SessionLimits(sessions_max=2, unused_ms=10_000, life_ms=10_000)
        self.fsm = StateMachine(self.store, session_limits={1: limits, 2: attrs.evolve(limits, sessions_max=3)})
        self.now_ms = 0

    def apply(self, operation: Operation) -> Outcome:
        return only(self.fsm.apply(self.fsm.last_applied + 1, self.now_ms, operation))

    def open(self, client_id: bytes = ALICE) -> int:
        session = self.apply(OpenSession(client_id))
        assert isinstance(session, int)
        return session

    def test_a_reused_sequence_number_with_another_key_is_rejected(self) -> None:
        session = self.open()
        self.apply(entry(PUT, b"one", b"1", session, 1, 1))
        self.assertIsInstance(self.apply(entry(PUT, b"two", b"2", session, 1, 1)), InvalidArgument)
        self.assertIsNone(self.store.get(b"two"))

    def test_session_limits_depend_on_the_format_level(self) -> None:
        """Limits must not depend on the software version, because all replicas must produce the same outcomes."""
        clients = [b"%016d" % number for number in range(4)]
        self.assertEqual([self.open(client) for client in clients[:2]], [1, 2])
        self.assertIsInstance(self.apply(OpenSession(clients[2])), Busy)
        self.assertIsNone(self.apply(RaiseLevel(2)))
        self.assertEqual(self.open(clients[2]), 5)
        self.assertIsInstance(self.apply(OpenSession(clients[3])), Busy)

    def test_the_format_level_is_stored_only_above_level_1(self) -> None:
        """Level 1 tables are byte-identical to those of the first release."""
        self.assertEqual(self.fsm.take_changes().keys(), {TIME_KEY})
        self.apply(RaiseLevel(2))
        rows = self.fsm.take_changes()
        self.assertEqual(rows.keys(), {TIME_KEY, LEVEL_KEY})
        other = StateMachine(MemoryStore())
        other.restore(other.decode_rows([(key, row) for key, row in rows.items() if row is not None]), 1)
        self.assertEqual(other.level, 2)
        other.restore(other.decode_rows([]), 1)
        self.assertEqual(other.level, 1)
        self.assertRaises(ValueError, other.decode_rows, [(LEVEL_KEY, b"\0\x63")])

    def test_put_reports_whether_the_key_existed(self) -> None:
        self.assertIs(self.apply(entry(PUT, b"k", b"1")), False)
        self.assertIs(self.apply(entry(PUT, b"k", b"2")), True)
        self.assertEqual(self.store.get(b"k"), b"2")

    def test_swap_returns_the_old_value(self) -> None:
        self.assertIsNone(self.apply(entry(SWAP, b"k", b"1")))
        self.assertEqual(self.apply(entry(SWAP, b"k", b"2")), b"1")
        self.assertEqual(self.store.get(b"k"), b"2")

    def test_delete_reports_whether_the_key_existed(self) -> None:
        self.assertIs(self.apply(entry(DELETE, b"k")), False)
        self.apply(entry(PUT, b"k", b"1"))
        self.assertIs(self.apply(entry(DELETE, b"k")), True)
        self.assertIsNone(self.store.get(b"k"))
        self.assertIs(self.apply(entry(DELETE, b"k")), False)

    def test_an_empty_value_is_a_value(self) -> None:
        self.assertIs(self.apply(entry(PUT, b"k", b"")), False)
        self.assertEqual(self.store.get(b"k"), b"")
        self.assertIs(self.apply(entry(PUT, b"k", b"1")), True)
        self.apply(entry(PUT, b"k", b""))
        self.assertEqual(self.apply(entry(SWAP, b"k", b"2")), b"")
        self.apply(entry(PUT, b"k", b""))
        self.assertIs(self.apply(entry(DELETE, b"k")), True)

    def test_a_session_is_identified_by_its_log_index(self) -> None:
        self.apply(entry(PUT, b"k", b"1"))
        self.assertEqual(self.apply(OpenSession(ALICE)), 2)
        self.assertEqual(self.apply(OpenSession(BOB)), 3)
        self.assertEqual(self.apply(OpenSession(ALICE)), 2)

    def test_a_retry_changes_nothing_and_returns_the_original_outcome(self) -> None:
        session = self.open()
        self.apply(entry(PUT, b"k", b"first"))
        swap = entry(SWAP, b"k", b"second", session, 1, 1)
        delete = entry(DELETE, b"k", b"", session, 2, 1)
        put = entry(PUT, b"k", b"third", session, 3, 1)
        self.assertEqual([self.apply(each) for each in (swap, delete, put)], [b"first", True, False])
        self.apply(entry(PUT, b"k", b"somebody else's"))
        self.assertEqual([self.apply(each) for each in (swap, delete, put)], [b"first", True, False])
        self.assertEqual(self.store.get(b"k"), b"somebody else's")

    def test_writes_without_a_session_are_not_deduplicated(self) -> None:
        swap = entry(SWAP, b"k", b"v")
        self.assertEqual([self.apply(swap), self.apply(swap)], [None, b"v"])

    def refused(self, write: WriteBatch, error: type[MadKVError]) -> None:
        """Assert that a write fails with this error and is not executed."""
        before = dict(self.store._live)
        self.assertIsInstance(self.apply(write), error)
        self.assertEqual(self.store._live, before)

    def test_rejected_writes_are_not_executed(self) -> None:
        session = self.open()
        self.apply(entry(PUT, b"k", b"1", session, 5, 5))
        self.refused(entry(PUT, b"k", b"2", session, 4, 4), StaleCall)
        self.refused(entry(DELETE, b"k", b"", session, 4, 4), StaleCall)
        self.refused(entry(PUT, b"k", b"2", session + 1, 1, 1), UnknownSession)
        self.refused(entry(SWAP, b"other", b"2", session, 5, 5), InvalidArgument)
        self.refused(entry(PUT, b"k", b"2", session, 5 + 1024, 5), InvalidArgument)
        self.assertIsNone(self.apply(CloseSession(session)))
        self.refused(entry(PUT, b"k", b"2", session, 6, 6), UnknownSession)
        self.assertIsNone(self.apply(CloseSession(session)))

    def test_a_full_table_is_busy_and_evicts_no_session(self) -> None:
        first, second = self.open(ALICE), self.open(BOB)
        for sequence in (1, 2):
            for session in (first, second):
                self.assertIs(self.apply(entry(PUT, b"%d" % session, b"", session, sequence, 1)), sequence == 2)
            self.assertIsInstance(self.apply(OpenSession(b"c" * 16)), Busy)

    def test_a_session_expires_by_group_time_only(self) -> None:
        session = self.open()
        for _ in range(1000):
            self.apply(entry(PUT, b"k", b"v"))
        self.now_ms = 10_000
        self.assertIs(self.apply(entry(PUT, b"k", b"v", session, 1, 1)), True)
        self.now_ms = 20_000
        self.assertIs(self.apply(entry(PUT, b"k", b"v", session, 2, 1)), True)
        self.now_ms = 30_001
        self.refused(entry(PUT, b"k", b"w", session, 3, 1), UnknownSession)
        self.refused(entry(PUT, b"k", b"w", session, 1, 1), UnknownSession)
        self.assertEqual(self.fsm._sessions.record_bytes, 0)
        self.assertNotEqual(self.open(), session)

    def test_group_time_never_decreases(self) -> None:
        """A new leader may send an earlier time. A write with that timestamp still renews its session for the full
        TTL.
        """
        session = self.open()
        self.now_ms = 10_000
        self.apply(entry(PUT, b"k", b"v"))
        self.now_ms = 5_000
        self.assertIs(self.apply(entry(PUT, b"k", b"v", session, 1, 1)), True)
        self.assertEqual(self.fsm.time_ms, 10_000)
        self.now_ms = 20_000
        self.assertIs(self.apply(entry(PUT, b"k", b"v", session, 2, 1)), True)

    def test_an_entry_out_of_order_fails_an_assertion(self) -> None:
        self.apply(entry(PUT, b"k", b"v"))
        for index in (0, 1, 3):
            with self.assertRaises(AssertionError):
                self.fsm.apply(index, 0, entry(PUT, b"k", b"w"))
        self.assertEqual(self.store.get(b"k"), b"v")


few_keys = st.sampled_from([b"a", b"b", b"c"])
session_numbers = st.integers(1, 12)
writes = st.builds(
    lambda kind, key, value, session, floor, ahead: entry(kind, key, value, session, floor + ahead, floor),
    st.sampled_from((PUT, SWAP, DELETE)),
    few_keys,
    st.binary(max_size=3),
    session_numbers,
    st.integers(1, 6),
    st.integers(0, 4),
)
plain_writes = st.builds(entry, st.sampled_from((PUT, SWAP, DELETE)), few_keys, st.binary(max_size=3))
several = st.lists(
    st.tuples(st.sampled_from((PUT, SWAP, DELETE)), st.integers(1, 10), few_keys, st.binary(max_size=3)),
    min_size=1,
    max_size=4,
)
messages = st.builds(Writes, session_numbers, st.integers(1, 6), several)
batches = st.lists(messages, min_size=1, max_size=3).map(lambda several: WriteBatch(tuple(several)))
operations = (
    writes
    | batches
    | plain_writes
    | st.builds(OpenSession, st.sampled_from([ALICE, BOB, b"c" * 16]))
    | st.builds(CloseSession, session_numbers)
    | st.just(RaiseLevel(2))
)
history = st.lists(st.tuples(st.integers(0, 4000), operations), max_size=60)


def run(steps: list[tuple[int, Operation]], restored_every: int = 1000) -> tuple[list[Any], Any, int]:
    """Return the outcomes, the final state and the record bytes, rebuilding the state every `restored_every` steps."""
    store, limits = MemoryStore(), SessionLimits(2, record_bytes_max=700, unused_ms=10_000, life_ms=10_000)
    fsm = StateMachine(store, session_limits={1: limits, 2: attrs.evolve(limits, sessions_max=3, life_ms=20_000)})
    sessions = fsm._sessions
    now_ms = 0
    outcomes: list[Any] = []
    rows: dict[bytes, bytes] = {}
    for index, (passed_ms, operation) in enumerate(steps, 1):
        if index % restored_every == 0:
            changes = fsm.take_changes()
            rows = {key: row for key, row in (rows | changes).items() if row is not None}
            fsm.restore(fsm.decode_rows(sorted(rows.items())), index - 1)
        now_ms += passed_ms
        outcome = fsm.apply(index, now_ms, operation)
        outcomes.append((type(outcome), str(outcome)))
        kept = [record.size_bytes for each in sessions._by_index.values() for record in each.records.values()]
        assert sessions.record_bytes == sum(kept)
        assert set(sessions._index_of.values()) == set(sessions._by_index) | set(sessions._unused)
        for session in sessions._by_index.values():
            assert all(number >= session.floor for number in session.records)
    state = (
        dict(store._live),
        list(sessions._by_index.items()),
        list(sessions._unused.items()),
        dict(sessions._index_of),
    )
    for session_index in [*sessions._by_index, *sessions._unused]:
        sessions.close(session_index)
    return outcomes, state, sessions.record_bytes


@pytest.mark.gate
@settings(deadline=None)
@given(history)
def test_replicas_converge(steps: list[tuple[int, Operation]]) -> None:
    outcomes, state, record_bytes = run(steps)
    assert run(steps)[0] == outcomes
    assert repr(run(steps)[1]) == repr(state)
    assert record_bytes == 0
    for restored_every in (1, 5):
        assert run(steps, restored_every)[0] == outcomes


@settings(deadline=None)
@given(st.lists(st.tuples(writes, st.integers(1, 3)), max_size=30))
def test_every_write_sent_several_times_takes_effect_once(sent: list[tuple[WriteBatch, int]]) -> None:
    """The outcomes and pairs match those of sending each write once."""

    def pairs_and_answers(times: bool) -> tuple[dict[bytes, bytes], list[Outcome]]:
        store = MemoryStore()
        fsm = StateMachine(store)
        session = fsm.apply(1, 0, OpenSession(ALICE))
        assert isinstance(session, int)
        answers: list[Outcome] = []
        for sequence, (write, count) in enumerate(sent, 1):
            ((kind, _, key, value),) = write[0].writes
            call = entry(kind, key, value, session, sequence, max(1, sequence - 3))
            for _ in range(count if times else 1):
                answer = only(fsm.apply(fsm.last_applied + 1, 0, call))
            answers.append(answer)
        return dict(store._live), answers

    assert pairs_and_answers(True) == pairs_and_answers(False)
