"""Replica's guarantees to its callers, tested with real storage logic and a disk that the test steps."""

from typing import Any

from madkv.errors import Busy, Interrupted, NotLeader, WrongPartition
from madkv.model.ranges import KeyRange, Ownership
from madkv.raft.bounds import SLOW_TICKS_MAX
from madkv.raft.core import Role
from madkv.raft.messages import Append, Heartbeat
from madkv.replica.interfaces import BROADCAST_AFTER_SECONDS
from madkv.state.operations import AssignRanges, OpenSession
from madkv.wire.writes import PUT, SWAP, single
from tests import throttling
from tests.replica.stepped import ELECTION_TICKS_MAX, Group, ReplicaTestCase, put
from tools.fixtures.writes import entry


class ProposeTest(ReplicaTestCase):
    """Each proposal gets exactly one response, which accurately reports its outcome."""

    def test_a_result_is_returned_once_durable_and_applied(self) -> None:
        group = self.make(1)
        machine = group.machines[0]
        machine.disk.is_fast = False
        answers = machine.propose(put(b"k", b"v"))
        group.settle()
        self.assertEqual((answers, machine.pairs.get(b"k")), ([], None))
        machine.disk.advance()
        group.settle()
        self.assertEqual((answers, machine.pairs.get(b"k")), ([False], b"v"))

    def test_proposals_during_a_commit_share_the_next_one(self) -> None:
        group = self.make(1)
        machine = group.machines[0]
        machine.disk.is_fast = False
        first = machine.propose(put(b"k", b"0"))
        group.settle()
        others = [machine.propose(put(b"k", b"%d" % number)) for number in range(1, 9)]
        group.settle()
        machine.disk.advance()
        group.settle()
        self.assertEqual((first, others), ([False], [[]] * 8))
        machine.disk.advance()
        group.settle()
        self.assertEqual((others, len(machine.disk.waiting)), ([[True]] * 8, 0))

    def test_a_follower_names_the_leader(self) -> None:
        group = self.make(3)
        follower = group.machines[1]
        for words in ("no leader is known", "leader: 0"):
            for answers in (follower.propose(put(b"k", b"v")), follower.read(b"k")):
                group.settle()
                (answer,) = answers
                self.assertIsInstance(answer, NotLeader)
                self.assertIn(words, str(answer))
            group.elect(0)

    def test_a_retry_is_deduplicated_when_applied(self) -> None:
        """Both attempts are in the log, and neither was applied when the other was proposed."""
        group = self.make(1)
        machine = group.machines[0]
        opened = machine.propose(OpenSession(b"c" * 16))
        group.settle()
        (session,) = opened
        machine.disk.is_fast = False
        calls = [machine.propose(put(b"k", b"v", session, 1, 1)) for _ in range(2)]
        machine.disk.is_fast = True
        group.settle()
        self.assertEqual(calls, [[False], [False]], "the retry returns the first attempt's outcome")

    def test_retries_during_a_slow_commit_are_not_appended(self) -> None:
        """Clients retry after 1.5 s. On a slow disk, an entry for the retries would delay all their later requests."""
        group = self.make(1)
        machine = group.machines[0]
        (session,) = self.answered(group, machine.propose(OpenSession(b"c" * 16)))
        machine.disk.is_fast = False
        first = machine.propose(put(b"k", b"v", session, 1, 1))
        group.tick(20)
        retries = [machine.propose(put(b"k", b"v", session, 1, 1)) for _ in range(3)]
        other = machine.propose(put(b"m", b"v", session, 2, 1))
        last_index = machine.replica.core.log.last_index
        machine.disk.advance()
        group.settle()
        self.assertEqual((first, retries, other), ([False], [[False]] * 3, []))
        self.assertEqual(machine.replica.core.log.last_index, last_index + 1, "only the new write is in the log")
        machine.disk.advance()
        group.settle()
        self.assertEqual(other, [False])
        self.assertEqual(machine.replica.counted["proposal_bytes_waiting"], 0)

    def answered(self, group: Group, answers: list[Any]) -> list[Any]:
        group.settle()
        return answers

    def test_a_batch_does_not_wait_for_a_failed_peer(self) -> None:
        """If a peer of the fastest quorum is down, the batch is broadcast well before the next tick."""
        group = self.make(3)
        leader = group.elect(0)
        for gone in (1, 2, 1):
            other = 3 - gone
            # A tick broadcasts the batch in flight. The other peer responds too late to be in the fastest quorum.
            leader.propose(put(b"k", b"v"))
            group.clock.advance(0)
            group.isolated = {other}
            group.tick()
            group.isolated = set()
            group.tick(2)
            group.isolated = {gone}
            answers = leader.propose(put(b"k", b"v"))
            group.settle()
            self.assertEqual(answers, [], f"only {gone} was asked")
            group.clock.advance(BROADCAST_AFTER_SECONDS)
            group.settle()
            self.assertEqual(answers, [True])
            group.isolated = set()
            group.tick(2)

    def test_a_batch_does_not_wait_for_the_leaders_slow_disk(self) -> None:
        """The fastest quorum includes the leader. Only the first batch, which reveals the slow disk, is delayed."""
        group = self.make(3)
        leader = group.elect(0)
        group.tick(2)
        leader.disk.is_fast = False
        first = leader.propose(put(b"first", b"v"))
        group.settle()
        group.clock.advance(BROADCAST_AFTER_SECONDS)
        group.settle()
        self.assertEqual(first, [False])
        for number in range(5):
            answers = leader.propose(put(b"k%d" % number, b"v"))
            group.settle()
            self.assertEqual(answers, [False], "without waiting")

    def test_a_batch_does_not_wait_for_the_leaders_flush(self) -> None:
        """A flush is slow, so the batch that is written with it is broadcast immediately."""
        group = self.make(3, flush_writes=1)
        leader = group.elect(0)
        group.tick(2)
        leader.disk.is_fast = False
        leader.propose(put(b"applied", b"v"))
        group.settle()
        leader.propose(put(b"while that is written", b"v"))
        leader.disk.advance()
        group.settle()
        answers = leader.propose(put(b"beside tables", b"v"))
        leader.disk.advance()
        group.settle()
        self.assertTrue(leader.overlay._frozen.values, "the flush is still running")
        self.assertEqual(answers, [False])

    def test_losing_leadership_makes_the_outcome_unknown(self) -> None:
        """The entry is in the log and the next leader may commit it, so it must not be reported as not executed."""
        group = self.make(3)
        old = group.elect(0)
        group.isolated = {1}
        old.disk.is_fast = False
        old.replica.core.leading.broadcast_batch()  # so that replica 2 receives it, whichever peer is fastest
        answers = old.propose(put(b"k", b"v"))
        group.settle()
        self.assertEqual(answers, [])
        group.isolated = {0}
        new = group.elect(2)  # replica 2 has the entry, and replica 1 does not
        group.tick(SLOW_TICKS_MAX + ELECTION_TICKS_MAX)  # the leader first allows for peers that are busy writing
        self.assertIsNot(old.replica.core.role, Role.LEADER)
        (answer,) = answers
        self.assertIsInstance(answer, Interrupted)
        self.assertNotIsInstance(answer, NotLeader)
        values = new.read(b"k")
        group.settle()
        self.assertEqual(values, [b"v"], "the write did take effect")

    def test_another_leaders_entry_does_not_complete_a_proposal(self) -> None:
        group = self.make(3)
        old = group.elect(0)
        group.tick(2)
        group.isolated = {0}
        answers = old.propose(put(b"k", b"lost"))
        group.settle()
        index = old.replica.core.log.last_index
        new = group.elect(1)
        theirs = [new.propose(put(b"k", b"won%d" % number)) for number in range(3)]
        group.settle()
        self.assertEqual(theirs, [[False], [True], [True]])
        self.assertEqual(old.replica.core.log.term_of(index), 1)
        group.isolated = set()
        group.tick(2)
        self.assertEqual((old.replica.core.log.term_of(index), old.pairs.get(b"k")), (2, b"won2"))
        (answer,) = answers
        self.assertIsInstance(answer, Interrupted)

    @throttling.counts("uncommitted")
    def test_too_many_uncommitted_bytes_return_busy(self) -> None:
        group = self.make(3, uncommitted_bytes_max=500)
        leader = group.elect(0)
        group.isolated = {0}
        pending = [leader.propose(put(b"k", b"v" * 100)) for _ in range(10)]
        refused = [answers for answers in pending if answers]
        self.assertTrue(0 < len(refused) < 10)
        for (answer,) in refused:
            self.assertIsInstance(answer, Busy)
        group.isolated = set()
        group.tick(2)
        self.assertEqual(sum(answers in ([False], [True]) for answers in pending), 10 - len(refused))
        after = leader.propose(put(b"k", b"w"))
        group.settle()
        self.assertEqual(after, [True])

    def test_a_lagging_leader_disk_returns_busy(self) -> None:
        """The followers commit entries that this disk has not written, and their memory must be bounded."""
        group = self.make(3, uncommitted_bytes_max=500)
        leader = group.elect(0)
        leader.disk.is_fast = False
        answers: list[Any] = []
        for _ in range(20):
            answers += leader.propose(put(b"k", b"v" * 100)) or [None]
            group.settle()
        self.assertTrue(any(isinstance(answer, Busy) for answer in answers))
        leader.disk.is_fast = True
        group.settle()
        after = leader.propose(put(b"k", b"w"))
        group.settle()
        self.assertEqual(after, [True])

    def test_ownership_is_checked_when_applied(self) -> None:
        """The key is owned when the write is proposed, but no longer when it is applied."""
        group = self.make(1)
        machine = group.machines[0]
        machine.disk.is_fast = False
        machine.propose(AssignRanges(Ownership(1, (KeyRange(b"", b"k"),))))
        answers = machine.propose(put(b"m", b"v"))
        machine.disk.is_fast = True
        group.settle()
        (answer,) = answers
        self.assertIsInstance(answer, WrongPartition)
        self.assertIsNone(machine.pairs.get(b"m"))
        values = machine.read(b"m")
        group.settle()
        self.assertIsInstance(values[0], WrongPartition)


