"""Commitment, and how followers learn of it: sections 5.3, 5.4.2 and 8 of the paper."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, Bounds
from madkv.raft.messages import Append, AppendReply, EntryKind, Heartbeat, Message
from tests.raft import group as group_module
from tests.raft.group import Group, entry, make_message, without
from tools.sim.cores.group import Node, member


def acknowledge(group: Group, sender: int, to: int, index: int) -> None:
    """Deliver an acknowledgement from a peer. Write the acknowledged entries to its disk first."""
    leader = group[to]
    if group[sender].disk.last_index < index:
        copy_log(group, sender, to, index)
    group.deliver(make_message(AppendReply, sender, to, term=leader.core.term, match_index=index))


def copy_log(group: Group, sender: int, to: int, index: int) -> None:
    """Copy the leader's log up to `index` to a peer's disk."""
    leader = group[to]
    entries = [*leader.disk.log, *leader.core.log.entries(1, leader.core.log.last_index, 10**9)]
    group[sender].disk.log = [next(each for each in entries if each.index == at) for at in range(1, index + 1)]


class CommitTest(SynchronousTestCase):
    """The last rule for leaders in Figure 2."""

    def leader(self, size: int, *log: int) -> tuple[Group, Node]:
        """Return a new leader whose log has these terms before its no-op, with every peer's match index at 0."""
        group = Group(size)
        for number in range(1, size + 1):
            group.load(number, log if number == 1 else [])
        group.elect(1, lambda message: not isinstance(message, Append))
        return group, group[1]

    def test_a_majority_commits(self) -> None:
        """Section 5.3: an entry is committed when a majority has it. The leader need not be part of this majority."""
        for size in range(1, 10):
            group, leader = self.leader(size)
            for number in range(2, size + 1):
                needed = size // 2 + 1
                self.assertEqual(leader.core.commit_index, int(number - 1 >= needed), (size, number))
                acknowledge(group, number, 1, 1)
            self.assertEqual(leader.core.commit_index, 1)

    def test_committing_an_entry_commits_all_before_it(self) -> None:
        """Section 5.3: this includes entries from earlier leaders. Each entry is applied once, in order."""
        group, leader = self.leader(3, 1, 1, 2)
        acknowledge(group, 2, 1, 4)
        self.assertEqual([each.index for each in leader.applied], [1, 2, 3, 4])

    def test_an_old_terms_entry_is_not_committed_by_counting(self) -> None:
        """Section 5.4.2: being replicated on a majority does not commit an entry of an older term."""
        group, leader = self.leader(3, 1, 1, 2)
        for number in (2, 3):
            acknowledge(group, number, 1, 3)
        self.assertEqual(leader.core.commit_index, 0)
        acknowledge(group, 2, 1, 4)
        self.assertEqual(leader.core.commit_index, 4)

    def test_figure_8(self) -> None:
        """Figure 8: an entry from term 2 is on a majority, but is overwritten in term 3, so it was never committed."""
        group = Group(5)
        for number, log in ((1, [1, 2]), (2, [1, 2]), (3, [1]), (4, [1]), (5, [1, 3])):
            group.load(number, log, term=3)

        def is_old(message: Message) -> bool:
            return not isinstance(message, Append) or all(each.term < 4 for each in message.entries)

        # (c) S1 is the leader in term 4. Its term 2 entry is on S2 and now also reaches S3, but no term 4 entry does.
        group.elect(1, lambda message: without(4, 5)(message) and is_old(message))
        for number in (2, 3):
            acknowledge(group, number, 1, 2)
        self.assertEqual((group[1].core.term, group[1].core.commit_index), (4, 0))
        # (d) S1 crashes. S5 wins with the votes of S2, S3 and S4, and overwrites the entry.
        group.network.clear()
        group.load(3, [1, 2], term=4, voted_for=member(1))
        group.load(5, [1, 3], term=4)
        group.elect(5, without(1))
        for number in (2, 3, 4):
            self.assertEqual(group[number].core.log.term_of(2), 3)

    def test_a_no_op_opens_the_term(self) -> None:
        """Section 8: a leader commits a no-op at the start of its term, to learn the commit index."""
        group = Group(3)
        for number in (1, 2, 3):
            group.load(number, [1, 1])
        leader = group.elect(1)
        self.assertEqual([each.kind for each in leader.applied], [EntryKind.OPERATION] * 2 + [EntryKind.NOOP])

    def test_commit_index_never_decreases(self) -> None:
        """Reordered or duplicate replies must not decrease the commit index."""
        group, leader = self.leader(3)
        for _ in range(4):
            leader.core.propose(b"")
        group.collect()
        group.write()
        acknowledge(group, 2, 1, 1)
        group.collect()
        group.write()
        group.network.clear()
        for index in (3, 1, 2, 5, 4):
            acknowledge(group, 2, 1, index)
        self.assertEqual((leader.core.commit_index, leader.core.progress[member(2)].match_index), (5, 5))

    def test_a_majority_of_followers_commits_before_the_leaders_own_write(self) -> None:
        """Dissertation 10.2.1: followers alone can commit an entry before it is on the leader's own disk."""
        group, leader = self.leader(3)
        acknowledge(group, 2, 1, 1)
        acknowledge(group, 3, 1, 1)
        group.write()
        leader.core.propose(b"value")
        group.collect()
        self.assertTrue(leader.writing)
        acknowledge(group, 2, 1, 2)
        self.assertEqual(leader.core.commit_index, 1)
        acknowledge(group, 3, 1, 2)
        self.assertEqual(leader.core.commit_index, 2)
        self.assertEqual(leader.payloads, [b"value"])

    def test_an_acknowledgement_of_an_old_term_does_not_count(self) -> None:
        """Another leader may have overwritten the acknowledged entries since then."""
        group, leader = self.leader(3, 1, 1)
        group.collect()
        for number in (2, 3):
            group.deliver(make_message(AppendReply, number, 1, term=1, match_index=3))
        self.assertEqual((leader.core.commit_index, leader.core.progress[member(2)].match_index), (0, 0))

    def test_learners_do_not_count_towards_commitment(self) -> None:
        group = Group(5, learners=[4, 5])
        leader = group.elect(1, lambda message: not isinstance(message, Append))
        for number in (4, 5):
            acknowledge(group, number, 1, 1)
        self.assertEqual(leader.core.commit_index, 0)

    def test_a_slow_follower_does_not_delay_commits(self) -> None:
        """Section 5.3: a slow minority does not affect the group's latency."""
        group = Group(5)
        leader = group.elect(1)
        for number in range(20):
            leader.core.propose(b"%d" % number)
            group.settle(without(4, 5))
            self.assertEqual(len(leader.payloads), number + 1)

    def test_committed_entries_per_ready_are_bounded(self) -> None:
        self.patch(group_module, "BOUNDS", Bounds(apply_bytes=200))
        group, leader = self.leader(1)
        for _ in range(10):
            leader.core.propose(bytes(60))
        group.collect()
        persist = leader.writing
        assert persist is not None
        leader.disk.write(persist)
        leader.core.persisted(persist)
        leader.writing = None
        self.assertEqual(leader.core.commit_index, 11)
        self.assertEqual([each.index for each in leader.core.ready().committed], [2, 3])
        self.assertEqual([each.index for each in leader.core.ready().committed], [4, 5])


