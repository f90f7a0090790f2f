"""The client side of exactly-once calls: each rule in isolation, then all together against the real server side."""

from collections import Counter
from copy import deepcopy
from itertools import pairwise
from typing import Any

import attrs
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test
from twisted.trial.unittest import SynchronousTestCase

from madkv.client.core.retry import CallBackoff
from madkv.client.core.router import Router
from madkv.client.core.session import Call, Session
from madkv.errors import Busy, MadKVError, OutcomeUnknown, UnknownSession
from madkv.levels import SessionLimits
from madkv.limits import RETRY_SECONDS_MAX, RETRY_SECONDS_MIN, SESSION_CALLS_MAX
from madkv.state.operations import CloseSession, OpenSession, Outcome, WriteBatch
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore
from madkv.wire.writes import SWAP
from tools.fixtures.writes import entry, only

CLIENT_ID = bytes(range(16))


def opened_session(index: int = 7, boot: bytes = b"boot 1") -> Session:
    session = Session()
    session.connected(boot, CLIENT_ID)
    session.opened(index)
    return session


class NumbersTests(SynchronousTestCase):
    """Sequence numbers, the session floor and the window."""

    def test_numbers_count_from_one_and_are_never_used_again(self) -> None:
        session = opened_session()
        calls = [session.begin() for _ in range(3)]
        for call in calls:
            session.finish(call)
        self.assertEqual([call.sequence for call in [*calls, session.begin()]], [1, 2, 3, 4])

    def test_a_retry_keeps_its_number(self) -> None:
        session = opened_session()
        call = session.begin()
        for _ in range(3):
            session.sending(call)
        self.assertEqual(call.sequence, 1)
        self.assertEqual(session.begin().sequence, 2)

    def test_the_floor_is_the_lowest_number_that_waits(self) -> None:
        session = opened_session()
        self.assertEqual(session.floor, 1)
        first, second, third = session.begin(), session.begin(), session.begin()
        session.finish(second)
        self.assertEqual(session.floor, 1)
        session.finish(first)
        self.assertEqual(session.floor, 3)
        session.finish(third)
        self.assertEqual(session.floor, 4)

    def test_the_window_counts_from_the_floor(self) -> None:
        """While an old call is pending, the window does not advance, even if all later calls have completed."""
        session = opened_session()
        oldest = session.begin()
        for _ in range(SESSION_CALLS_MAX - 1):
            self.assertFalse(session.full)
            session.finish(session.begin())
        self.assertTrue(session.full)
        session.finish(oldest)
        self.assertFalse(session.full)

    def test_a_full_window_accepts_no_call(self) -> None:
        session = opened_session()
        for _ in range(SESSION_CALLS_MAX):
            session.begin()
        self.assertRaises(AssertionError, session.begin)


class LostSessionTests(SynchronousTestCase):
    """The server rejects a request because it does not know the session."""

    def test_a_call_that_finds_its_session_lost_at_the_first_attempt_moves_to_a_new_one(self) -> None:
        session = opened_session(7)
        call = session.begin()
        session.sending(call)
        session.lost(call, 7)
        self.assertIsNone(session.index)
        session.opened(8)
        session.sending(call)
        self.assertEqual(call.sequence, 1)

    def test_after_an_uncertain_attempt_the_outcome_is_unknown(self) -> None:
        session = opened_session(7)
        call = session.begin()
        session.sending(call)  # the response is lost
        session.sending(call)
        self.assertRaises(OutcomeUnknown, session.lost, call, 7)
        self.assertIsNone(session.index, "the next call opens a new session")

    def test_a_session_lost_by_one_call_is_lost_for_those_that_are_uncertain(self) -> None:
        """If the client retried such a call in the new session, it could take effect twice."""
        session = opened_session(7)
        uncertain, certain = session.begin(), session.begin()
        session.sending(uncertain)  # the response is lost
        session.sending(certain)
        session.lost(certain, 7)
        session.opened(8)
        self.assertRaises(OutcomeUnknown, session.sending, uncertain)
        session.sending(certain)

    def test_many_calls_refused_together_lose_one_session_only(self) -> None:
        session = opened_session(7)
        first, second = session.begin(), session.begin()
        session.sending(first)
        session.sending(second)
        session.lost(first, 7)
        session.opened(8)
        session.sending(first)
        session.lost(second, 7)  # sent before the new session was opened
        self.assertEqual(session.index, 8)
        session.sending(second)

    def test_an_unknown_outcome_does_not_affect_the_next_call(self) -> None:
        session = opened_session(7)
        call = session.begin()
        session.sending(call)
        session.sending(call)
        self.assertRaises(OutcomeUnknown, session.lost, call, 7)
        session.finish(call)
        session.opened(8)
        following = session.begin()
        session.sending(following)
        self.assertEqual((following.sequence, session.floor), (2, 2))


