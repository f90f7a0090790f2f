"""The Watch command: positions, long polling, and which replica may respond."""

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.limits import CALLS_PER_CONNECTION_MAX, CHANGES_BYTES_MAX, CHANGES_SCANNED_MAX, VALUE_BYTES_MAX
from madkv.model.ranges import KeyRange, Ownership
from madkv.server import watches
from madkv.server.watches import Waiting, Waits
from madkv.state.operations import AssignRanges
from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.changes import Entry, WatchRange, decode_changes
from madkv.wire.keys import encode_keys
from madkv.wire.outcomes import decode_outcomes
from tools.fixtures.connections import Client
from tools.fixtures.replicas import started_replica
from tools.fixtures.servers import DeposedReplica, server_factory


class WatchTest(SynchronousTestCase):
    """An in-memory server, with one client that writes and one that watches."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.start()
        self.addCleanup(self.end)

    def start(self, boot: bytes = b"one") -> None:
        self.replica = started_replica(MemoryStore(), self.clock)
        self.factory = server_factory(self.clock, self.replica, b"s0", boot)
        self.writer, self.client = Client(self.factory), Client(self.factory)

    def end(self) -> None:
        for protocol in list(self.factory.connections):
            protocol.connectionLost()
        self.replica.stop()
        self.assertEqual((self.clock.getDelayedCalls(), self.factory.in_flight.count), ([], 0))

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.assertIn(b"found", self.writer.call(b"Put", field(b"key", key) + blob(b"value", value)))

    def send(self, after: bytes | None, start: bytes = b"", before: bytes | None = None, seconds: int = 5) -> None:
        self.client.send(codec.WATCH, WatchRange(start, before, after, seconds).request())

    def answer(self) -> tuple[list[Entry], bytes]:
        (box,) = self.client.answers()
        self.assertNotIn(b"fresh", box)
        return decode_changes(codec.take_answer_blob(box, b"changes")), box[b"position"]

    def watch(self, *arguments: Any) -> Box:
        self.send(*arguments)
        (box,) = self.client.answers()
        return box

    def begin(self, *arguments: Any) -> bytes:
        box = self.watch(None, *arguments)
        self.assertEqual((box[b"changes"], box[b"fresh"]), (b"", b"True"))
        return box[b"position"]

    def test_a_watch_returns_the_changes_after_its_position(self) -> None:
        """The response is immediate, or sent on the first change. Changes to other keys do not wake the watch."""
        self.put(b"a", b"0")
        position = self.begin(b"a", b"c")
        self.put(b"b", b"1")
        self.put(b"c", b"2")
        self.send(position, b"a", b"c")
        ((index, changes),), position = self.answer()
        self.assertEqual(changes, [(b"b", b"1")])
        self.send(position, b"a", b"c")
        self.put(b"c", b"3")
        self.clock.advance(0)
        self.assertEqual((self.client.answers(), self.factory.watches.waiting), ([], 1))
        self.writer.call(b"Delete", field(b"key", b"a"))
        self.put(b"b", b"4")
        self.clock.advance(0)
        entries, position = self.answer()
        self.assertEqual(entries, [(index + 3, [(b"a", None)]), (index + 4, [(b"b", b"4")])])
        self.assertEqual(self.factory.watches.waiting, 0)
        self.send(position, b"a", b"c", 0)
        self.assertEqual(self.answer(), ([], position))

    def test_waking_many_watches_does_not_stall_other_requests(self) -> None:
        position = self.begin()
        for _ in range(100):
            self.send(position)
        answer_of, answered = self.factory.watches.answer, []

        def answer(*arguments: Any) -> bytes:
            answered.append(None)
            self.clock.rightNow += 0.001
            return answer_of(*arguments)

        self.patch(self.factory.watches, "answer", answer)
        self.put(b"a")
        seen: list[int] = []
        self.clock.callLater(0, lambda: seen.append(len(answered)))
        self.clock.advance(0)
        self.assertEqual((len(self.client.answers()), len(answered)), (100, 100))
        self.assertLess(seen[0], 10)

    @pytest.mark.gate
    def test_a_timeout_advances_the_position(self) -> None:
        """The next response then need not rescan the same changes."""
        position = self.begin(b"a", b"b")
        self.send(position, b"a", b"b")
        for number in range(CHANGES_SCANNED_MAX + 1):
            self.put(b"c%d" % number)
        self.clock.advance(3)
        self.assertEqual(self.client.answers(), [])
        self.clock.advance(2)
        entries, position = self.answer()
        self.put(b"a")
        self.send(position, b"a", b"b")
        self.assertEqual((entries, self.answer()[0][0][1]), ([], [(b"a", b"v")]))

    def test_a_cancelled_watch_is_answered_at_once_and_frees_its_place(self) -> None:
        """A client can cancel only its own watches, and only the one that it names."""
        position = self.begin(b"a", b"b")
        for tag in (101, 102):
            self.client.protocol.dataReceived(
                codec.request(tag, codec.WATCH, WatchRange(b"a", b"b", position, 5).request())
            )
        self.put(b"c")
        self.assertNotIn(b"_error", self.writer.call(codec.CANCEL_WATCH, field(b"tag", b"102")))
        self.assertEqual(self.factory.watches.waiting, 2)
        for _ in range(2):
            self.client.protocol.dataReceived(codec.unanswered(codec.CANCEL_WATCH, field(b"tag", b"102")))
        (box,) = self.client.answers()
        self.assertEqual((box[b"_answer"], box[b"changes"], self.factory.watches.waiting), (b"102", b"", 1))
        self.assertEqual(box[b"position"], self.factory.watches.position)

    def test_a_response_reports_whether_there_is_more(self) -> None:
        """Otherwise a client could mistake a partial response for a complete one."""
        position = self.begin(b"a", b"b")
        self.factory.fsm.history.scanned_max = 8
        for number in range(8):
            self.put(b"c%d" % number)
        self.put(b"a")
        box = self.watch(position, b"a", b"b", 0)
        self.assertEqual((box[b"changes"], box[b"more"]), (b"", b"True"))
        box = self.watch(box[b"position"], b"a", b"b", 0)
        self.assertEqual([changes for _, changes in decode_changes(box[b"changes"])], [[(b"a", b"v")]])
        self.assertNotIn(b"more", box)

    def test_a_watch_can_start_at_the_position_of_a_read(self) -> None:
        self.put(b"a")
        box = self.client.call(codec.READ, blob(b"keys", encode_keys([b"a"])) + field(b"positioned", b"True"))
        self.assertEqual(decode_outcomes(box[b"outcomes"], 1), [b"v"])
        self.put(b"b")
        changes = decode_changes(self.watch(box[b"position"], b"", None, 0)[b"changes"])
        self.assertEqual([changed for _, changed in changes], [[(b"b", b"v")]])

    def test_a_watch_behind_the_history_starts_over(self) -> None:
        position = self.begin()
        value = bytes(VALUE_BYTES_MAX)
        for _ in range(CHANGES_BYTES_MAX // VALUE_BYTES_MAX + 1):
            self.put(b"large", value)
        box = self.watch(position)
        self.assertEqual((box[b"changes"], box[b"fresh"]), (b"", b"True"))
        self.send(box[b"position"])
        self.put(b"a")
        self.clock.advance(0)
        self.assertEqual([changes for _, changes in self.answer()[0]], [[(b"a", b"v")]])

    def test_a_watch_with_an_invalid_position_starts_over(self) -> None:
        """A position from another incarnation of this server, or one ahead of its log, would otherwise make the watch
        wait forever.
        """
        for _ in range(3):
            self.put(b"a")
        old = self.begin()
        self.end()
        self.start(b"two")
        self.put(b"a")
        position = self.begin()
        ahead = position[:-1] + bytes([position[-1] + 1])
        for wrong in (old, ahead, b"", b"x" * 16, position + b"\0"):
            self.assertEqual(self.watch(wrong)[b"position"], position)

    def test_losing_the_leadership_redirects_waiting_watches(self) -> None:
        """A watch that kept waiting would never be notified."""
        position = self.begin()
        self.send(position)
        self.assertEqual((self.client.answers(), self.factory.watches.waiting), ([], 1))
        self.factory.replica = DeposedReplica()
        self.factory.watches.wake_all()
        self.clock.advance(0)
        (refusal,) = self.client.answers()
        self.assertEqual(refusal[b"_error_code"], b"NOT_LEADER")

    def test_only_an_entry_that_follows_the_request_replaces_the_heartbeat_round(self) -> None:
        """An earlier entry does not prove that this replica still led when the request arrived."""
        position = self.begin()
        with patch.object(type(self.replica), "read", autospec=True, side_effect=type(self.replica).read) as read:
            self.send(position)
            self.put(b"a")
            self.clock.advance(0)
            self.assertEqual((len(self.answer()[0]), read.call_count), (1, 0))
            self.send(position)
            self.assertEqual((len(self.answer()[0]), read.call_count), (1, 1))

    def test_an_entry_of_another_term_does_not_replace_the_heartbeat_round(self) -> None:
        term, index = self.factory.watches.log_end
        self.put(b"a")
        needs_round = [self.factory.watches.needs_round((each, index), None) for each in (term, term - 1, None)]
        self.assertEqual(needs_round, [False, True, True])

    def own(self, epoch: int, *ranges: tuple[bytes, bytes]) -> None:
        owned = Ownership(epoch, tuple(KeyRange(*each) for each in ranges))
        self.replica.propose(AssignRanges(owned), lambda outcome: self.assertIsNone(outcome))

    def test_a_range_must_overlap_the_owned_ranges(self) -> None:
        """A range may include keys of other groups, but is rejected if it has none of this group's."""
        self.own(7, (b"c", b"e"), (b"m", b"n"))
        position = self.begin()
        for start, before in ((b"", b"c\0"), (b"d", None), (b"e", b"x"), (b"m", b"m\0")):
            self.assertEqual(self.begin(start, before), position)
        for start, before in ((b"", b"c"), (b"e", b"m"), (b"n", None)):
            refusal = self.watch(None, start, before)
            self.assertEqual((refusal[b"_error_code"], refusal[b"epoch"]), (b"WRONG_PARTITION", b"7"))

    def test_a_change_of_ownership_restarts_watches(self) -> None:
        """Earlier changes by the previous owner are not in this log. A new epoch alone has no effect."""
        self.own(7, (b"c", b"e"))
        position = self.begin()
        self.own(8, (b"c", b"e"))
        self.assertNotIn(b"fresh", self.watch(position, b"", None, 0))
        self.send(position)
        self.assertEqual((self.client.answers(), self.factory.watches.waiting), ([], 1))
        self.own(9, (b"c", b"f"))
        self.clock.advance(0)
        (answer,) = self.client.answers()
        self.assertIn(b"fresh", answer)

    def test_invalid_arguments_are_rejected(self) -> None:
        for fields, words in (
            (b"", "'start' is missing"),
            (WatchRange(b"b", b"a").request(), "ends before it starts"),
            (WatchRange(b"b", b"b").request(), "ends before it starts"),
            (WatchRange(b"b" * 513, None).request(), "at most 512 bytes; one has 513"),
            (WatchRange(b"b", None, b"x" * 65).request(), "not a position"),
            (WatchRange(b"b", None, None, 11).request(), "at most 10 seconds at a time, not 11"),
        ):
            refusal = self.client.call(codec.WATCH, fields)
            self.assertEqual(refusal[b"_error_code"], b"INVALID_ARGUMENT")
            self.assertIn(words, refusal[b"_error_description"].decode())

    def test_a_connection_has_room_for_more_watches_than_other_requests(self) -> None:
        """One write wakes them all, and delays another client's watch by only one response."""
        position, other, answered = self.begin(), Client(self.factory), []
        for _ in range(2 * CALLS_PER_CONNECTION_MAX):
            self.send(position, b"a")
        other.send(codec.WATCH, WatchRange(b"b", None, position, 5).request())
        self.assertEqual(self.client.answers(), [])
        answer_of = self.factory.watches.answer

        def answer(request: WatchRange, *arguments: Any) -> bytes:
            answered.append(request.start)
            return answer_of(request, *arguments)

        self.patch(self.factory.watches, "answer", answer)
        self.put(b"b")
        self.clock.advance(0)
        self.assertEqual(sum(b"changes" in box for box in self.client.answers()), 2 * CALLS_PER_CONNECTION_MAX)
        self.assertLess(answered.index(b"b"), 2)

    def test_waiting_watches_are_limited_per_connection(self) -> None:
        """The error has the code of Busy, so that older clients retry as before."""
        self.patch(watches, "WATCHES_PER_CONNECTION_MAX", 3)
        position = self.begin()
        for _ in range(3):
            self.send(position)
        self.assertEqual(self.client.answers(), [])
        refusal = self.watch(position)
        self.assertEqual((refusal[b"_error_code"], refusal[b"too_many_watches"]), (b"BUSY", b"True"))
        other = Client(self.factory)
        other.send(codec.WATCH, WatchRange(b"", None, position, 5).request())
        self.assertEqual((other.answers(), self.factory.in_flight.count), ([], 0))
        self.client.protocol.connectionLost()
        self.assertEqual(self.factory.watches.waiting, 1)