class FarBehindTest(ReplicaTestCase):
    @throttling.counts("lagging_follower")
    def test_a_backlog_is_applied_in_several_slices_per_cycle(self) -> None:
        """Otherwise entries could arrive faster than they are applied, and the backlog would grow without bound."""
        group = self.make(3, applied_per_slice=2, unapplied_entries=10)
        leader, follower = group.elect(0), group.machines[1].replica
        handle_ready = follower._ready.handle
        applied: list[int] = []

        def count() -> None:
            before = follower.state_machine.last_applied
            handle_ready()
            applied.append(follower.state_machine.last_applied - before)

        self.patch(follower._cycles, "_handle_ready", count)
        for number in range(100):
            leader.propose(entry(PUT, b"k", b"%d" % number))
        group.settle()
        group.tick(3)
        self.assertEqual(follower.state_machine.last_applied, leader.replica.core.commit_index)
        self.assertEqual(set(applied) - {0, 1}, {2, 16}, "one slice per cycle once it has caught up")


class SlowToApplyTest(ReplicaTestCase):
    def test_other_work_continues_between_entries(self) -> None:
        """Old values may be read from a slow disk. Heartbeats and votes must not wait for many entries."""
        group = self.make(3)
        leader = group.elect(0)
        order: list[str] = []

        def get(key: bytes) -> None:
            order.append("read")
            group.clock.rightNow += 0.02
            group.clock.callLater(0, order.append, "another")

        self.patch(leader.storage, "get", get)
        for number in range(3):
            leader.propose(single(SWAP, b"%d" % number, b""))
            leader.propose(OpenSession(b"%d" % number * 16))
        group.settle()
        self.assertEqual(order, ["read", "another"] * 3)


