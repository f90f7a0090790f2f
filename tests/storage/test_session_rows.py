"""Session rows round-trip, and malformed rows are rejected."""

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import InvalidArgument, OutOfSpace, Rejected
from madkv.state import session_rows as rows
from madkv.state.operations import Outcome

NUMBERS = st.integers(0, 2**64 - 1)
OUTCOMES = st.none() | st.booleans() | st.binary(max_size=60)


class SessionRowsTest(SynchronousTestCase):
    @given(NUMBERS, NUMBERS)
    def test_keys_round_trip_and_sort_by_kind(self, index: int, sequence: int) -> None:
        self.assertEqual(rows.split_key(rows.session_key(index)), (index, None))
        self.assertEqual(rows.split_key(rows.record_key(index, sequence)), (index, sequence))
        self.assertLess(rows.record_key(index, sequence), rows.session_key(0))
        self.assertLess(rows.session_key(index), rows.TIME_KEY)

    @given(st.binary(max_size=20))
    def test_malformed_keys_are_rejected(self, key: bytes) -> None:
        if (key[:1], len(key)) not in ((b"s", 9), (b"r", 17)):
            self.assertRaises(ValueError, rows.split_key, key)

    @given(st.binary(min_size=16, max_size=16), NUMBERS, NUMBERS, st.booleans())
    def test_sessions_round_trip_and_malformed_rows_are_rejected(
        self, client_id: bytes, floor: int, last_write_ms: int, is_used: bool
    ) -> None:
        row = rows.encode_session(client_id, floor, last_write_ms, is_used)
        self.assertEqual(rows.decode_session(row), (client_id, floor, last_write_ms, is_used))
        for wrong in (row[:-1], row + b"x", b"", row[:-1] + b"\2"):
            self.assertRaises(ValueError, rows.decode_session, wrong)

    @given(st.binary(max_size=511), OUTCOMES)
    def test_records_round_trip_and_malformed_rows_are_rejected(self, key: bytes, outcome: Outcome) -> None:
        row = rows.encode_record(key, outcome)
        found = rows.decode_record(row)
        self.assertEqual(found, (key, outcome))
        self.assertIs(type(found[1]), type(outcome))
        self.assertRaises(ValueError, rows.decode_record, row[: rows._RECORD.size + len(key) - 1])
        if not isinstance(outcome, bytes):
            self.assertRaises(ValueError, rows.decode_record, row + b"x")
        self.assertRaises(ValueError, rows.decode_record, b"\x07" + row[1:])

    def test_records_of_errors_round_trip(self) -> None:
        for error in (InvalidArgument("it is on a lease"), Rejected("it is full"), OutOfSpace("no room")):
            self.assertEqual(repr(rows.decode_record(rows.encode_record(b"k", error))), repr((b"k", error)))

    @given(NUMBERS)
    def test_time_round_trips_and_a_wrong_length_is_rejected(self, time_ms: int) -> None:
        row = rows.encode_time(time_ms)
        self.assertEqual(rows.decode_time(row), time_ms)
        for wrong in (row[:-1], row + b"x"):
            self.assertRaises(ValueError, rows.decode_time, wrong)
