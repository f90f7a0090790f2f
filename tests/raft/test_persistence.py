"""State that must be durable before a message depends on it: Figure 2, section 5.5, and slow disks."""

from collections.abc import Iterable

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS
from madkv.raft.core import Role
from madkv.raft.log import OldCopy
from madkv.raft.messages import (
    Append,
    AppendRefusal,
    AppendReply,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    Vote,
    VoteReply,
)
from tests.raft.group import Group, entry, make_message, without
from tools.sim.cores.group import member


def append(
    term: int, previous: tuple[int, int], terms: Iterable[int] = (), sender: int = 2, commit: int = 0
) -> Message:
    entries = tuple(entry(index, each) for index, each in enumerate(terms, previous[0] + 1))
    fields = {"previous_index": previous[0], "previous_term": previous[1], "entries": entries, "commit_index": commit}
    return make_message(Append, sender, 1, term=term, **fields)


def vote(sender: int, term: int) -> Message:
    return make_message(Vote, sender, 1, term=term, last_index=9, last_term=9)


class RolledBackDiskTest(SynchronousTestCase):
    """A replica whose disk was rolled back to an older copy."""

    def heartbeat(self, commit: int, term: int = 1) -> Message:
        return make_message(Heartbeat, 2, 1, term=term, commit_index=commit, round=0)

    def test_a_heartbeat_reveals_lost_entries(self) -> None:
        """A heartbeat's commit index never exceeds what this replica has acknowledged, which reveals the loss."""
        group = Group(3)
        follower = group.load(1, [1, 1]).core
        group.deliver(append(1, (2, 1)))
        for known, lost in ((2, 0), (6, 6), (2, 6)):
            group.deliver(self.heartbeat(known))
            self.assertEqual((follower.lost_index, follower.commit_index), (lost, 2))

    def test_stale_entries_on_an_old_copy_are_not_committed(self) -> None:
        """The term 2 leader replaced entry 3, and replica 1 acknowledged that. Replica 1 then restarts from an earlier
        copy.
        """
        group = Group(3)
        follower = group.load(1, [1, 1, 1], term=2).core
        group.deliver(self.heartbeat(3, term=2))
        self.assertEqual(follower.commit_index, 0)
        (request,) = group.sent(AppendRefusal)
        self.assertEqual(request.previous_index, 4, "a rejection above the match index triggers a probe")
        group.deliver(append(2, (3, 2), commit=3))
        self.assertEqual((follower.lost_index, follower.commit_index), (3, 0))

    def test_an_intact_disk_is_verified_once(self) -> None:
        """After a restart in an idle group the leader has nothing to send, so the follower must request a probe."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"a")
        group.settle()
        for _ in range(2):  # including a second restart before anything new is applied
            follower = group.restart(2).core
            self.assertEqual(follower.commit_index, 0)
            group.run(2 * HEARTBEAT_TICKS)
            self.assertEqual((follower.commit_index, follower.lost_index), (2, 0))
            group.tick(HEARTBEAT_TICKS)
            group.collect()
            for heartbeat in group.sent(Heartbeat, to=2):
                group.deliver(heartbeat)
            self.assertEqual(group.sent(AppendRefusal), [])
            group.settle()

    def test_a_leader_on_an_old_copy_stops(self) -> None:
        """Replicas 1 and 2 committed up to index 4. Replica 1 restarts from a copy that ends at index 2, and wins term
        2 with replica 3's vote.
        """
        group = Group(3)
        group.load(1, [1, 1])
        leader = group.elect(1).core
        self.assertEqual((leader.term, leader.log.last_index), (2, 3))
        with self.assertRaisesRegex(OldCopy, "^replica 2 has entry 4, and the log of this leader ends at 3: "):
            group.deliver(make_message(AppendReply, 2, 1, term=2, match_index=4))

    def test_a_conflict_with_a_committed_entry_is_fatal(self) -> None:
        """As above, but the leader's log has outgrown that of replica 2, which has committed entries 3 and 4 from term
        1.
        """
        group = Group(3)
        follower = group.load(1, [1, 1, 1, 1]).core
        group.deliver(append(1, (4, 1), commit=4))
        self.assertEqual(follower.commit_index, 4)
        with self.assertRaisesRegex(OldCopy, "^entry 3 is committed here, and .* has another one: "):
            group.deliver(append(2, (2, 1), [2, 2, 2]))

    def test_so_is_a_failed_consistency_check_at_a_committed_entry(self) -> None:
        """The follower could otherwise only refuse the same Append for ever."""
        group = Group(3)
        group.load(1, [1, 1, 1])
        group.deliver(append(1, (3, 1), commit=3))
        with self.assertRaisesRegex(OldCopy, "^entry 3 is committed here, and .* has another one: "):
            group.deliver(append(2, (3, 2), [2]))

    def test_a_rolled_back_replica_neither_votes_nor_campaigns(self) -> None:
        """Replicas 1 and 2 committed entry 3. Replica 1 restarts from a copy without it while replica 2 is down.
        Replica 3 must not be elected.
        """
        group = Group(3)
        follower = group.load(1, [1, 1]).core
        group.deliver(self.heartbeat(3))
        follower.campaign()
        group.collect()
        self.assertEqual(group.sent(PreVote), [])
        ask = {"last_index": 2, "last_term": 1}
        group.deliver(make_message(PreVote, 3, 1, term=1, campaign_term=2, **ask))
        group.deliver(make_message(Vote, 3, 1, term=2, transfer=False, **ask))
        group.write()
        self.assertEqual([reply.granted for reply in group.sent(PreVoteReply) + group.sent(VoteReply)], [False, False])
        group.network.clear()
        group.deliver(append(3, (2, 1), [1, 3]))
        self.assertEqual(follower.lost_index, 0)
        group.write()
        group.deliver(make_message(Vote, 3, 1, term=4, last_index=4, last_term=3, transfer=True))
        group.write()
        self.assertEqual([reply.granted for reply in group.sent(VoteReply)], [True])


class VotesTest(SynchronousTestCase):
    """Persistence of the term and the vote."""

    def test_a_vote_is_persisted_before_it_is_sent(self) -> None:
        """Figure 2: the vote is persisted before the reply. Otherwise a replica could vote again after a crash."""
        group = Group(3)
        group.deliver(vote(2, 1))
        self.assertEqual(group.network, [])
        group.write()
        self.assertEqual(group[1].disk.hard_state, HardState(1, member(2)))
        self.assertTrue(group.sent(VoteReply)[0].granted)

    def test_a_vote_is_remembered(self) -> None:
        """Section 5.2: a replica has one vote per term, even across restarts."""
        group = Group(3)
        group.deliver(vote(2, 1))
        group.write()
        group.restart(1)
        group.network.clear()
        for sender, granted in ((3, False), (2, True)):
            group.deliver(vote(sender, 1))
            group.write()
            self.assertEqual([reply.granted for reply in group.sent(VoteReply)], [granted])
            group.network.clear()

    def test_a_vote_in_a_persisted_term_needs_its_own_write(self) -> None:
        """A vote needs a write even if the term is unchanged."""
        group = Group(3)
        group.load(1, [], term=4)
        group.deliver(vote(2, 4))
        self.assertEqual(group.network, [])
        group.write()
        self.assertEqual(len(group.sent(VoteReply)), 1)
        self.assertEqual(group[1].disk.hard_state, HardState(4, member(2)))

    def test_a_term_is_remembered(self) -> None:
        """Section 5.1: terms never decrease, even across restarts, so a stale leader is never followed again."""
        group = Group(3)
        group.deliver(make_message(Heartbeat, 2, 1, term=5, commit_index=0, round=0))
        group.write()
        self.assertEqual(group.restart(1).core.term, 5)
        group.network.clear()
        group.deliver(append(4, (0, 0), [4], sender=3))
        self.assertEqual((group[1].core.leader, group[1].core.log.last_index), (None, 0))

    def test_no_message_is_sent_in_an_unpersisted_term(self) -> None:
        """Otherwise, after a crash, the replica could send contradictory messages in the same term."""
        for message in (
            make_message(Heartbeat, 2, 1, term=5, commit_index=0, round=3),
            append(5, (0, 0), [5]),
            append(5, (7, 5)),
            make_message(PreVoteReply, 2, 1, term=5, campaign_term=5, granted=False),
        ):
            group = Group(3)
            group.deliver(message)
            group.deliver(make_message(PreVote, 3, 1, term=5, campaign_term=6, last_index=0, last_term=0))
            group.deliver(make_message(Heartbeat, 3, 1, term=1, commit_index=0, round=1))
            group[1].core.campaign()
            group.collect()
            self.assertEqual(group.network, [])
            group.write()
            self.assertTrue(group.network)

    def test_a_candidates_own_vote_counts_when_it_is_on_disk(self) -> None:
        """This holds even in a group of one, whose member could otherwise lead the same term twice with different
        logs.
        """
        for size in (1, 2, 3):
            group = Group(size)
            group[1].core.campaign()
            group.collect()
            for message in group.sent(PreVote):
                group[1].step(make_message(PreVoteReply, message.to.replica, 1, term=0, campaign_term=1, granted=True))
            group.collect()
            self.assertEqual((group[1].core.role, group.sent(Vote)), (Role.CANDIDATE, []))
            self.assertEqual(group.restart(1).core.hard_state, HardState())

    def test_a_vote_waits_for_its_own_write_and_not_for_an_earlier_one(self) -> None:
        """A write in progress does not cover a vote that is cast meanwhile, so the reply waits for the next one."""
        group = Group(3)
        group.deliver(append(1, (0, 0), [1]))
        group.deliver(make_message(Vote, 3, 1, term=2, last_index=9, last_term=9, transfer=True))
        group.write()
        self.assertEqual(group.sent(VoteReply), [])
        self.assertEqual(group[1].disk.hard_state, HardState(1))
        group.write()
        self.assertEqual(len(group.sent(VoteReply)), 1)
        self.assertEqual(group[1].disk.hard_state, HardState(2, member(3)))


class EntriesTest(SynchronousTestCase):
    """Persistence of log entries."""

    def test_a_follower_acknowledges_only_durable_entries(self) -> None:
        """Figure 2 and section 5.3: an acknowledged entry survives a follower's crash."""
        group = Group(3)
        group.deliver(append(1, (0, 0), [1, 1]))
        self.assertEqual(group.network, [])
        group.write()
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [2])
        self.assertEqual(group.restart(1).core.log.last_index, 2)

    def test_a_repeated_append_is_not_acknowledged_early(self) -> None:
        """When the duplicate arrives, the entries are in the log but not yet durable."""
        group = Group(3)
        for _ in range(2):
            group.deliver(append(1, (0, 0), [1, 1]))
        self.assertEqual(group.sent(AppendReply), [])
        group.write()
        self.assertEqual({reply.match_index for reply in group.sent(AppendReply)}, {2})

    def test_committed_entries_are_acknowledged_only_once_durable(self) -> None:
        """An Append of committed entries is answered with the commit index, but only once they are durable here."""
        group = Group(3)
        group.deliver(append(1, (0, 0), [1, 1], commit=2))
        group.deliver(append(1, (0, 0), [1]))
        self.assertEqual((group[1].core.commit_index, group.sent(AppendReply)), (2, []))

    def test_a_leader_counts_itself_after_its_own_write(self) -> None:
        """Dissertation 10.2.1. This holds even in a group of one."""
        for size in (1, 2, 3):
            group = Group(size)
            leader = group.elect(1, without(3))
            leader.core.propose(b"value")
            group.collect()
            for message in group.sent(Append, to=2):
                group.deliver(message)
            group[2].write() if size > 1 else None
            group.collect()
            for message in group.sent(AppendReply):
                group.deliver(message)
            self.assertEqual(leader.payloads, [], size)
            group.write()
            self.assertEqual(leader.payloads, [b"value"], size)

    def test_entries_that_arrive_during_a_write_share_the_next_one(self) -> None:
        """Entries that arrive while the disk is busy share the next write (group commit)."""
        group = Group(1)
        leader = group.elect(1)
        sizes = []
        for _ in range(3):
            leader.core.propose(b"")
            group.collect()
            assert leader.writing is not None
            sizes.append(len(leader.writing.entries))
        group.write()
        assert leader.writing is not None
        sizes.append(len(leader.writing.entries))
        self.assertEqual(sizes, [1, 1, 1, 2])

    def test_a_held_acknowledgement_does_not_carry_over_to_the_next_leader(self) -> None:
        """While the disk is busy, the leader of term 2 replaces entries 2 to 4. It must not hear that 4 is stored."""
        group = Group(3)
        group.deliver(append(1, (0, 0), [1]))
        group.deliver(append(1, (1, 1), [1, 1, 1]))
        group.deliver(append(2, (1, 1), [2], sender=3))
        group.write()
        group.write()
        self.assertEqual([(reply.term, reply.match_index) for reply in group.sent(AppendReply, to=3)], [(2, 2)])

    def test_a_completed_write_is_matched_by_index_and_term(self) -> None:
        """Entries 2 and 3 from term 1 are replaced while being written. That write must not count for the new
        entries.
        """
        group = Group(3)
        group.deliver(append(1, (0, 0), [1]))
        group.write()
        group.deliver(append(1, (1, 1), [1, 1]))
        group.deliver(append(2, (1, 1), [2, 2], sender=3))
        group.network.clear()
        node = group[1]
        node.write()
        self.assertEqual(node.core.log.stable_index, 1)
        group.collect()
        self.assertEqual([reply for reply in group.sent(AppendReply) if reply.term == 2], [])
        self.assertEqual([each.term for each in node.disk.log], [1, 1, 1])
        group.write()
        self.assertEqual([each.term for each in node.disk.log], [1, 2, 2])
        self.assertEqual(node.core.log.stable_index, 3)
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply) if reply.term == 2], [3])

    def test_a_completed_write_does_not_cover_restored_entries(self) -> None:
        """Entries from term 1 are replaced in term 2 while being written, and restored in term 3. They must be
        rewritten.

        Writes complete in order. The first write must not count for the restored entries, since the second removes
        them.
        """
        group = Group(3)
        group.deliver(append(1, (0, 0), [1, 1, 1]))
        group.deliver(append(2, (0, 0), [2], sender=3))
        group.deliver(append(3, (0, 0), [1, 1, 1]))
        node = group[1]
        node.write()
        self.assertEqual(node.core.log.stable_index, 0)
        group.settle(lambda message: False)
        self.assertEqual((node.core.log.stable_index, [each.term for each in node.disk.log]), (3, [1, 1, 1]))

    def test_a_crash_loses_unpersisted_entries(self) -> None:
        """Section 5.5: a crash loses unpersisted entries, on which no other replica depends."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"lost")
        group.collect()
        group.network.clear()
        self.assertEqual(group.restart(1).core.log.last_index, 1)
        group.elect(2)
        group.run(ELECTION_TICKS)
        for node in group.nodes.values():
            self.assertEqual(node.payloads, [])

    def test_hard_state_and_entries_share_one_write(self) -> None:
        """A step's hard state and entries share one write, so the disk never holds an entry without its term."""
        group = Group(3)
        group.deliver(append(4, (0, 0), [4]))
        persist = group[1].writing
        assert persist is not None
        self.assertEqual((persist.hard_state, len(persist.entries)), (HardState(4), 1))

    def test_committed_entries_survive_a_power_loss(self) -> None:
        """Section 5.5: all replicas crash simultaneously, in the middle of a write."""
        for size in (1, 3, 5):
            group = Group(size)
            leader = group.elect(1)
            leader.core.propose(b"kept")
            group.settle()
            leader.core.propose(b"unknown")
            group.collect()
            for number in range(1, size + 1):
                group.restart(number)
            group.network.clear()
            group.elect(1)
            group.run(ELECTION_TICKS)
            for node in group.nodes.values():
                self.assertEqual(node.payloads[0], b"kept")

    def test_non_binding_replies_do_not_wait_for_the_disk(self) -> None:
        """Heartbeat and PreVote replies in a persisted term are sent immediately, even while the disk is busy."""
        group = Group(3)
        group.deliver(append(1, (0, 0), [1]))
        group.write()
        group.deliver(append(1, (1, 1), [1]))
        group.network.clear()
        group.deliver(make_message(Heartbeat, 2, 1, term=1, commit_index=0, round=3))
        group.deliver(make_message(PreVote, 3, 1, term=1, campaign_term=2, last_index=9, last_term=9))
        self.assertTrue(group[1].writing)
        self.assertEqual((len(group.sent(HeartbeatReply)), len(group.sent(PreVoteReply))), (1, 1))