class BootTests(SynchronousTestCase):
    """The server restarts and loses all its state."""

    def test_waiting_calls_are_resent_in_a_new_session_after_a_server_restart(self) -> None:
        session = opened_session(7, b"boot 1")
        calls = [session.begin() for _ in range(3)]
        for call in calls:
            session.sending(call)
        session.sending(calls[0])
        session.connected(b"boot 2")
        self.assertIsNone(session.index)
        session.opened(7)  # another session with the same index
        for call in calls:
            session.sending(call)
        session.lost(calls[0], 7)  # the outcome is known: no attempt was lost since this boot
        self.assertEqual([call.sequence for call in calls], [1, 2, 3])

    def test_reconnecting_with_the_same_boot_id_keeps_the_session(self) -> None:
        session = opened_session(7, b"boot 1")
        call = session.begin()
        session.sending(call)
        session.connected(b"boot 1")
        self.assertEqual(session.index, 7)
        session.sending(call)
        self.assertRaises(OutcomeUnknown, session.lost, call, 7)

    def test_reconnecting_to_a_server_without_a_boot_id_keeps_the_session(self) -> None:
        session = opened_session(7, b"")
        session.connected(b"")
        self.assertEqual(session.index, 7)


class BusyTests(SynchronousTestCase):
    """Busy means that this attempt was not executed. It says nothing about earlier attempts."""

    def test_busy_at_the_first_attempt_leaves_nothing_uncertain(self) -> None:
        session = opened_session(7)
        call = session.begin()
        for _ in range(3):
            session.sending(call)
            session.not_executed(call)
        session.sending(call)
        session.lost(call, 7)

    def test_busy_after_a_lost_answer_leaves_it_uncertain(self) -> None:
        session = opened_session(7)
        call = session.begin()
        session.sending(call)  # the response is lost
        session.sending(call)
        session.not_executed(call)
        session.sending(call)
        self.assertRaises(OutcomeUnknown, session.lost, call, 7)


class MovedTests(SynchronousTestCase):
    """The group rejects the request because another group now owns the key."""

    def test_a_call_that_was_not_executed_can_be_made_at_another_group(self) -> None:
        session = opened_session(7, b"")
        call = session.begin()
        for _ in range(3):
            session.sending(call)
            session.not_executed(call)
        self.assertIsNone(call.sent_in)

    def test_after_a_lost_answer_only_a_final_refusal_rules_out_the_call(self) -> None:
        session = opened_session(7, b"")
        call = session.begin()
        session.sending(call)  # the response is lost
        session.sending(call)
        session.not_executed(call)
        self.assertIsNotNone(call.sent_in)
        session.not_executed(call, by_any_attempt=True)
        self.assertIsNone(call.sent_in)