keys = st.lists(st.sampled_from([0, 1, 47, 48, 254, 255]), max_size=4).map(bytes)


def waiting_for(start: bytes, before: bytes | None) -> Waiting:
    return Waiting(WatchRange(start, before), None, b"", lambda is_unchanged: None, 0)


@pytest.mark.gate
@patch.object(watches, "BLOCK_RANGES_MAX", 2)
@given(st.lists(st.tuples(keys, st.none() | keys), max_size=20), st.lists(keys, min_size=1, max_size=8))
def test_watches_are_found_by_key(ranges: list[tuple[bytes, bytes | None]], changed: list[bytes]) -> None:
    """The index is compared with a linear search."""
    waits = Waits()
    indexed = []
    for start, before in ranges:
        if before is None or start < before:
            indexed.append(waiting_for(start, before))
            waits.add(indexed[-1])
    for key in changed:
        assert set(waits.of(key)) == {each for each in indexed if key in each.request}
        if indexed:
            waits.remove(indexed.pop())
    for waiting in indexed:
        waits.remove(waiting)
    assert (waits.count, waits.all(), waits.by_owner, waits.by_tag) == (0, [], {}, {})
    assert not any(map(waits.of, changed))


class CountingKey(bytes):
    """A key that counts its comparisons."""

    compared = 0

    def __lt__(self, other: bytes) -> bool:
        CountingKey.compared += 1
        return bytes(self) < other

    def __ge__(self, other: bytes) -> bool:
        CountingKey.compared += 1
        return bytes(self) >= other


@pytest.mark.gate
def test_a_write_examines_few_watches_of_other_keys() -> None:
    """Otherwise a client with many watches of any shape could keep the leader busy."""
    count = 8192
    for ranges in (
        [(b"a", b"b%d" % number) for number in range(count)],
        [(b"k%d" % number, b"k%d\0" % number) for number in range(count)],
        [(b"a%d" % number, b"a%d~" % number if number % 50 else None) for number in range(count)],
    ):
        waits = Waits()
        for start, before in ranges:
            waits.add(waiting_for(start, before))
        for waiting in waits.of(b"k"):
            waits.remove(waiting)
        waits.of(b"k")
        CountingKey.compared = 0
        assert waits.of(CountingKey(b"k")) == []
        assert CountingKey.compared < count / 10


def test_a_key_shorter_than_the_prefix_of_another_watch_matches_once() -> None:
    waits = Waits()
    for start, before in (b"a/lock", b"a/lock\0"), (b"a/config/", b"a/config0"):
        waits.add(waiting_for(start, before))
    assert len(waits.of(b"a/lock")) == 1
