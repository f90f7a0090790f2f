"""Exactly-once records by themselves: admission, floors, bounds, life."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, InvalidArgument, MadKVError, StaleCall, UnknownSession
from madkv.levels import SessionLimits
from madkv.limits import MIB
from madkv.state.operations import Outcome
from madkv.state.session_rows import encode_session, record_key, session_key
from madkv.state.sessions import RECORD_OVERHEAD_BYTES, Record, Session, Sessions
from madkv.wire.writes import PUT, Writes, single

ALICE, BOB, CAROL = b"a" * 16, b"b" * 16, b"c" * 16
LIFE_MS = 10_000
USUAL = SessionLimits()


def put(session: int, sequence: int, floor: int = 1, key: bytes = b"key") -> Writes:
    return single(PUT, key, b"value", session, sequence, floor)


def admit(sessions: Sessions, write: Writes, now_ms: int) -> Session | Record | MadKVError:
    """As the state machine does: the session if the write is to be executed now, its record, or the refusal."""
    session = sessions.admit(write, now_ms)
    if isinstance(session, MadKVError):
        return session
    ((_, sequence, _, _),) = write.writes
    return session.records.get(sequence) or sessions.refuse(session, sequence, now_ms) or session


def record(sessions: Sessions, session: Session, write: Writes, outcome: Outcome) -> None:
    """Note the outcome of a write that was executed."""
    ((_, sequence, key, _),) = write.writes
    sessions.record(write.session, session, sequence, key, outcome)


class SessionsTest(SynchronousTestCase):
    """A small table with a short life."""

    def setUp(self) -> None:
        self.sessions = Sessions(
            SessionLimits(sessions_max=2, record_bytes_max=1000, unused_ms=LIFE_MS, life_ms=LIFE_MS)
        )

    def execute(self, write: Writes, outcome: Outcome = True, now_ms: int = 0) -> None:
        """What the state machine does with a write that is admitted."""
        session = admit(self.sessions, write, now_ms)
        assert isinstance(session, Session), session
        record(self.sessions, session, write, outcome)

    def test_the_same_client_gets_the_same_session(self) -> None:
        self.assertEqual(self.sessions.open(ALICE, 5, 0), 5)
        self.assertEqual(self.sessions.open(ALICE, 6, 0), 5)
        self.assertEqual(self.sessions.open(BOB, 7, 0), 7)
        self.assertEqual(len(self.sessions), 2)

    def test_after_closing_it_is_another_session(self) -> None:
        self.sessions.open(ALICE, 5, 0)
        self.sessions.close(5)
        self.assertEqual(self.sessions.open(ALICE, 6, 0), 6)
        self.assertIsInstance(admit(self.sessions, put(5, 1), 0), UnknownSession)
        self.assertIsInstance(admit(self.sessions, put(6, 1), 0), Session)

    def test_closing_what_is_not_there(self) -> None:
        self.sessions.close(99)
        self.assertEqual(len(self.sessions), 0)

    def test_a_full_table_is_busy_and_evicts_nobody_who_writes(self) -> None:
        late_ms = USUAL.unused_ms
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=2))
        for session, client in ((1, ALICE), (2, BOB)):
            sessions.open(client, session, 0)
            self.execute(put(session, 1))
        self.assertIsInstance(sessions.open(CAROL, 3, late_ms), Busy)
        self.assertEqual(sessions.open(ALICE, 4, late_ms), 1)
        for session in (1, 2):
            self.assertIsInstance(admit(sessions, put(session, 2), late_ms), Session)
        sessions.close(1)
        self.assertEqual(sessions.open(CAROL, 5, late_ms), 5)

    def test_unused_sessions_make_room_first(self) -> None:
        """They hold nothing. Each is left the time for a first write, or those who wait would only evict each other."""
        first_write_ms = USUAL.first_write_ms
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=3))
        sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1))
        sessions.open(BOB, 2, 10)
        sessions.open(CAROL, 3, 20)
        self.assertIsInstance(sessions.open(b"d" * 16, 4, 10 + first_write_ms), Busy)
        self.assertEqual(sessions.open(b"d" * 16, 5, 11 + first_write_ms), 5)
        self.assertIsInstance(admit(sessions, put(2, 1), 11 + first_write_ms), UnknownSession)
        self.assertIsInstance(admit(sessions, put(1, 1), 11 + first_write_ms), Record)
        self.assertIsInstance(admit(sessions, put(3, 1), 11 + first_write_ms), Session)

    def test_whoever_opens_session_after_session_keeps_nobody_out(self) -> None:
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=2000))
        for index in range(1, 10_000):
            self.assertEqual(sessions.open(b"%016d" % index, index, index), index)
        sessions.open(ALICE, 10_000, 10_000)
        for index in range(10_001, 11_000):
            sessions.open(b"%016d" % index, index, index)
        self.execute(put(10_000, 1), now_ms=11_000)
        self.assertEqual(len(sessions), 2000)

    def test_clients_that_are_gone_make_room_before_their_time(self) -> None:
        """Nothing but that would: neither of them will ever raise its floor, or close its session."""
        idle_ms = USUAL.unused_ms
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=100_000))
        for session, client in ((1, ALICE), (2, BOB)):
            sessions.open(client, session, 10 * session)
            self.execute(put(session, 1), b"v" * 70_000, 10 * session)
        self.assertIsInstance(admit(sessions, put(1, 2), 10 + idle_ms), Busy)
        self.assertIsInstance(admit(sessions, put(1, 2), 21 + idle_ms), Session, "that of BOB has made room")
        self.assertIsInstance(admit(sessions, put(2, 1), 21 + idle_ms), UnknownSession)
        self.assertIsInstance(admit(sessions, put(1, 1), 21 + idle_ms), Record, "ALICE was there a moment ago")

    def test_a_repeated_call_does_not_keep_records(self) -> None:
        """Nor does asking for the session again: both cost next to nothing, and could go on for ever."""
        sessions = self.sessions
        sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1), b"v" * 1000)
        for now_ms in range(0, LIFE_MS, 1000):
            self.assertIsInstance(admit(sessions, put(1, 1), now_ms), Record)
            self.assertEqual(sessions.open(ALICE, 2, now_ms), 1)
        sessions.open(BOB, 3, LIFE_MS)
        self.execute(put(3, 1), now_ms=LIFE_MS)
        self.assertIsInstance(admit(sessions, put(1, 1), LIFE_MS), Record)
        self.execute(put(3, 2), now_ms=LIFE_MS + 1)
        self.assertIsInstance(admit(sessions, put(1, 1), LIFE_MS + 1), UnknownSession, "and not executed again")

    def test_a_repeated_call_may_raise_the_floor(self) -> None:
        """Then it is a sign of life, and part of the state."""
        self.sessions.open(ALICE, 1, 0)
        for sequence in (1, 2):
            self.execute(put(1, sequence))
        self.sessions.take_changes()
        self.assertIsInstance(admit(self.sessions, put(1, 2, floor=2), 7), Record)
        self.assertEqual(
            self.sessions.take_changes(),
            {session_key(1): encode_session(ALICE, 2, 7, True), record_key(1, 1): None},
        )

    def test_sessions_that_are_gone_make_room_for_others(self) -> None:
        idle_ms = USUAL.unused_ms
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=2))
        for session, client in ((1, ALICE), (2, BOB)):
            sessions.open(client, session, session)
            self.execute(put(session, 1), True, session)
        self.assertIsInstance(sessions.open(CAROL, 3, 1 + idle_ms), Busy)
        self.assertEqual(sessions.open(CAROL, 3, 2 + idle_ms), 3)
        self.assertIsInstance(admit(sessions, put(2, 1), 3 + idle_ms), Record)

    def test_those_of_one_time_make_room_together(self) -> None:
        """Which of them comes first is not part of the state."""
        for first, second in ((1, 2), (2, 1)):
            sessions = self.sessions = Sessions(SessionLimits(sessions_max=2))
            for session in (first, second):
                sessions.open(b"%016d" % session, session, 0)
                self.execute(put(session, 1))
            self.assertEqual(sessions.open(CAROL, 3, 1_000_000), 3)
            self.assertEqual(len(sessions), 1)

    def test_a_retry_gets_the_record(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1), b"the old value")
        for _ in range(2):
            record = admit(self.sessions, put(1, 1), 0)
            assert isinstance(record, Record)
            self.assertEqual(record.outcome, b"the old value")
            self.assertEqual(record.key, b"key")

    def test_an_outcome_of_none_is_a_record_too(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1), None)
        self.assertEqual(admit(self.sessions, put(1, 1), 0), Record.of(b"key", None))

    def test_sessions_do_not_share_sequence_numbers(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1))
        self.assertIsInstance(admit(self.sessions, put(2, 1), 0), Session)

    def test_out_of_order_within_the_window(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        for sequence in (3, 1, 2):
            self.execute(put(1, sequence), now_ms=0)
        self.assertIsInstance(admit(self.sessions, put(1, 2), 0), Record)

    def test_below_the_floor(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1))
        self.execute(put(1, 3, floor=3))
        for sequence in (1, 2):
            self.assertIsInstance(admit(self.sessions, put(1, sequence), 0), StaleCall)
        self.assertIsInstance(admit(self.sessions, put(1, 3, floor=2), 0), Record)

    def test_the_floor_never_falls(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 5, floor=5))
        self.execute(put(1, 6, floor=1))
        self.assertIsInstance(admit(self.sessions, put(1, 4, floor=1), 0), StaleCall)

    def test_floors_that_jump(self) -> None:
        """Whichever way the records below are found, they are forgotten, and only they."""
        for floor in (2, 3, 10, 2**62):
            sessions = Sessions(USUAL)
            sessions.open(ALICE, 1, 0)
            for sequence in (1, 2, 3, 9):
                session = admit(sessions, put(1, sequence), 0)
                assert isinstance(session, Session)
                record(sessions, session, put(1, sequence), True)
            assert isinstance(session, Session)
            admit(sessions, put(1, floor, floor), 0)
            self.assertEqual(list(session.records), [each for each in (1, 2, 3, 9) if each >= floor])
            self.assertEqual(sessions.record_bytes, len(session.records) * (RECORD_OVERHEAD_BYTES + 3))

    def test_the_window(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.assertIsInstance(admit(self.sessions, put(1, USUAL.calls_max), 0), Session)
        self.assertIsInstance(admit(self.sessions, put(1, USUAL.calls_max + 1), 0), InvalidArgument)
        self.assertIsInstance(admit(self.sessions, put(1, USUAL.calls_max + 1, floor=2), 0), Session)

    def test_record_bytes(self) -> None:
        size = RECORD_OVERHEAD_BYTES + len(b"key")
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1))
        self.assertEqual(self.sessions.record_bytes, size)
        self.execute(put(1, 2), b"12345678")
        self.execute(put(2, 1), None)
        self.assertEqual(self.sessions.record_bytes, 3 * size + 8)
        self.execute(put(1, 3, floor=3))
        self.assertEqual(self.sessions.record_bytes, 2 * size)
        self.sessions.close(1)
        self.assertEqual(self.sessions.record_bytes, size)
        self.sessions.expire(LIFE_MS + 1)
        self.assertEqual(self.sessions.record_bytes, 0)

    def test_no_room_for_records(self) -> None:
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=100_000))
        sessions.open(ALICE, 1, 0)
        for sequence in (1, 2):
            self.execute(put(1, sequence), b"v" * 70_000)
        self.assertIsInstance(admit(sessions, put(1, 3), 0), Busy)
        self.assertIsInstance(admit(sessions, put(1, 1), 0), Record, "what is recorded is answered all the same")
        self.assertIsInstance(admit(sessions, put(1, 3, floor=2), 0), Session, "a higher floor makes room by itself")

    def test_whoever_holds_little_is_not_kept_out_by_the_records_of_others(self) -> None:
        """Nor held up, with several calls in flight."""
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1), b"v" * 1000)
        for sequence in range(1, 100):
            self.execute(put(2, sequence, floor=max(1, sequence - 2)))
        self.assertIsInstance(admit(self.sessions, put(1, 1), 0), Record)

    def test_at_last_those_go_that_hold_most(self) -> None:
        """However lately they wrote. Of those that hold about as much, the one that has been idle for longest."""
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=10_000))
        for now_ms, (index, answer_bytes) in enumerate([(1, 100), (2, 9000), (3, 9100), (4, 1500)], 1):
            sessions.open(b"%016d" % index, index, now_ms)
            self.execute(put(index, 1), b"v" * answer_bytes, now_ms)
        sessions.open(ALICE, 5, 10)
        self.execute(put(5, 1), now_ms=10)
        self.assertIsInstance(admit(sessions, put(2, 1), 10), UnknownSession, "and not executed again")
        for index in (1, 3, 4):
            self.assertIsInstance(admit(sessions, put(index, 1), 10), Record)

    def test_the_oldest_call_is_not_kept_out_by_the_records_of_later_ones(self) -> None:
        """It alone can raise the floor; refused, it would leave the table full for ever. That has its limit, too."""
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=70_000))
        sessions.open(ALICE, 1, 0)
        self.execute(put(1, 2), b"v" * 70_000)
        self.assertIsInstance(admit(sessions, put(1, 3), 0), Busy)
        self.execute(put(1, 1), b"v" * 70_000)
        sessions.open(BOB, 2, 0)
        self.assertIsInstance(admit(sessions, put(2, 1), 0), Busy)
        self.assertIsInstance(admit(sessions, put(2, 1), 1), Session, "since that of ALICE has made room")

    def test_no_session_takes_all_the_room(self) -> None:
        """A client with many large answers outstanding is held up itself, and nobody else."""
        sessions = Sessions(USUAL)
        sessions.open(ALICE, 1, 0)
        sessions.open(BOB, 2, 0)
        made = 0
        for sequence in range(2, 20):
            session = admit(sessions, put(1, sequence), 0)
            if isinstance(session, Session):
                record(sessions, session, put(1, sequence), b"v" * MIB)
                made += 1
        self.assertEqual(made, USUAL.own_record_bytes_max // MIB)
        self.assertIsInstance(admit(sessions, put(1, 1), 0), Session)
        self.assertIsInstance(admit(sessions, put(2, 5), 0), Session)
        self.assertIsInstance(admit(sessions, put(1, 30, floor=20), 0), Session)
        self.assertEqual(sessions.record_bytes, 0)

    def test_room_for_oldest_calls_is_bounded(self) -> None:
        """Whoever opens session after session cannot fill memory with one large answer in each."""
        for each_ms in (0, 1):
            sessions = Sessions(SessionLimits(record_bytes_max=10_000))
            for index in range(1, 100):
                sessions.open(b"%016d" % index, index, index * each_ms)
                for sequence in (2, 1):
                    session = admit(sessions, put(index, sequence), index * each_ms)
                    if isinstance(session, Session):
                        record(sessions, session, put(index, sequence), b"v" * 1000)
                self.assertLess(sessions.record_bytes, 2 * 10_000 + 1500)

    def test_a_session_without_a_write_has_a_short_life(self) -> None:
        """Otherwise whoever opens all there are, and leaves, locks the others out for as long as a session lives."""
        sessions = Sessions(SessionLimits(life_ms=10 * USUAL.unused_ms))
        unused_ms = USUAL.unused_ms
        sessions.open(ALICE, 1, 0)
        sessions.open(BOB, 2, 0)
        session = admit(sessions, put(2, 1), 5)
        assert isinstance(session, Session)
        record(sessions, session, put(2, 1), True)
        sessions.expire(unused_ms)
        self.assertEqual(len(sessions), 2)
        sessions.expire(unused_ms + 1)
        self.assertIsInstance(admit(sessions, put(1, 1), unused_ms + 1), UnknownSession)
        self.assertEqual(sessions.open(ALICE, 3, unused_ms + 1), 3)
        sessions.expire(10 * unused_ms + 5)
        self.assertIsInstance(admit(sessions, put(2, 1), 10 * unused_ms + 5), Record)
        sessions.expire(10 * unused_ms + 10 * unused_ms + 6)
        self.assertEqual((len(sessions), sessions.record_bytes), (0, 0))

    def test_life_is_counted_from_the_last_write(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1), now_ms=4000)
        self.sessions.expire(LIFE_MS)
        self.assertEqual(len(self.sessions), 2)
        self.sessions.expire(LIFE_MS + 1)
        self.assertEqual(len(self.sessions), 1)
        self.assertIsInstance(admit(self.sessions, put(2, 1), LIFE_MS + 1), UnknownSession)
        self.assertIsInstance(admit(self.sessions, put(1, 1), LIFE_MS + 1), Record)
        self.sessions.expire(2 * LIFE_MS + 2)
        self.assertEqual(len(self.sessions), 0)

    def test_opening_again_counts_as_life(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(ALICE, 2, 9000)
        self.sessions.expire(LIFE_MS + 1)
        self.assertEqual(len(self.sessions), 1)

    def test_not_too_many_expire_at_once(self) -> None:
        """All may have when a machine wakes up. The rest goes at later times, and does so everywhere."""
        sessions = Sessions(SessionLimits(unused_ms=LIFE_MS, life_ms=LIFE_MS, rows_expired_max=10))
        for number in range(1, 101):
            sessions.open(b"%016d" % number, number, number)
        left = []
        for late_ms in range(12):
            sessions.expire(2 * LIFE_MS + late_ms)
            left.append(len(sessions))
        self.assertEqual(left, [90, 80, 70, 60, 50, 40, 30, 20, 10, 0, 0, 0])

    def test_records_count_when_sessions_expire(self) -> None:
        sessions = Sessions(SessionLimits(unused_ms=LIFE_MS, life_ms=LIFE_MS, rows_expired_max=10))
        for index in range(1, 7):
            sessions.open(b"%016d" % index, index, index)
            for sequence in range(1, 6):
                session = admit(sessions, put(index, sequence), index)
                assert isinstance(session, Session)
                record(sessions, session, put(index, sequence), True)
        sessions.take_changes()
        sessions.expire(2 * LIFE_MS)
        self.assertEqual(
            (len(sessions), sessions.has_changed(12, 10**9), sessions.has_changed(13, 10**9)), (4, True, False)
        )

    def test_those_of_one_time_expire_together(self) -> None:
        """Their order may differ between a replica that has run on and one that has restored its state."""
        indexes = [*range(1, 21)]
        expired = []
        for touched_first in (1, 20):
            sessions = Sessions(SessionLimits(unused_ms=LIFE_MS, life_ms=LIFE_MS, rows_expired_max=5))
            for index in indexes:
                sessions.open(b"%016d" % index, index, 0 if index < 4 else 1)
            # The same state, come to in another order.
            sessions._unused.move_to_end(touched_first if touched_first > 3 else 4)
            sessions.expire(2 * LIFE_MS)
            expired.append({index for index in indexes if sessions._find(index)[0] is None})
        self.assertEqual(expired[0], expired[1])
        self.assertEqual(expired[0], set(indexes))


class RowsTest(SynchronousTestCase):
    def test_a_client_has_one_session(self) -> None:
        """Of two, the end of the first would end the other, too, and fail with it."""
        rows = [(session_key(index), encode_session(b"c" * 16, 1, 0, True)) for index in (1, 2)]
        self.assertRaises(ValueError, Sessions.of, rows, SessionLimits())
