"""Snapshots for followers that need compacted entries: section 7 of the paper, chapter 5 of the dissertation."""

from collections.abc import Iterable

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration
from madkv.raft.core import Role
from madkv.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    Message,
    PreVoteReply,
    SnapshotChunk,
    SnapshotReply,
)
from madkv.raft.progress import Flow
from tests.raft.group import Group, entry, make_message, members, without
from tools.sim.cores.group import ELECTION, STREAM_TIMEOUT_TICKS, Node, member


def chunk(last_index: int, last_term: int, term: int = 5, voters: Iterable[int] = (1, 2, 3)) -> SnapshotChunk:
    """Return a whole snapshot in one chunk, from member 2 to member 1."""
    return SnapshotChunk(
        sender=member(2),
        to=member(1),
        term=term,
        stream=1,
        last_index=last_index,
        last_term=last_term,
        configuration=Configuration(members(*voters)),
        offset=0,
        data=bytes(32),
        done=True,
    )


def append(previous: tuple[int, int], terms: Iterable[int], commit: int = 0, term: int = 5) -> Message:
    entries = tuple(entry(index, each) for index, each in enumerate(terms, previous[0] + 1))
    fields = {"previous_index": previous[0], "previous_term": previous[1], "entries": entries, "commit_index": commit}
    return make_message(Append, 2, 1, term=term, **fields)


class StreamTest(SynchronousTestCase):
    """A leader that has compacted the entries that a follower needs."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)
        for number in range(10):
            self.leader.core.propose(b"%d" % number)
        self.group.settle(without(3))
        self.group[3].core.leader = None
        self.leader.compact()
        self.progress = self.leader.core.progress[member(3)]

    def test_a_follower_that_is_far_behind_gets_the_snapshot(self) -> None:
        """Section 7: if the leader has compacted the next entry that a follower needs, it sends a snapshot."""
        self.leader.core.propose(b"after")
        self.group.run(4 * HEARTBEAT_TICKS)
        node = self.group[3]
        self.assertEqual((node.disk.snapshot_index, node.core.commit_index), (11, 12))
        self.assertEqual((node.payloads, node.state), ([b"after"], self.leader.state))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_a_new_server_receives_a_snapshot(self) -> None:
        """Section 7: a new server also needs a snapshot."""
        group = Group(4, absent=[4])
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.settle()
        leader.compact()
        leader.core.leading.propose_configuration(Configuration(members(1, 2, 3), members(4)))
        group.run(4 * HEARTBEAT_TICKS)
        self.assertEqual((group[4].state, group[4].core.commit_index), (leader.state, 3))
        self.assertEqual(group[4].core.configuration, leader.core.configuration)

    def test_a_transfer_survives_lost_messages(self) -> None:
        for lost in (SnapshotChunk, SnapshotReply, AppendReply):
            self.setUp()
            self.group.run(STREAM_TIMEOUT_TICKS + 3, lambda message, lost=lost: not isinstance(message, lost))
            self.group.run(2 * STREAM_TIMEOUT_TICKS)
            self.assertEqual(self.group[3].state, self.leader.state)
            self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_no_entries_are_sent_during_a_transfer(self) -> None:
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotReply))
        self.assertIs(self.progress.flow, Flow.SNAPSHOT)
        self.leader.core.propose(b"more")
        self.group.collect()
        self.assertEqual(self.group.sent(Append, to=3), [])

    def test_an_unresponsive_peer_receives_no_snapshot(self) -> None:
        """No snapshot is sent to an unresponsive follower until it returns."""
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotReply))
        self.assertIs(self.progress.flow, Flow.SNAPSHOT)
        self.group.run(2 * ELECTION, without(3))
        sent = []
        for _ in range(ELECTION):
            self.group.tick()
            sent += self.group.sent(Message, to=3)
            self.group.settle(without(3))
        self.assertEqual({type(message) for message in sent}, {Heartbeat})
        self.group.run(ELECTION)
        self.assertEqual(self.group[3].state, self.leader.state)

    def test_an_aborted_transfer_is_restarted(self) -> None:
        self.group.run(STREAM_TIMEOUT_TICKS, lambda message: not isinstance(message, SnapshotChunk))
        self.leader.core.leading.snapshot_aborted(member(3))
        self.assertIs(self.progress.flow, Flow.PROBE)
        self.leader.core.leading.snapshot_aborted(member(3))
        self.leader.core.leading.snapshot_aborted(member(9))
        self.leader.core.leading.snapshot_started(member(9), 11)
        self.group.run(2 * STREAM_TIMEOUT_TICKS)
        self.assertEqual(self.group[3].state, self.leader.state)

    def test_a_late_acknowledgement_cancels_the_transfer(self) -> None:
        """A late acknowledgement may show that the peer has caught up, which makes the snapshot unnecessary."""
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotChunk))
        self.assertEqual((self.progress.flow, self.progress.snapshot_index), (Flow.SNAPSHOT, 11))
        self.group[3].disk.log += self.group[2].disk.log[1:]
        self.group.deliver(make_message(AppendReply, 3, 1, term=1, match_index=10))
        self.assertIs(self.progress.flow, Flow.SNAPSHOT)
        self.group.deliver(make_message(AppendReply, 3, 1, term=1, match_index=11))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_an_earlier_completed_transfer_suffices(self) -> None:
        """The leader aborted a transfer that the peer did complete. The log still has all later entries."""
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotChunk))
        self.leader.core.leading.snapshot_aborted(member(3))
        for number in range(5):
            self.leader.core.propose(b"%d" % number)
        self.group.settle(without(3))
        self.progress.snapshot()
        self.leader.core.leading.snapshot_started(member(3), 16)
        self.group[3].disk.log += self.group[2].disk.log[:11]
        self.group.deliver(make_message(AppendReply, 3, 1, term=1, match_index=11))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_a_transfer_survives_a_crash_during_staging(self) -> None:
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotReply))
        self.group.network.clear()
        self.group.restart(3)
        self.group.run(3 * STREAM_TIMEOUT_TICKS)
        self.assertEqual(self.group[3].state, self.leader.state)

    def test_a_leader_may_be_elected_after_compaction(self) -> None:
        """Logs are compared by the term of the snapshot's last entry, which is itself compacted."""
        for number in (1, 2):
            self.group[number].compact()
            self.group.restart(number)
        self.assertEqual(self.group[1].core.log.last_term, 1)
        self.group.elect(1)
        self.group.run(4 * STREAM_TIMEOUT_TICKS)
        self.assertEqual(self.group[3].state, self.group[1].state)


