"""Client sessions in isolation: deduplication, floors, limits and expiry."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, InvalidArgument, MadKVError, StaleCall, UnknownSession
from madkv.levels import SessionLimits
from madkv.limits import MIB
from madkv.state.operations import Outcome
from madkv.state.session_rows import encode_session, record_key, session_key
from madkv.state.sessions import RECORD_OVERHEAD_BYTES, Record, Session, Sessions
from madkv.wire.writes import PUT, Writes, single

ALICE, BOB, CAROL = b"a" * 16, b"b" * 16, b"c" * 16
TTL_MS = 10_000
DEFAULTS = SessionLimits()


def put(session: int, sequence: int, floor: int = 1, key: bytes = b"key") -> Writes:
    return single(PUT, key, b"value", session, sequence, floor)


def admit(sessions: Sessions, write: Writes, now_ms: int) -> Session | Record | MadKVError:
    """Mimic the state machine: return the session if the write should execute, otherwise its record or the error."""
    session = sessions.admit(write, now_ms)
    if isinstance(session, MadKVError):
        return session
    ((_, sequence, _, _),) = write.writes
    return session.records.get(sequence) or sessions.refuse(session, sequence, now_ms) or session


def record(sessions: Sessions, session: Session, write: Writes, outcome: Outcome) -> None:
    """Record the outcome of an executed write."""
    ((_, sequence, key, _),) = write.writes
    sessions.record(write.session, session, sequence, key, outcome)


class SessionsTest(SynchronousTestCase):
    """A small session table with a short TTL."""

    def setUp(self) -> None:
        self.sessions = Sessions(SessionLimits(sessions_max=2, record_bytes_max=1000, unused_ms=TTL_MS, life_ms=TTL_MS))

    def execute(self, write: Writes, outcome: Outcome = True, now_ms: int = 0) -> None:
        """Admit and record a write, as the state machine does."""
        session = admit(self.sessions, write, now_ms)
        assert isinstance(session, Session), session
        record(self.sessions, session, write, outcome)

    def test_the_same_client_gets_the_same_session(self) -> None:
        self.assertEqual(self.sessions.open(ALICE, 5, 0), 5)
        self.assertEqual(self.sessions.open(ALICE, 6, 0), 5)
        self.assertEqual(self.sessions.open(BOB, 7, 0), 7)
        self.assertEqual(len(self.sessions), 2)

    def test_reopening_after_close_creates_a_new_session(self) -> None:
        self.sessions.open(ALICE, 5, 0)
        self.sessions.close(5)
        self.assertEqual(self.sessions.open(ALICE, 6, 0), 6)
        self.assertIsInstance(admit(self.sessions, put(5, 1), 0), UnknownSession)
        self.assertIsInstance(admit(self.sessions, put(6, 1), 0), Session)

    def test_closing_an_unknown_session_is_a_no_op(self) -> None:
        self.sessions.close(99)
        self.assertEqual(len(self.sessions), 0)

    def test_a_full_table_is_busy_and_evicts_no_active_session(self) -> None:
        late_ms = DEFAULTS.unused_ms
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

    def test_unused_sessions_are_evicted_first(self) -> None:
        """Unused sessions hold no records. Each gets a grace period for its first write, or waiting clients would just
        evict each other.
        """
        first_write_ms = DEFAULTS.first_write_ms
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

    def test_a_flood_of_new_sessions_locks_no_client_out(self) -> None:
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=2000))
        for index in range(1, 10_000):
            self.assertEqual(sessions.open(b"%016d" % index, index, index), index)
        sessions.open(ALICE, 10_000, 10_000)
        for index in range(10_001, 11_000):
            sessions.open(b"%016d" % index, index, index)
        self.execute(put(10_000, 1), now_ms=11_000)
        self.assertEqual(len(sessions), 2000)

    def test_dead_clients_are_evicted_early_to_free_record_space(self) -> None:
        """Nothing else would free the space: a dead client never raises its floor or closes its session."""
        idle_ms = DEFAULTS.unused_ms
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=100_000))
        for session, client in ((1, ALICE), (2, BOB)):
            sessions.open(client, session, 10 * session)
            self.execute(put(session, 1), b"v" * 70_000, 10 * session)
        self.assertIsInstance(admit(sessions, put(1, 2), 10 + idle_ms), Busy)
        self.assertIsInstance(admit(sessions, put(1, 2), 21 + idle_ms), Session, "BOB's session was evicted")
        self.assertIsInstance(admit(sessions, put(2, 1), 21 + idle_ms), UnknownSession)
        self.assertIsInstance(admit(sessions, put(1, 1), 21 + idle_ms), Record, "ALICE was active recently")

    def test_a_retry_does_not_pin_records(self) -> None:
        """Neither does reopening the session: both are nearly free, and could be repeated forever."""
        sessions = self.sessions
        sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1), b"v" * 1000)
        for now_ms in range(0, TTL_MS, 1000):
            self.assertIsInstance(admit(sessions, put(1, 1), now_ms), Record)
            self.assertEqual(sessions.open(ALICE, 2, now_ms), 1)
        sessions.open(BOB, 3, TTL_MS)
        self.execute(put(3, 1), now_ms=TTL_MS)
        self.assertIsInstance(admit(sessions, put(1, 1), TTL_MS), Record)
        self.execute(put(3, 2), now_ms=TTL_MS + 1)
        self.assertIsInstance(admit(sessions, put(1, 1), TTL_MS + 1), UnknownSession, "and not executed again")

    def test_a_retry_may_raise_the_floor(self) -> None:
        """Such a retry counts as activity, and changes the state."""
        self.sessions.open(ALICE, 1, 0)
        for sequence in (1, 2):
            self.execute(put(1, sequence))
        self.sessions.take_changes()
        self.assertIsInstance(admit(self.sessions, put(1, 2, floor=2), 7), Record)
        self.assertEqual(
            self.sessions.take_changes(),
            {session_key(1): encode_session(ALICE, 2, 7, True), record_key(1, 1): None},
        )

    def test_idle_sessions_are_evicted_for_new_ones(self) -> None:
        idle_ms = DEFAULTS.unused_ms
        sessions = self.sessions = Sessions(SessionLimits(sessions_max=2))
        for session, client in ((1, ALICE), (2, BOB)):
            sessions.open(client, session, session)
            self.execute(put(session, 1), True, session)
        self.assertIsInstance(sessions.open(CAROL, 3, 1 + idle_ms), Busy)
        self.assertEqual(sessions.open(CAROL, 3, 2 + idle_ms), 3)
        self.assertIsInstance(admit(sessions, put(2, 1), 3 + idle_ms), Record)

    def test_sessions_with_equal_timestamps_are_evicted_together(self) -> None:
        """The relative order of such sessions is not part of the replicated state."""
        for first, second in ((1, 2), (2, 1)):
            sessions = self.sessions = Sessions(SessionLimits(sessions_max=2))
            for session in (first, second):
                sessions.open(b"%016d" % session, session, 0)
                self.execute(put(session, 1))
            self.assertEqual(sessions.open(CAROL, 3, 1_000_000), 3)
            self.assertEqual(len(sessions), 1)

    def test_a_retry_returns_the_record(self) -> None:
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

    def test_writes_may_arrive_out_of_order_within_the_window(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        for sequence in (3, 1, 2):
            self.execute(put(1, sequence), now_ms=0)
        self.assertIsInstance(admit(self.sessions, put(1, 2), 0), Record)

    def test_a_write_below_the_floor_is_stale(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 1))
        self.execute(put(1, 3, floor=3))
        for sequence in (1, 2):
            self.assertIsInstance(admit(self.sessions, put(1, sequence), 0), StaleCall)
        self.assertIsInstance(admit(self.sessions, put(1, 3, floor=2), 0), Record)

    def test_the_floor_never_decreases(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.execute(put(1, 5, floor=5))
        self.execute(put(1, 6, floor=1))
        self.assertIsInstance(admit(self.sessions, put(1, 4, floor=1), 0), StaleCall)

    def test_the_floor_may_jump_any_distance(self) -> None:
        """Both ways of finding the records below the floor drop exactly those records."""
        for floor in (2, 3, 10, 2**62):
            sessions = Sessions(DEFAULTS)
            sessions.open(ALICE, 1, 0)
            for sequence in (1, 2, 3, 9):
                session = admit(sessions, put(1, sequence), 0)
                assert isinstance(session, Session)
                record(sessions, session, put(1, sequence), True)
            assert isinstance(session, Session)
            admit(sessions, put(1, floor, floor), 0)
            self.assertEqual(list(session.records), [each for each in (1, 2, 3, 9) if each >= floor])
            self.assertEqual(sessions.record_bytes, len(session.records) * (RECORD_OVERHEAD_BYTES + 3))

    def test_a_write_beyond_the_window_is_rejected(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.assertIsInstance(admit(self.sessions, put(1, DEFAULTS.calls_max), 0), Session)
        self.assertIsInstance(admit(self.sessions, put(1, DEFAULTS.calls_max + 1), 0), InvalidArgument)
        self.assertIsInstance(admit(self.sessions, put(1, DEFAULTS.calls_max + 1, floor=2), 0), Session)

    def test_record_bytes_are_accounted_for(self) -> None:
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
        self.sessions.expire(TTL_MS + 1)
        self.assertEqual(self.sessions.record_bytes, 0)

    def test_full_record_space_rejects_new_writes(self) -> None:
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=100_000))
        sessions.open(ALICE, 1, 0)
        for sequence in (1, 2):
            self.execute(put(1, sequence), b"v" * 70_000)
        self.assertIsInstance(admit(sessions, put(1, 3), 0), Busy)
        self.assertIsInstance(admit(sessions, put(1, 1), 0), Record, "recorded outcomes are still served")
        self.assertIsInstance(admit(sessions, put(1, 3, floor=2), 0), Session, "a higher floor frees space")

    def test_a_small_session_is_not_blocked_by_the_records_of_others(self) -> None:
        """The small session is not delayed either, even with several requests in flight."""
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1), b"v" * 1000)
        for sequence in range(1, 100):
            self.execute(put(2, sequence, floor=max(1, sequence - 2)))
        self.assertIsInstance(admit(self.sessions, put(1, 1), 0), Record)

    def test_the_largest_sessions_are_evicted_as_a_last_resort(self) -> None:
        """Recent writes do not protect them. Among sessions of similar size, the least recently active is evicted
        first.
        """
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=10_000))
        for now_ms, (index, answer_bytes) in enumerate([(1, 100), (2, 9000), (3, 9100), (4, 1500)], 1):
            sessions.open(b"%016d" % index, index, now_ms)
            self.execute(put(index, 1), b"v" * answer_bytes, now_ms)
        sessions.open(ALICE, 5, 10)
        self.execute(put(5, 1), now_ms=10)
        self.assertIsInstance(admit(sessions, put(2, 1), 10), UnknownSession, "and not executed again")
        for index in (1, 3, 4):
            self.assertIsInstance(admit(sessions, put(index, 1), 10), Record)

    def test_the_oldest_request_is_not_blocked_by_the_records_of_later_ones(self) -> None:
        """Only the oldest request can raise the floor, so rejecting it would leave the table full forever. The
        exemption is bounded too.
        """
        sessions = self.sessions = Sessions(SessionLimits(record_bytes_max=70_000))
        sessions.open(ALICE, 1, 0)
        self.execute(put(1, 2), b"v" * 70_000)
        self.assertIsInstance(admit(sessions, put(1, 3), 0), Busy)
        self.execute(put(1, 1), b"v" * 70_000)
        sessions.open(BOB, 2, 0)
        self.assertIsInstance(admit(sessions, put(2, 1), 0), Busy)
        self.assertIsInstance(admit(sessions, put(2, 1), 1), Session, "ALICE's session was evicted")

    def test_one_session_cannot_use_all_record_space(self) -> None:
        """A client with many large outstanding responses throttles only itself."""
        sessions = Sessions(DEFAULTS)
        sessions.open(ALICE, 1, 0)
        sessions.open(BOB, 2, 0)
        made = 0
        for sequence in range(2, 20):
            session = admit(sessions, put(1, sequence), 0)
            if isinstance(session, Session):
                record(sessions, session, put(1, sequence), b"v" * MIB)
                made += 1
        self.assertEqual(made, DEFAULTS.own_record_bytes_max // MIB)
        self.assertIsInstance(admit(sessions, put(1, 1), 0), Session)
        self.assertIsInstance(admit(sessions, put(2, 5), 0), Session)
        self.assertIsInstance(admit(sessions, put(1, 30, floor=20), 0), Session)
        self.assertEqual(sessions.record_bytes, 0)

    def test_the_exemption_for_oldest_requests_is_bounded(self) -> None:
        """A client that keeps opening sessions cannot fill the memory with one large record in each."""
        for each_ms in (0, 1):
            sessions = Sessions(SessionLimits(record_bytes_max=10_000))
            for index in range(1, 100):
                sessions.open(b"%016d" % index, index, index * each_ms)
                for sequence in (2, 1):
                    session = admit(sessions, put(index, sequence), index * each_ms)
                    if isinstance(session, Session):
                        record(sessions, session, put(index, sequence), b"v" * 1000)
                self.assertLess(sessions.record_bytes, 2 * 10_000 + 1500)

    def test_a_session_without_a_write_has_a_short_ttl(self) -> None:
        """Otherwise a client that opened every session and left would lock the others out for a full session TTL."""
        sessions = Sessions(SessionLimits(life_ms=10 * DEFAULTS.unused_ms))
        unused_ms = DEFAULTS.unused_ms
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

    def test_the_ttl_runs_from_the_last_write(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(BOB, 2, 0)
        self.execute(put(1, 1), now_ms=4000)
        self.sessions.expire(TTL_MS)
        self.assertEqual(len(self.sessions), 2)
        self.sessions.expire(TTL_MS + 1)
        self.assertEqual(len(self.sessions), 1)
        self.assertIsInstance(admit(self.sessions, put(2, 1), TTL_MS + 1), UnknownSession)
        self.assertIsInstance(admit(self.sessions, put(1, 1), TTL_MS + 1), Record)
        self.sessions.expire(2 * TTL_MS + 2)
        self.assertEqual(len(self.sessions), 0)

    def test_reopening_an_unused_session_restarts_its_ttl(self) -> None:
        self.sessions.open(ALICE, 1, 0)
        self.sessions.open(ALICE, 2, 9000)
        self.sessions.expire(TTL_MS + 1)
        self.assertEqual(len(self.sessions), 1)

    def test_each_entry_expires_a_bounded_number_of_sessions(self) -> None:
        """All sessions may have expired when a machine resumes. The rest are closed later, identically on every
        replica.
        """
        sessions = Sessions(SessionLimits(unused_ms=TTL_MS, life_ms=TTL_MS, rows_expired_max=10))
        for number in range(1, 101):
            sessions.open(b"%016d" % number, number, number)
        left = []
        for late_ms in range(12):
            sessions.expire(2 * TTL_MS + late_ms)
            left.append(len(sessions))
        self.assertEqual(left, [90, 80, 70, 60, 50, 40, 30, 20, 10, 0, 0, 0])

    def test_records_count_towards_the_expiry_budget(self) -> None:
        sessions = Sessions(SessionLimits(unused_ms=TTL_MS, life_ms=TTL_MS, rows_expired_max=10))
        for index in range(1, 7):
            sessions.open(b"%016d" % index, index, index)
            for sequence in range(1, 6):
                session = admit(sessions, put(index, sequence), index)
                assert isinstance(session, Session)
                record(sessions, session, put(index, sequence), True)
        sessions.take_changes()
        sessions.expire(2 * TTL_MS)
        self.assertEqual(
            (len(sessions), sessions.has_changed(12, 10**9), sessions.has_changed(13, 10**9)), (4, True, False)
        )

    def test_sessions_with_equal_timestamps_expire_together(self) -> None:
        """The order of such sessions may differ between a replica that kept running and one that restored its state."""
        indexes = [*range(1, 21)]
        expired = []
        for touched_first in (1, 20):
            sessions = Sessions(SessionLimits(unused_ms=TTL_MS, life_ms=TTL_MS, rows_expired_max=5))
            for index in indexes:
                sessions.open(b"%016d" % index, index, 0 if index < 4 else 1)
            # The same state, reached in a different order.
            sessions._unused.move_to_end(touched_first if touched_first > 3 else 4)
            sessions.expire(2 * TTL_MS)
            expired.append({index for index in indexes if sessions._find(index)[0] is None})
        self.assertEqual(expired[0], expired[1])
        self.assertEqual(expired[0], set(indexes))


class RowsTest(SynchronousTestCase):
    def test_a_client_has_one_session(self) -> None:
        """With two sessions, closing the first would also unregister the second, whose own close would then fail."""
        rows = [(session_key(index), encode_session(b"c" * 16, 1, 0, True)) for index in (1, 2)]
        self.assertRaises(ValueError, Sessions.of, rows, SessionLimits())