class FollowersCommitTest(SynchronousTestCase):
    """How followers learn the commit index (Figure 2, AppendEntries, receiver rule 5)."""

    def follower(self, *log: int) -> tuple[Group, Node]:
        group = Group(3)
        return group, group.load(1, log)

    def append(self, previous: tuple[int, int], count: int, commit: int, term: int = 3) -> Message:
        entries = tuple(entry(previous[0] + 1 + at, term) for at in range(count))
        index, previous_term = previous
        fields = {"previous_index": index, "previous_term": previous_term, "entries": entries, "commit_index": commit}
        return make_message(Append, 2, 1, term=term, **fields)

    def test_a_follower_adopts_the_leaders_commit_index(self) -> None:
        """Section 5.3: when a follower learns that an entry is committed, it applies all entries up to it, in order."""
        for commit in range(4):
            group, node = self.follower()
            group.deliver(self.append((0, 0), 3, commit))
            self.assertEqual([each.index for each in node.applied], list(range(1, commit + 1)))

    def test_commit_index_stops_at_the_last_verified_entry(self) -> None:
        """Figure 2: a follower commits at most up to the message's last entry. Later ones may be stale."""
        group, node = self.follower(1, 1, 2, 2, 2)
        group.deliver(self.append((2, 1), 0, 5))
        self.assertEqual(node.core.commit_index, 2)
        group.deliver(self.append((2, 1), 1, 5))
        self.assertEqual((node.core.commit_index, node.core.log.last_index), (3, 3))

    def test_a_refused_append_commits_nothing(self) -> None:
        group, node = self.follower(1, 1)
        group.deliver(self.append((2, 2), 1, 2))
        self.assertEqual(node.core.commit_index, 0)

    def test_commit_index_never_decreases(self) -> None:
        group, node = self.follower()
        group.deliver(self.append((0, 0), 3, 3))
        group.deliver(self.append((0, 0), 3, 1))
        group.deliver(make_message(Heartbeat, 2, 1, term=3, commit_index=1, round=0))
        self.assertEqual(node.core.commit_index, 3)

    def test_an_idle_group_learns_by_heartbeats(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"last")
        group.settle()
        group.run(HEARTBEAT_TICKS)
        for node in group.nodes.values():
            self.assertEqual(node.payloads, [b"last"])

    def test_heartbeat_commit_index_is_capped_at_the_match_index(self) -> None:
        """A heartbeat has no consistency check, so its commit index must not exceed the follower's match index.

        Replica 3 holds an old leader's entry 2, while the group has committed a different one. An older version of
        MadKV would trust the heartbeat and apply the wrong entry.
        """
        group = Group(3)
        for number, log in ((1, [1, 2]), (2, [1, 2]), (3, [1, 1])):
            group.load(number, log)
        leader = group.elect(1, lambda message: without(3)(message) or not isinstance(message, Append))
        self.assertEqual(leader.core.commit_index, 3)
        group.run(2 * HEARTBEAT_TICKS, lambda message: not isinstance(message, Append))
        self.assertEqual(group[3].core.commit_index, 0)
        group.tick(HEARTBEAT_TICKS)
        self.assertEqual({heartbeat.commit_index for heartbeat in group.sent(Heartbeat, to=3)}, {0})
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(group[3].applied, leader.applied)

    def test_a_minority_commits_nothing(self) -> None:
        """Section 5.4: a leader that reaches only a minority commits nothing, and its new entries are overwritten."""
        group = Group(5)
        old = group.elect(1)
        old.core.propose(b"lost")
        group.settle(without(3, 4, 5))
        self.assertEqual(old.payloads, [])
        group.network.clear()
        new = group.elect(3, without(1, 2))
        new.core.propose(b"kept")
        group.settle(without(1, 2))
        group.run(ELECTION_TICKS)
        for node in group.nodes.values():
            self.assertEqual(node.payloads, [b"kept"])