class ReservedNumberTests(SynchronousTestCase):
    """Participants identify a transaction by the session and sequence number of its COMMIT."""

    def setUp(self) -> None:
        self.session = opened_session(7, b"")
        self.call = self.session.begin()
        self.assertEqual(self.session.reserve(self.call), 7)
        self.assertFalse(self.session.is_void(self.call))

    def test_a_new_session_voids_the_reservation(self) -> None:
        self.session.lost(self.session.begin(), 7)
        self.session.opened(8)
        self.assertTrue(self.session.is_void(self.call))

    def test_releasing_sequence_numbers_voids_the_reservation(self) -> None:
        self.session.release_numbers()
        self.assertTrue(self.session.is_void(self.call))

    def test_a_call_that_may_have_been_executed_is_not_dropped(self) -> None:
        other = self.session.begin()
        self.session.sending(self.call)
        self.session.lost(other, 7)
        self.session.opened(8)
        self.assertFalse(self.session.is_void(self.call))
        self.assertRaises(OutcomeUnknown, self.session.sending, self.call)

    def test_a_new_connection_voids_the_reservation(self) -> None:
        """Otherwise a clone of the client could send another COMMIT with the same sequence number."""
        self.session.connected(b"", b"two")
        self.assertTrue(self.session.is_void(self.call))


class CopiesTests(SynchronousTestCase):
    """A client's memory is cloned. The clones may share only the calls that were in flight."""

    def test_idle_copies_become_different_clients(self) -> None:
        for session in (Session(), opened_session(7, b"")):
            copies = [deepcopy(session) for _ in range(2)]
            for copy, client_id in zip(copies, (b"one", b"two"), strict=True):
                copy.connected(b"", client_id)
                self.assertEqual((copy.client_id, copy.index, copy.to_close), (client_id, None, None))

    def test_calls_that_were_not_sent_move_to_the_new_session(self) -> None:
        session = opened_session(7, b"")
        answered, refused, waits = session.begin(), session.begin(), session.begin()
        session.sending(answered)
        session.answered(answered)
        session.sending(refused)
        session.not_executed(refused)
        session.connected(b"", b"next")
        self.assertEqual((session.client_id, session.index), (b"next", None))
        session.opened(8)
        session.sending(refused)
        session.sending(waits)

    def test_a_call_in_flight_keeps_the_session_until_its_answer(self) -> None:
        session = opened_session(7, b"")
        first, second = session.begin(), session.begin()
        session.sending(first)
        session.sending(second)
        session.connected(b"", b"next")
        for call in (second, first):
            self.assertEqual((session.client_id, session.index), (CLIENT_ID, 7))
            self.assertTrue(session.full, "a copy would make its next call under the same number")
            session.sending(call)
            session.answered(call)
            session.finish(call)
        self.assertEqual((session.client_id, session.index, session.to_close), (b"next", None, None))
        self.assertFalse(session.full)

    def test_a_client_with_another_connection_is_not_a_copy(self) -> None:
        session = opened_session(7, b"")
        session.connected(b"")
        self.assertEqual((session.client_id, session.index), (CLIENT_ID, 7))

    def test_a_session_with_an_abandoned_write_is_closed(self) -> None:
        """Otherwise this write could take effect after later ones."""
        session = opened_session(7, b"")
        call = session.begin()
        session.sending(call)
        session.finish(call)
        session.connected(b"", b"next")
        self.assertEqual((session.client_id, session.index, session.to_close), (b"next", None, 7))
        session.connected(b"", b"later")
        self.assertEqual(session.to_close, 7)


class RouterTests(SynchronousTestCase):
    """The router for a single server, and retry backoff."""

    def test_one_server_owns_every_key(self) -> None:
        router = Router(("127.0.0.1", 3777), None)
        self.assertEqual({router.group_of(key) for key in (b"", b"a", b"\xff")}, {0})
        self.assertEqual(router.addresses(0), [("127.0.0.1", 3777)])

    def test_backoff_doubles_up_to_a_limit(self) -> None:
        backoff = CallBackoff()
        waits = [backoff.next_seconds() for _ in range(10)]
        self.assertEqual(waits[0], RETRY_SECONDS_MIN)
        self.assertEqual(waits[-1], RETRY_SECONDS_MAX)
        self.assertTrue(all(b == min(2 * a, RETRY_SECONDS_MAX) for a, b in pairwise(waits)))


# --- Both sides together ----------------------------------------------------------------------------------------------

LIFE_MS = 10_000