class ReadTest(ReplicaTestCase):
    """A read reflects every write that was acknowledged before it started."""

    def test_a_read_waits_until_its_index_is_applied(self) -> None:
        """Several entries are committed but applied one at a time. A read at that commit index waits for all."""
        group = self.make(3, applied_per_slice=1)
        leader = group.elect(0)
        for number in range(5):
            leader.propose(put(b"k", b"%d" % number))
        applied = leader.replica._applier.apply_slice
        self.patch(leader.replica._applier, "apply_slice", lambda: None)
        group.settle()
        values = leader.read(b"k")
        group.settle()
        core = leader.replica.core
        self.assertLess(leader.replica.state_machine.last_applied, core.commit_index)
        self.assertEqual(values, [])
        self.patch(leader.replica._applier, "apply_slice", applied)
        group.tick()
        self.assertEqual(values, [b"4"])

    def test_chained_reads_do_not_starve_other_work(self) -> None:
        """Each response admits another of a connection's thousands of requests. A single cycle must not serve them
        all.
        """
        group = self.make(3, reads_slice_seconds=0.0)
        leader = group.elect(0)
        order: list[str] = []

        def released(pairs: Any) -> None:
            order.append("read")
            group.clock.callLater(0, order.append, "another")
            if len(order) < 10:
                leader.replica.read(b"k", released)

        for _ in range(3):
            leader.replica.read(b"k", released)
        group.settle()
        self.assertEqual(order, ["read", "another"] * (len(order) // 2))

    def test_readers_are_served_round_robin(self) -> None:
        """A reader with a thousand requests delays another reader by only one of them."""
        group = self.make(3, reads_slice_seconds=0.0)
        leader = group.elect(0)
        order: list[str] = []
        for reader in "aaaabcb":
            leader.replica.read(b"k", lambda _, reader=reader: order.append(reader), reader)
        group.settle()
        self.assertEqual("".join(order), "abcabaa")

    def test_a_sole_voter_serves_applied_state_immediately(self) -> None:
        group = self.make(1, applied_per_slice=1)
        machine = group.machines[0]
        self.assertEqual(machine.read(b"k"), [None])
        for number in range(3):
            machine.propose(entry(PUT, b"k", b"%d" % number))
        applied = machine.replica._applier.apply_slice
        self.patch(machine.replica._applier, "apply_slice", lambda: None)
        group.settle()
        self.assertEqual(machine.replica.core.commit_index, 5)
        values = machine.read(b"k")
        group.settle()
        self.assertEqual(values, [])
        self.patch(machine.replica._applier, "apply_slice", applied)
        group.tick()
        self.assertEqual((values, machine.read(b"k")), ([b"2"], [b"2"]))

    def test_a_read_is_rejected_when_leadership_is_lost(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.isolated = {0}
        values = leader.read(b"k")
        group.tick(ELECTION_TICKS_MAX)
        (answer,) = values
        self.assertIsInstance(answer, NotLeader)

    def test_a_read_sees_writes_that_are_being_flushed(self) -> None:
        """The overlay is frozen for a flush, and the store does not reflect it yet."""
        group = self.make(1, flush_writes=1)
        machine = group.machines[0]
        machine.disk.is_fast = False
        machine.propose(put(b"k", b"v"))
        group.settle()
        machine.disk.advance()
        group.tick()
        self.assertEqual((machine.overlay.waiting_bytes, machine.stored), (0, {}), "the flush is in progress")
        values = machine.read(b"k")
        group.settle()
        self.assertEqual((values, list(machine.pairs.pairs(b"", b"z"))), ([b"v"], [(b"k", b"v")]))


class StopTest(ReplicaTestCase):
    """A shutdown notifies every caller; a fatal error notifies none."""

    def test_stop_interrupts_all_pending_requests(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.isolated = {0}
        asked = [leader.propose(put(b"k", b"v")), leader.read(b"k")]
        group.settle()
        asked.append(leader.read(b"k"))
        leader.replica.stop()
        asked += [leader.propose(put(b"k", b"v")), leader.read(b"k")]
        for answers in asked:
            (answer,) = answers
            self.assertIsInstance(answer, Interrupted)
        leader.replica.stop()
        self.assertEqual([len(answers) for answers in asked], [1] * 5)

    def test_a_stopped_replica_sends_nothing(self) -> None:
        """The replica's owner may stop it on learning of a new leader, just before it would reply to that leader's
        heartbeat.
        """
        group = self.make(3)
        leader, follower, _ = group.machines
        follower.replica._leadership_changed = follower.replica.halt
        follower.replica.receive(Heartbeat(leader.member, follower.member, 1, 0, 1))
        group.clock.advance(0)
        self.assertEqual([*group.network], [])

    def test_no_caller_is_notified_twice(self) -> None:
        """A callback may stop the replica. The other callers of that cycle are still notified exactly once."""
        group = self.make(1)
        machine = group.machines[0]
        machine.propose(put(b"k", b"v"))
        group.settle()
        notified: list[tuple[str, Any]] = []
        machine.disk.is_fast = False

        def first(outcome: Any) -> None:
            notified.append(("first", outcome))
            machine.replica.stop()

        machine.replica.propose(entry(PUT, b"a", b"1"), first)
        machine.replica.propose(entry(PUT, b"b", b"1"), lambda outcome: notified.append(("second", outcome)))
        group.settle()
        applied = machine.replica.state_machine.last_applied
        machine.disk.advance()
        machine.replica.read(b"a", lambda pairs: notified.append(("read", pairs)))
        group.tick()
        self.assertEqual(sorted(name for name, _ in notified), ["first", "read", "second"])
        for name, outcome in notified:
            if name != "first":
                self.assertIsInstance(outcome, Interrupted)
        self.assertEqual(machine.replica.state_machine.last_applied, applied + 1, "nothing is applied after the stop")

    def test_a_failing_callback_does_not_stop_the_replica(self) -> None:
        """A buggy callback does not affect later requests."""

        def buggy(answer: Any) -> None:
            raise ValueError("a bug in the callback")

        group = self.make(1)
        machine = group.machines[0]
        machine.replica.propose(put(b"k", b"v"), buggy)
        machine.replica.read(b"k", buggy)
        group.settle()
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)
        answers = machine.propose(put(b"k", b"w"))
        group.settle()
        values = machine.read(b"k")
        group.settle()
        self.assertEqual((answers, values, machine.failures), ([True], [b"w"], []))

    def test_a_failed_commit_is_fatal(self) -> None:
        """Memory is then ahead of the disk, so any response or message could be wrong."""
        group = self.make(3)
        leader = group.elect(0)
        leader.storage.is_full = True
        answers = leader.propose(put(b"k", b"v"))
        group.settle()
        self.assertEqual(([str(each) for each in leader.failures], answers), (["no space left"], []))
        sent_before = len(group.delivered)
        peer = group.machines[1].member
        leader.replica.receive(Heartbeat(sender=peer, to=leader.member, term=9, commit_index=0, round=1))
        group.isolated = {1, 2}
        group.tick(ELECTION_TICKS_MAX)
        self.assertEqual(
            [each for each in group.delivered[sent_before:] if each.sender == leader.member], [], "it sends nothing"
        )
        self.assertEqual((len(leader.failures), answers), (1, []))

    def test_a_failure_while_applying_is_fatal(self) -> None:
        group = self.make(1)
        machine = group.machines[0]

        def broken(*arguments: Any) -> None:
            raise AssertionError("a bug")

        self.patch(machine.replica.state_machine, "apply", broken)
        answers = machine.propose(put(b"k", b"v"))
        group.settle()
        self.assertEqual(([str(each) for each in machine.failures], answers), (["a bug"], []))
        later = machine.propose(put(b"k", b"v"))
        self.assertIsInstance(later[0], Interrupted)


class AppendsAreSharedTest(ReplicaTestCase):
    def test_one_append_carries_a_cycles_proposals(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.tick(2)
        for _ in range(10):
            leader.propose(entry(PUT, b"k", b"v"))
        group.clock.advance(0)
        carried = [len(each.entries) for each in group.network if isinstance(each, Append)]
        self.assertEqual(carried, [10, 10])
