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
from tests.raft.group import ELECTION, PATIENCE, Group, Node, entry, member, members, said, without


def chunk(last_index: int, last_term: int, term: int = 5, voters: Iterable[int] = (1, 2, 3)) -> SnapshotChunk:
    """Return a whole snapshot in one piece, from member 2 to member 1."""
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
    return said(Append, 2, 1, term=term, **fields)


class StreamTest(SynchronousTestCase):
    """A leader whose log begins after the entries that a follower needs."""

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
        """7: if the leader has compacted the next entry that a follower needs, it sends a snapshot."""
        self.leader.core.propose(b"after")
        self.group.run(4 * HEARTBEAT_TICKS)
        node = self.group[3]
        self.assertEqual((node.disk.snapshot_index, node.core.commit_index), (11, 12))
        self.assertEqual((node.payloads, node.state), ([b"after"], self.leader.state))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_a_new_server_gets_it_too(self) -> None:
        """7: a new server also needs a snapshot."""
        group = Group(4, absent=[4])
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.settle()
        leader.compact()
        leader.core.propose_configuration(Configuration(members(1, 2, 3), members(4)))
        group.run(4 * HEARTBEAT_TICKS)
        self.assertEqual((group[4].state, group[4].core.commit_index), (leader.state, 3))
        self.assertEqual(group[4].core.configuration, leader.core.configuration)

    def test_a_lost_piece_is_no_end(self) -> None:
        for lost in (SnapshotChunk, SnapshotReply, AppendReply):
            self.setUp()
            self.group.run(PATIENCE + 3, lambda message, lost=lost: not isinstance(message, lost))
            self.group.run(2 * PATIENCE)
            self.assertEqual(self.group[3].state, self.leader.state)
            self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_no_entries_meanwhile(self) -> None:
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotReply))
        self.assertIs(self.progress.flow, Flow.SNAPSHOT)
        self.leader.core.propose(b"more")
        self.group.collect()
        self.assertEqual(self.group.sent(Append, to=3), [])

    def test_who_is_gone_gets_none(self) -> None:
        """No snapshot is sent to a follower that does not answer, until it comes back."""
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

    def test_a_snapshot_that_was_given_up_is_begun_again(self) -> None:
        self.group.run(PATIENCE, lambda message: not isinstance(message, SnapshotChunk))
        self.leader.core.leading.snapshot_aborted(member(3))
        self.assertIs(self.progress.flow, Flow.PROBE)
        self.leader.core.leading.snapshot_aborted(member(3))
        self.leader.core.leading.snapshot_aborted(member(9))
        self.leader.core.leading.snapshot_started(member(9), 11)
        self.group.run(2 * PATIENCE)
        self.assertEqual(self.group[3].state, self.leader.state)

    def test_the_peer_may_catch_up_by_itself(self) -> None:
        """A late acknowledgement may show that the peer has enough entries. Then the snapshot is not needed."""
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotChunk))
        self.assertEqual((self.progress.flow, self.progress.snapshot_index), (Flow.SNAPSHOT, 11))
        self.group[3].disk.log += self.group[2].disk.log[1:]
        self.group.deliver(said(AppendReply, 3, 1, term=1, match_index=10))
        self.assertIs(self.progress.flow, Flow.SNAPSHOT)
        self.group.deliver(said(AppendReply, 3, 1, term=1, match_index=11))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_an_earlier_snapshot_that_arrived_will_do(self) -> None:
        """The leader stopped sending a snapshot, but the peer did install it. The log has all later entries."""
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotChunk))
        self.leader.core.leading.snapshot_aborted(member(3))
        for number in range(5):
            self.leader.core.propose(b"%d" % number)
        self.group.settle(without(3))
        self.progress.snapshot()
        self.leader.core.leading.snapshot_started(member(3), 16)
        self.group[3].disk.log += self.group[2].disk.log[:11]
        self.group.deliver(said(AppendReply, 3, 1, term=1, match_index=11))
        self.assertIs(self.progress.flow, Flow.REPLICATE)

    def test_a_crash_while_it_is_staged(self) -> None:
        self.group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, SnapshotReply))
        self.group.network.clear()
        self.group.restart(3)
        self.group.run(3 * PATIENCE)
        self.assertEqual(self.group[3].state, self.leader.state)

    def test_a_leader_may_be_elected_after_compaction(self) -> None:
        """The log is compared by the term of the snapshot's last entry, which itself was compacted."""
        for number in (1, 2):
            self.group[number].compact()
            self.group.restart(number)
        self.assertEqual(self.group[1].core.log.last_term, 1)
        self.group.elect(1)
        self.group.run(4 * PATIENCE)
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

    def test_it_takes_the_place_of_the_log(self) -> None:
        """7: a follower deletes its whole log unless it has the snapshot's last entry."""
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

    def test_entries_after_it_stay(self) -> None:
        """7: a follower with the snapshot's last entry keeps all later ones, which it may have acknowledged."""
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

    def test_entries_after_it_that_are_not_on_disk_stay_too(self) -> None:
        """These entries arrived while the disk was busy. They are acknowledged only after the next write.

        Otherwise, the follower could acknowledge entries after the snapshot that are not on its disk, and then lose
        them in a crash.
        """
        group, node = self.follower(4, 4)
        group.deliver(append((2, 4), [4]))  # being written
        group.deliver(append((3, 4), [4, 4, 4, 5]))
        self.install(group, node, chunk(5, 4))
        group.settle(lambda message: False)
        self.assertEqual((node.disk.snapshot_index, [each.index for each in node.disk.log]), (5, [6, 7]))
        self.assertEqual((node.core.log.stable_index, node.core.log.last_index), (7, 7))

    def test_entries_that_come_while_the_disk_switches_are_dropped(self) -> None:
        """At the begin of the switch, it is decided whether the log is kept. So later entries cannot be added to it."""
        group, node = self.follower(4, 4)
        group.deliver(chunk(5, 4))
        while not node.is_switching:
            group.write()
        group.deliver(append((2, 4), [4, 4, 4, 4, 5], commit=7))
        self.assertEqual((node.core.log.last_index, node.applied, node.writing), (2, [], None))
        group.write()
        group.deliver(append((5, 4), [4, 5], commit=7))
        group.settle(lambda message: False)
        self.assertEqual([each.index for each in node.disk.log], [6, 7])
        self.assertEqual([each.index for each in node.applied], [6, 7])

    def test_nothing_is_written_or_applied_while_the_disk_switches(self) -> None:
        group, node = self.follower(4, 4, 4, 4, 4, 4)
        group.deliver(append((6, 4), []))
        group.deliver(chunk(5, 4))
        while not node.is_switching:
            group.write()
        for term, commit in ((5, 6), (6, 0)):
            group.deliver(said(Heartbeat, 2, 1, term=term, commit_index=commit, round=0))
        self.assertEqual((node.core.commit_index, node.core.applied_index, node.writing), (6, 0, None))
        group.write()
        self.assertEqual([each.index for each in node.applied], [6])
        assert node.writing is not None
        group.settle(lambda message: False)
        self.assertEqual((node.disk.hard_state.term, node.core.commit_index), (6, 6))

    def test_what_it_has_already_is_not_installed(self) -> None:
        """It answers with the end of its log, and the leader continues from there."""
        group, node = self.follower(4, 4, 4, 4, 4, 4)
        group.deliver(append((6, 4), [], commit=6))
        group.settle(lambda message: False)
        group.deliver(chunk(5, 4))
        group.collect()
        self.assertEqual((node.staged, node.installing), (b"", None))
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [6])

    def test_what_was_overtaken_is_not_installed(self) -> None:
        """While the snapshot was received, the entries themselves arrived."""
        group, node = self.follower(4, 4)
        group.deliver(append((2, 4), [4]))
        group.deliver(chunk(5, 4))
        group.deliver(append((3, 4), [4, 4, 4], commit=6))
        self.assertTrue(node.writing)
        group.settle(lambda message: False)
        self.assertEqual((node.disk.snapshot_index, node.core.applied_index, node.disk.last_index), (0, 6, 6))

    def test_a_piece_is_a_sign_of_life(self) -> None:
        group, node = self.follower()
        for _ in range(5):
            group.tick(ELECTION_TICKS - 1, only=[1])
            group.deliver(chunk(5, 4))
        self.assertEqual((node.core.role, node.core.leader), (Role.FOLLOWER, member(2)))

    def test_a_piece_of_an_old_term_is_not_taken(self) -> None:
        group, node = self.follower(term=6)
        group.deliver(chunk(5, 4, term=5))
        self.assertEqual((node.staged, node.core.leader), (b"", None))
        self.assertEqual([message.term for message in group.network], [6])

    def test_a_request_for_more_in_an_old_term_is_not_sent(self) -> None:
        """The piece was from a leader of an older term."""
        group, node = self.follower(term=6)
        node.core.snapshot_staged(chunk(5, 5, term=5), 16)
        group.collect()
        self.assertEqual(group.network, [])

    def test_the_configuration_comes_with_it(self) -> None:
        """7: a snapshot has the configuration as of its last entry. It replaces those in the deleted log."""
        group, node = self.follower()
        group.deliver(append((0, 0), [4]))
        self.install(group, node, chunk(5, 4, voters=(1, 2, 3, 4)))
        self.assertEqual(node.core.configuration, Configuration(members(1, 2, 3, 4)))
        self.assertEqual(group.restart(1).core.configuration, Configuration(members(1, 2, 3, 4)))

    def test_a_candidate_that_it_removes_stops(self) -> None:
        """It began an election during the switch. The snapshot's configuration gives it no vote, so it cannot win."""
        group, node = self.follower()
        group.deliver(chunk(5, 4, voters=(2, 3, 4)))
        while not node.is_switching:
            group.write()
        group.tick(ELECTION, only=[1])
        self.assertIs(node.core.role, Role.PRE_CANDIDATE)
        group.write()
        self.assertIs(node.core.role, Role.FOLLOWER)
        for number in (2, 3):
            group.deliver(said(PreVoteReply, number, 1, term=5, campaign_term=6, granted=True))
        group.tick(2 * ELECTION, only=[1])
        self.assertEqual((node.core.role, node.core.term), (Role.FOLLOWER, 5))

    def test_it_survives_a_crash(self) -> None:
        group, node = self.follower(1, 1)
        self.install(group, node, chunk(5, 4))
        again = group.restart(1)
        self.assertEqual((again.core.commit_index, again.core.log.last_index, again.core.log.last_term), (5, 5, 4))

    def test_a_crash_before_the_switch_leaves_the_old_state(self) -> None:
        group, node = self.follower(1, 1)
        group.deliver(chunk(5, 4))
        while not node.is_switching:
            group.write()
        again = group.restart(1)
        self.assertEqual((again.core.commit_index, again.core.log.last_index, again.core.log.last_term), (0, 2, 1))


class CompactionTest(SynchronousTestCase):
    """The log is compacted while the core runs."""

    def test_a_core_goes_on_over_it(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        for number in range(30):
            leader.core.propose(b"%d" % number)
            group.run(HEARTBEAT_TICKS)
            group[number % 3 + 1].compact()
        self.assertEqual(len(leader.payloads), 30)
        for node in group.nodes.values():
            self.assertEqual(node.state, leader.state)

    def test_a_late_append_from_before_it(self) -> None:
        """Its entries were compacted here. It is answered with the commit index, without a comparison."""
        group = Group(3)
        node = group.load(1, [1, 1, 1], term=5)
        group.deliver(append((3, 1), [], commit=3))
        group.settle(lambda message: False)
        node.compact(3)
        for late in (append((0, 0), [1, 1]), append((2, 1), [1]), append((1, 1), [1, 1, 5])):
            group.deliver(late)
            group.settle(lambda message: False)
        self.assertEqual((node.core.log.last_index, node.disk.last_index), (4, 4))