class Store(dict[bytes, bytes]):
    """A store that records the effect of each write."""

    exists = dict.__contains__

    def __init__(self) -> None:
        super().__init__()
        self.executed: Counter[bytes] = Counter()
        self.replaced: dict[bytes, bytes | None] = {}
        self.index = MemoryStore()

    def put(self, key: bytes, value: bytes) -> bytes | None:
        old = self.get(key)
        self[key] = value
        self.executed[value] += 1
        self.replaced[value] = old
        return old

    def delete(self, key: bytes) -> bytes | None:
        raise AssertionError("the model only swaps")


class Server:
    """One incarnation of a server: the real state machine, with a session table that fills up quickly."""

    def __init__(self, number: int) -> None:
        self.boot = b"boot %d" % number
        self.store = Store()
        limits = SessionLimits(
            sessions_max=2,
            record_bytes_max=900,
            own_record_bytes_max=900,  # as in production, one session alone cannot fill the table twice over
            own_record_bytes_min=300,
            unused_ms=LIFE_MS,
            life_ms=LIFE_MS,
        )
        self.fsm = StateMachine(self.store, session_limits={1: limits})

    def apply(self, operation: WriteBatch | OpenSession | CloseSession, now_ms: int) -> Outcome:
        return only(self.fsm.apply(self.fsm.last_applied + 1, now_ms, operation))


@attrs.define(eq=False)
class Caller:
    """A call, together with ground truth that is hidden from the client."""

    call: Call
    key: bytes
    value: bytes  # unique, so that it identifies the call in the store
    attempt: "Message | None" = None
    lost_attempts: int = 0  # since the server last started


@attrs.define(eq=False)
class Message:
    """A request in the network. It may be delayed or duplicated for as long as its server runs."""

    caller: Caller
    write: WriteBatch
    outcome: Outcome = None
    arrived: bool = False


