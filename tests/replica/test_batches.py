"""Batching: queued writes share a log entry."""

from typing import Any

from madkv.errors import Interrupted, NotLeader, StaleCall, UnknownSession
from madkv.limits import ENTRY_LONG_WRITES_MAX, ENTRY_READS_MAX, ENTRY_WRITES_MAX, MIB
from madkv.raft.messages import EntryKind
from madkv.state.operations import OpenSession, Settle, WriteBatch, decode
from madkv.wire.transactions import (
    Change,
    ReadSet,
    Verdict,
    decode_verdict,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.two_phase import RESOLVE_COMMIT, TransactionId
from madkv.wire.writes import DELETE, DELETE_RANGE, PUT, SWAP, TRANSACT, Write, Writes, single
from tests.replica.stepped import Group, ReplicaTestCase, SteppedReplica, put


def puts(session: int, first: int, *keys: bytes, value: bytes = b"v") -> Writes:
    return Writes(session, first, [(PUT, first + place, key, value) for place, key in enumerate(keys)])


class BatchesTest(ReplicaTestCase):
    """Three replicas. `answers` collects the leader's responses in order."""

    def begin(self) -> tuple[Group, SteppedReplica, int]:
        group = self.make(3)
        leader = group.elect(0)
        opened = leader.propose(OpenSession(b"c" * 16))
        group.settle()
        self.answers: list[Any] = []
        return group, leader, opened[0]

    def submit(self, leader: SteppedReplica, writes: Writes) -> None:
        leader.replica.propose(writes, self.answers.append)

    def batches(self, machine: SteppedReplica) -> list[list[list[Write]]]:
        """Return each entry's writes, grouped by message."""
        entries = [entry for entry in machine.disk_image.log if entry.kind is EntryKind.OPERATION]
        operations = [decode(entry.payload)[1] for entry in entries]
        return [[each.writes for each in one] for one in operations if isinstance(one, WriteBatch)]

    def test_messages_share_an_entry_and_get_their_own_outcomes(self) -> None:
        group, leader, session = self.begin()
        first = puts(session, 1, b"a")
        others = [puts(session, 2, b"a", b"b"), single(SWAP, b"b", b"w"), puts(session, 4, b"c"), single(DELETE, b"x")]
        self.submit(leader, first)
        group.clock.advance(0)  # its entry is now in flight
        for writes in others:
            self.submit(leader, writes)
        group.tick(4)
        self.assertEqual(self.answers, [[False], [True, False], [b"v"], [False], [False]])
        expected = [[first.writes], [each.writes for each in others]]
        for machine in group.machines:
            self.assertEqual(self.batches(machine), expected)
            self.assertEqual(machine.pairs.get(b"b"), b"w")

    def test_each_write_takes_effect_once(self) -> None:
        """This holds whether the retry is in the same entry, in a later one, or mixed with new writes."""
        group, leader, session = self.begin()
        swaps = Writes(session, 1, [(SWAP, 1, b"k", b"1"), (SWAP, 2, b"k", b"2")])
        for writes in (
            swaps,
            swaps,
            Writes(session, 2, [(SWAP, 2, b"k", b"2"), (SWAP, 3, b"k", b"3"), (PUT, 1, b"k", b"")]),
        ):
            self.submit(leader, writes)
        group.tick()
        self.submit(leader, Writes(session, 3, [(SWAP, 3, b"k", b"3")]))
        self.submit(leader, Writes(session + 1, 1, [(SWAP, 1, b"k", b"4"), (SWAP, 2, b"k", b"5")]))
        group.tick()
        self.assertEqual(self.answers[:2], [[None, b"1"]] * 2)
        self.assertEqual(self.answers[2][:2], [b"1", b"2"])
        self.assertIsInstance(self.answers[2][2], StaleCall)
        self.assertEqual(self.answers[3], [b"2"])
        self.assertEqual([type(each) for each in self.answers[4]], [UnknownSession] * 2)
        self.assertEqual(leader.pairs.get(b"k"), b"3")

    def test_transactions_are_validated_when_applied(self) -> None:
        """The key was absent when both transactions were proposed."""
        group, leader, _ = self.begin()
        checks = ReadSet()
        checks.value_check(b"k", None)
        for value in (b"1", b"2"):
            self.submit(leader, single(TRANSACT, b"k", encode_transaction(checks, [Change(b"k", value)])))
        group.tick()
        verdicts = [decode_verdict(outcomes[0]) for outcomes in self.answers]
        self.assertEqual(verdicts, [Verdict(token=leader.pairs.get_versioned(b"k")[1]), Verdict(conflict=b"k")])
        self.assertEqual(leader.pairs.get(b"k"), b"1")

    def test_other_operations_keep_their_order(self) -> None:
        """A session's id is the index of its entry, and earlier writes are applied before it."""
        group, leader, session = self.begin()
        self.submit(leader, puts(session, 1, b"a"))
        opened = leader.propose(OpenSession(b"d" * 16))
        self.submit(leader, puts(session, 2, b"b"))
        group.tick()
        self.assertEqual(self.answers, [[False], [False]])
        entry = leader.replica.core.log.entries(opened[0], opened[0], 1)[0]
        self.assertEqual(decode(entry.payload)[1], OpenSession(b"d" * 16))
        self.assertEqual(self.batches(leader), [[puts(session, 1, b"a").writes], [puts(session, 2, b"b").writes]])

    def test_a_resolution_shares_a_batch_with_the_next_writes(self) -> None:
        """Otherwise those writes would wait for the resolution to commit."""
        _, leader, session = self.begin()
        entries = leader.replica.core.log.last_index
        leader.replica.propose(Settle(((RESOLVE_COMMIT, TransactionId(7, 1, 1)),)), self.answers.append)
        self.submit(leader, puts(session, 1, b"a"))
        leader.replica._clock.advance(0)
        self.assertEqual(leader.replica.core.log.last_index, entries + 2)

    def test_an_entry_is_bounded(self) -> None:
        group, leader, session = self.begin()
        many = [puts(session, 1 + 100 * number, *[b"k"] * 100) for number in range(2)]
        large = [put(b"large", b"v" * (MIB // 2)) for _ in range(3)]
        self.submit(leader, put(b"first", b""))
        group.clock.advance(0)
        for writes in (*many, many[0], *large):
            self.submit(leader, writes)
        group.tick()
        self.assertEqual(len(self.answers), 7)
        self.assertLessEqual(max(sum(map(len, messages)) for messages in self.batches(leader)), ENTRY_WRITES_MAX)
        self.assertEqual([len(messages) for messages in self.batches(leader)], [1, 2, 2, 1, 1])

    def test_an_entry_reads_few_long_values(self) -> None:
        """Each value may be 1 MiB, a message may have a thousand writes, and applying an entry blocks the replica."""
        group, leader, session = self.begin()
        leader.storage.has_long_values = True
        swaps = [(SWAP, 1 + number, b"%d" % (number % 300), b"%d" % number) for number in range(1000)]
        self.submit(leader, put(b"first", b""))
        group.clock.advance(0)
        self.submit(leader, Writes(session, 1, swaps))
        for number in range(100):
            self.submit(leader, single(SWAP, b"%d" % number, b""))
        group.tick()
        old_values = [None] * 300 + [b"%d" % number for number in range(700)]
        self.assertEqual(self.answers[1], old_values)
        self.assertEqual(self.answers[2:], [[b"%d" % (900 + number)] for number in range(100)])
        counts = [sum(map(len, messages)) for messages in self.batches(leader)]
        self.assertEqual((sum(counts), max(counts)), (1101, ENTRY_READS_MAX))
        self.assertEqual(leader.replica._proposals.waiting_bytes, 0)

    def test_a_writes_cost_determines_the_batch_size(self) -> None:
        for kind, value, has_long_values, expected in (
            (PUT, b"", False, ENTRY_WRITES_MAX),
            (SWAP, b"", False, ENTRY_WRITES_MAX),
            (PUT, b"", True, ENTRY_LONG_WRITES_MAX),
            (DELETE, b"", True, ENTRY_LONG_WRITES_MAX),
            (TRANSACT, encode_transaction(ReadSet(), [Change(b"k", b"")]), False, ENTRY_READS_MAX),
            (DELETE_RANGE, encode_range_delete(None), False, ENTRY_READS_MAX),
        ):
            group, leader, _ = self.begin()
            leader.storage.has_long_values = has_long_values
            for _ in range(300):
                self.submit(leader, single(kind, b"k", value))
            group.tick()
            self.assertEqual((len(self.answers), len(self.batches(leader)[0])), (300, expected))

    def test_a_split_message_gets_one_response(self) -> None:
        """This holds even if leadership is lost between the message's entries. A retry returns the original
        outcomes.
        """
        group, leader, session = self.begin()
        swaps = Writes(session, 1, [(SWAP, 1 + number, b"k", b"%d" % number) for number in range(200)])
        group.isolated = {0}
        self.submit(leader, swaps)
        group.tick()
        group.elect(1)
        group.isolated = set()
        group.tick(30)
        self.assertEqual([type(each) for each in self.answers], [Interrupted])
        for _ in range(2):
            self.submit(group.machines[1], swaps)
            group.tick(4)
        self.assertEqual(self.answers[1:], [[None, *[b"%d" % number for number in range(199)]]] * 2)

    def test_queued_writes_fail_with_not_leader(self) -> None:
        """Queued writes can safely be retried elsewhere, whereas the outcome of appended writes is unknown."""
        group, leader, session = self.begin()
        group.isolated = {0}
        self.submit(leader, puts(session, 1, b"sent"))
        group.clock.advance(0)
        self.submit(leader, puts(session, 2, b"gathered"))
        new = group.elect(1)
        group.tick(30)
        self.assertEqual([type(each) for each in self.answers], [Interrupted, NotLeader])
        group.isolated = set()
        group.tick(4)
        self.assertTrue(new.replica.transfer_leadership(leader.member))
        group.elect(0)
        group.tick(4)
        self.assertIsNone(new.pairs.get(b"gathered"), "it is not proposed in a later leadership")
        self.assertEqual(len(self.answers), 2, "its caller is not notified again")

    def test_a_write_takes_two_cycles_on_the_leader(self) -> None:
        """One cycle sends the write, and another commits it and responds. The leader's own disk commit needs no extra
        cycle.
        """
        group, leader, session = self.begin()
        cycles: list[bool] = []
        handle_ready = leader.replica._ready.handle
        self.patch(leader.replica._cycles, "_handle_ready", lambda: cycles.append(True) or handle_ready())
        self.submit(leader, puts(session, 1, b"a"))
        group.settle()
        self.assertEqual((self.answers, len(cycles)), ([[False]], 2))