class InstallTest(SynchronousTestCase):
    """How a follower installs a snapshot (section 7, InstallSnapshot, receiver)."""

    def follower(self, *log: int, term: int = 5) -> tuple[Group, Node]:
        group = Group(3)
        node = group.load(1, log, term)
        return group, node

    def install(self, group: Group, node: Node, snapshot: SnapshotChunk) -> None:
        group.deliver(snapshot)
        while node.is_busy:
            group.write()

    def test_a_snapshot_replaces_the_log(self) -> None:
        """Section 7: a follower discards its whole log unless it contains the snapshot's last entry."""
        for log in ((), (1,), (1,) * 9, (1, 1, 2, 2, 2, 2, 2)):
            for forget in (False, True):
                group, node = self.follower()
                if forget:
                    group, node = self.follower(*log)
                else:
                    group.deliver(append((0, 0), log))
                    group.write()
                self.install(group, node, chunk(5, 4))
                core = node.core
                self.assertEqual((core.log.first_index, core.log.last_index, core.log.last_term), (6, 5, 4))
                self.assertEqual((core.commit_index, core.applied_index, node.disk.last_index), (5, 5, 5))
                self.assertEqual(group.sent(AppendReply)[-1].match_index, 5)
                self.assertEqual(core.log.stable_index, 5)
                group.deliver(append((5, 4), [5]))
                group.write()
                self.assertEqual(group.sent(AppendReply)[-1].match_index, 6)

    def test_a_matching_suffix_is_retained(self) -> None:
        """Section 7: a follower with the snapshot's last entry keeps all later ones, which it may have acknowledged."""
        for forget in (False, True):
            group, node = self.follower()
            if forget:
                group, node = self.follower(4, 4, 4, 4, 4, 4, 5)
            else:
                group.deliver(append((0, 0), [4, 4, 4, 4, 4, 4, 5]))
                group.write()
            self.install(group, node, chunk(5, 4))
            self.assertEqual((node.core.log.first_index, node.core.log.last_index, node.disk.last_index), (6, 7, 7))
            self.assertEqual([node.core.log.term_of(index) for index in (5, 6, 7, 8)], [4, 4, 5, None])
            group.deliver(append((7, 5), [], commit=7))
            self.assertEqual([each.index for each in node.applied], [6, 7])

    def test_an_unpersisted_matching_suffix_is_retained(self) -> None:
        """These entries arrived while the disk was busy, and are acknowledged only after the next write.

        Otherwise the follower could acknowledge entries after the snapshot that are not durable, and lose them in a
        crash.
        """
        group, node = self.follower(4, 4)
        group.deliver(append((2, 4), [4]))  # this write is still in progress
        group.deliver(append((3, 4), [4, 4, 4, 5]))
        self.install(group, node, chunk(5, 4))
        group.settle(lambda message: False)
        self.assertEqual((node.disk.snapshot_index, [each.index for each in node.disk.log]), (5, [6, 7]))
        self.assertEqual((node.core.log.stable_index, node.core.log.last_index), (7, 7))

    def test_appends_during_installation_are_dropped(self) -> None:
        """Whether the log is retained is decided when the installation starts, so it must not grow afterwards."""
        group, node = self.follower(4, 4)
        group.deliver(chunk(5, 4))
        while not node.is_installing:
            group.write()
        group.deliver(append((2, 4), [4, 4, 4, 4, 5], commit=7))
        self.assertEqual((node.core.log.last_index, node.applied, node.writing), (2, [], None))
        group.write()
        group.deliver(append((5, 4), [4, 5], commit=7))
        group.settle(lambda message: False)
        self.assertEqual([each.index for each in node.disk.log], [6, 7])
        self.assertEqual([each.index for each in node.applied], [6, 7])

    def test_nothing_is_written_or_applied_during_installation(self) -> None:
        group, node = self.follower(4, 4, 4, 4, 4, 4)
        group.deliver(append((6, 4), []))
        group.deliver(chunk(5, 4))
        while not node.is_installing:
            group.write()
        for term, commit in ((5, 6), (6, 0)):
            group.deliver(make_message(Heartbeat, 2, 1, term=term, commit_index=commit, round=0))
        self.assertEqual((node.core.commit_index, node.core.applied_index, node.writing), (6, 0, None))
        group.write()
        self.assertEqual([each.index for each in node.applied], [6])
        assert node.writing is not None
        group.settle(lambda message: False)
        self.assertEqual((node.disk.hard_state.term, node.core.commit_index), (6, 6))

    def test_an_already_committed_snapshot_is_not_installed(self) -> None:
        """The follower replies with its commit index, and the leader continues from there."""
        group, node = self.follower(4, 4, 4, 4, 4, 4)
        group.deliver(append((6, 4), [], commit=6))
        group.settle(lambda message: False)
        group.deliver(chunk(5, 4))
        group.collect()
        self.assertEqual((node.staged, node.installing), (b"", None))
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [6])

    def test_a_snapshot_overtaken_by_the_log_is_not_installed(self) -> None:
        """The entries themselves arrived while the snapshot was being received."""
        group, node = self.follower(4, 4)
        group.deliver(append((2, 4), [4]))
        group.deliver(chunk(5, 4))
        group.deliver(append((3, 4), [4, 4, 4], commit=6))
        self.assertTrue(node.writing)
        group.settle(lambda message: False)
        self.assertEqual((node.disk.snapshot_index, node.core.applied_index, node.disk.last_index), (0, 6, 6))

    def test_a_chunk_resets_the_election_timer(self) -> None:
        group, node = self.follower()
        for _ in range(5):
            group.tick(ELECTION_TICKS - 1, only=[1])
            group.deliver(chunk(5, 4))
        self.assertEqual((node.core.role, node.core.leader), (Role.FOLLOWER, member(2)))

    def test_a_chunk_from_an_old_term_is_rejected(self) -> None:
        group, node = self.follower(term=6)
        group.deliver(chunk(5, 4, term=5))
        self.assertEqual((node.staged, node.core.leader), (b"", None))
        self.assertEqual([message.term for message in group.network], [6])

    def test_no_further_chunk_is_requested_in_an_old_term(self) -> None:
        """The chunk came from the leader of an older term."""
        group, node = self.follower(term=6)
        node.core.snapshot_staged(chunk(5, 5, term=5), 16)
        group.collect()
        self.assertEqual(group.network, [])

    def test_a_snapshot_carries_the_configuration(self) -> None:
        """Section 7: a snapshot carries the configuration as of its last entry, which replaces those in the discarded
        log.
        """
        group, node = self.follower()
        group.deliver(append((0, 0), [4]))
        self.install(group, node, chunk(5, 4, voters=(1, 2, 3, 4)))
        self.assertEqual(node.core.configuration, Configuration(members(1, 2, 3, 4)))
        self.assertEqual(group.restart(1).core.configuration, Configuration(members(1, 2, 3, 4)))

    def test_a_candidate_removed_by_a_snapshot_stops_campaigning(self) -> None:
        """The replica started campaigning during the installation, but is not a voter in the snapshot's
        configuration.
        """
        group, node = self.follower()
        group.deliver(chunk(5, 4, voters=(2, 3, 4)))
        while not node.is_installing:
            group.write()
        group.tick(ELECTION, only=[1])
        self.assertIs(node.core.role, Role.PRE_CANDIDATE)
        group.write()
        self.assertIs(node.core.role, Role.FOLLOWER)
        for number in (2, 3):
            group.deliver(make_message(PreVoteReply, number, 1, term=5, campaign_term=6, granted=True))
        group.tick(2 * ELECTION, only=[1])
        self.assertEqual((node.core.role, node.core.term), (Role.FOLLOWER, 5))

    def test_an_installed_snapshot_survives_a_crash(self) -> None:
        group, node = self.follower(1, 1)
        self.install(group, node, chunk(5, 4))
        again = group.restart(1)
        self.assertEqual((again.core.commit_index, again.core.log.last_index, again.core.log.last_term), (5, 5, 4))

    def test_a_crash_before_installation_leaves_the_old_state(self) -> None:
        group, node = self.follower(1, 1)
        group.deliver(chunk(5, 4))
        while not node.is_installing:
            group.write()
        again = group.restart(1)
        self.assertEqual((again.core.commit_index, again.core.log.last_index, again.core.log.last_term), (0, 2, 1))


class CompactionTest(SynchronousTestCase):
    """Log compaction while the core is running."""

    def test_replication_continues_across_compaction(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        for number in range(30):
            leader.core.propose(b"%d" % number)
            group.run(HEARTBEAT_TICKS)
            group[number % 3 + 1].compact()
        self.assertEqual(len(leader.payloads), 30)
        for node in group.nodes.values():
            self.assertEqual(node.state, leader.state)

    def test_a_delayed_append_of_compacted_entries_is_harmless(self) -> None:
        """The Append's entries are already compacted, so it is answered with the commit index, without a consistency
        check.
        """
        group = Group(3)
        node = group.load(1, [1, 1, 1], term=5)
        group.deliver(append((3, 1), [], commit=3))
        group.settle(lambda message: False)
        node.compact(3)
        for late in (append((0, 0), [1, 1]), append((2, 1), [1]), append((1, 1), [1, 1, 5])):
            group.deliver(late)
            group.settle(lambda message: False)
        self.assertEqual((node.core.log.last_index, node.disk.last_index), (4, 4))