class Exactly(RuleBasedStateMachine):
    """Many calls from one client, with random network and server failures."""

    def __init__(self) -> None:
        super().__init__()
        self.session = Session()
        self.connections = 0
        self.boots = 1
        self.server = Server(1)
        self.now_ms = 0
        self.values = 0
        self.waiting: list[Caller] = []
        self.given_up: list[Caller] = []
        self.settled: dict[bytes, int] = {}
        """For each write abandoned before a later one was acknowledged: its execution count at that time, keyed by
        value.
        """
        self.network: list[Message] = []
        self._connect()

    def _connect(self) -> None:
        self.connections += 1
        self.session.connected(self.server.boot, b"connection %5d" % self.connections)

    def _end(self, caller: Caller) -> None:
        self.session.finish(caller.call)
        self.waiting.remove(caller)

    def _end_unknown(self, caller: Caller) -> None:
        assert caller.lost_attempts, "the outcome is unknown although no answer was lost"
        self._end(caller)

    @precondition(lambda self: not self.session.full)
    @rule(key=st.sampled_from([b"a", b"b"]))
    def begin(self, key: bytes) -> None:
        self.values += 1
        self.waiting.append(Caller(self.session.begin(), key, b"%d" % self.values))

    @precondition(lambda self: any(not caller.attempt for caller in self.waiting))
    @rule(data=st.data(), open_is_lost=st.booleans())
    def send(self, data: st.DataObject, open_is_lost: bool) -> None:
        caller = data.draw(st.sampled_from([caller for caller in self.waiting if not caller.attempt]))
        self._send(caller, open_is_lost)

    def _send(self, caller: Caller, open_is_lost: bool = False) -> None:
        session = self.session
        if session.index is None:
            if session.to_close is not None:
                self.server.apply(CloseSession(session.to_close), self.now_ms)
                session.to_close = None
            index = self.server.apply(OpenSession(session.client_id), self.now_ms)
            if open_is_lost or isinstance(index, MadKVError):
                return
            assert isinstance(index, int)
            session.opened(index)
        assert session.index is not None
        try:
            session.sending(caller.call)
        except OutcomeUnknown:
            self._end_unknown(caller)
            return
        caller.attempt = Message(
            caller,
            entry(SWAP, caller.key, caller.value, session.index, caller.call.sequence, session.floor),
        )
        self.network.append(caller.attempt)

    @precondition(lambda self: self.network)
    @rule(data=st.data(), again_later=st.booleans(), busy=st.integers(0, 9).map(lambda number: number == 9))
    def arrive(self, data: st.DataObject, again_later: bool, busy: bool) -> None:
        message = data.draw(st.sampled_from(self.network))
        self._arrive(message, busy)
        if not again_later:
            self.network.remove(message)

    def _arrive(self, message: Message, busy: bool = False) -> None:
        outcome = Busy("no room") if busy else self.server.apply(message.write, self.now_ms)
        if not message.arrived:
            message.arrived, message.outcome = True, outcome

    @precondition(lambda self: any(caller.attempt and caller.attempt.arrived for caller in self.waiting))
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        answered = [caller for caller in self.waiting if caller.attempt and caller.attempt.arrived]
        self._answer(data.draw(st.sampled_from(answered)))

    def _answer(self, caller: Caller) -> None:
        message, caller.attempt = caller.attempt, None
        assert message is not None
        outcome = message.outcome
        if isinstance(outcome, UnknownSession):
            try:
                self.session.lost(caller.call, message.write[0].session)
            except OutcomeUnknown:
                self._end_unknown(caller)
        elif isinstance(outcome, Busy):
            self.session.not_executed(caller.call)
        else:
            assert not isinstance(outcome, MadKVError), f"a refusal that no client should get: {outcome!r}"
            assert self.server.store.executed[caller.value] == 1
            assert outcome == self.server.store.replaced[caller.value]
            for earlier in self.given_up:
                if earlier.call.sequence < message.write[0].floor:
                    self.settled.setdefault(earlier.value, self.server.store.executed[earlier.value])
            self.session.answered(caller.call)
            self._end(caller)

    @rule()
    def lose_connection(self) -> None:
        """Drop the connection. Requests in the network may still arrive, but their responses are lost."""
        for caller in self.waiting:
            if caller.attempt:
                caller.attempt = None
                caller.lost_attempts += 1
        self._connect()

    @rule()
    def restart_server(self) -> None:
        self.boots += 1
        self.network.clear()
        self.settled.clear()
        self.server = Server(self.boots)
        self.lose_connection()
        for caller in self.waiting:
            caller.lost_attempts = 0

    @rule(other=st.sampled_from([b"other client....", b"yet another....."]))
    def another_client(self, other: bytes) -> None:
        self.server.apply(OpenSession(other), self.now_ms)

    @rule(seconds=st.sampled_from([1, 6, 11]))
    def time_passes(self, seconds: int) -> None:
        self.now_ms += seconds * 1000

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def give_up(self, data: st.DataObject) -> None:
        caller = data.draw(st.sampled_from(self.waiting))
        self._end(caller)
        self.given_up.append(caller)

    @invariant()
    def never_twice(self) -> None:
        assert all(count == 1 for count in self.server.store.executed.values())

    @invariant()
    def never_after_later_ones(self) -> None:
        executed = self.server.store.executed
        assert all(executed[value] == count for value, count in self.settled.items())

    def teardown(self) -> None:
        """Once the faults stop, every call completes, and late requests change nothing."""
        self.lose_connection()
        self.now_ms += LIFE_MS + 1  # other clients' sessions expire, which frees space
        for _ in range(5):
            for caller in list(self.waiting):
                self._send(caller)
                if caller.attempt:
                    self._arrive(caller.attempt)
                    self._answer(caller)
        assert not self.waiting
        before = dict(self.server.store)
        for message in self.network:
            if message.arrived:
                self._arrive(message)
        assert self.server.store == before
        self.never_twice()


class ModelTests(SynchronousTestCase):
    """Client and server together, in random interleavings."""

    @pytest.mark.gate
    def test_every_write_executes_exactly_once_or_reports_an_unknown_outcome(self) -> None:
        options: dict[str, Any] = {"deadline": None, "suppress_health_check": list(HealthCheck)}
        run_state_machine_as_test(
            Exactly, settings=settings(max_examples=100, stateful_step_count=40, derandomize=True, **options)
        )
