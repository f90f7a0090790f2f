"""ReadIndex: section 6.4 of the dissertation, and section 8 of the paper."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, IDLE_HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration
from madkv.raft.core import ReleasedRead, Role
from madkv.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from tests.raft.group import Group, make_message, members, without
from tools.sim.cores.group import ELECTION, Node, member


class ReadIndexTest(SynchronousTestCase):
    """Reads in a group of three, with replica 1 as the leader."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)

    def released(self, node: Node) -> list[object]:
        return [read.request for read in node.reads]

    def answer(self, number: int, round: int, term: int = 1) -> None:
        self.group.deliver(make_message(HeartbeatReply, number, 1, term=term, round=round))

    def test_a_read_is_released_at_the_commit_index(self) -> None:
        """Section 6.4: the read index is the commit index on arrival. The read is served once that index is applied."""
        self.leader.core.propose(b"value")
        self.group.settle()
        self.group.read(1, "read")
        self.group.settle()
        self.assertEqual(self.leader.reads, [ReleasedRead("read", 2)])

    def test_a_read_needs_a_quorum(self) -> None:
        """Section 6.4: replies from a majority prove that there was no newer leader when the read arrived."""
        for size in range(1, 10):
            group = Group(size)
            leader = group.elect(1)
            group.read(1, "read")
            group.collect()
            (round,) = {message.round for message in group.sent(Heartbeat)} or {1}
            for number in range(2, size + 1):
                self.assertEqual(bool(leader.reads), number - 1 > size // 2, (size, number))
                group.deliver(make_message(HeartbeatReply, number, 1, term=1, round=round))
            self.assertEqual(self.released(leader), ["read"])

    def test_a_deposed_leader_releases_no_read(self) -> None:
        """Section 6.4: an isolated leader is unaware of newer writes, so its reads would be stale."""
        self.group.settle()
        self.group.tick(ELECTION_TICKS, only=[2, 3])
        self.group.network.clear()
        new = self.group.elect(2, without(1))
        new.core.propose(b"newer")
        self.group.settle(without(1))
        self.assertEqual(new.payloads, [b"newer"])
        self.group.read(1, "read")
        self.group.run(2 * ELECTION, without(1))
        self.assertEqual((self.leader.reads, self.leader.refused), ([], ["read"]))

    def test_no_read_before_an_entry_of_the_term_commits(self) -> None:
        """Section 6.4: a new leader has all committed entries, but does not know the commit index until its no-op
        commits.
        """
        group = Group(3)
        for number in (1, 2, 3):
            group.load(number, [1, 1])
        leader = group.elect(1, lambda message: not isinstance(message, AppendReply))
        group.read(1, "read")
        group.run(HEARTBEAT_TICKS, lambda message: not isinstance(message, AppendReply))
        self.assertEqual((leader.reads, leader.refused), ([], []))
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(leader.reads, [ReleasedRead("read", 3)])

    def test_a_read_never_joins_a_round_in_flight(self) -> None:
        """A reply that was sent before a read arrived must not count for it, so each round has its own id."""
        self.group.read(1, "first")
        self.group.collect()
        (first,) = {message.round for message in self.group.sent(Heartbeat)}
        self.group.read(1, "second")
        self.group.collect()
        self.answer(2, first)
        self.assertEqual(self.released(self.leader), ["first"])
        (second,) = {message.round for message in self.group.sent(Heartbeat)} - {first}
        self.answer(2, first)
        self.assertEqual(self.released(self.leader), ["first"])
        self.answer(2, second)
        self.assertEqual(self.released(self.leader), ["first", "second"])

    def test_reads_during_a_round_share_the_next_one(self) -> None:
        """Only one round runs at a time, and its replies do not count for reads that arrived after it started."""
        for request in ("first", "second", "third"):
            self.group.read(1, request)
            self.group.collect()
        (number,) = {message.round for message in self.group.sent(Heartbeat)}
        self.answer(3, number)
        self.answer(2, number)
        self.assertEqual(self.released(self.leader), ["first"])
        self.group.collect()
        self.answer(3, number + 1)
        self.assertEqual(self.released(self.leader), ["first", "second", "third"])

    def test_a_round_with_lost_messages_is_retried(self) -> None:
        self.group.read(1, "first")
        self.group.collect()
        self.group.network.clear()
        self.group.run(HEARTBEAT_TICKS)
        self.assertEqual(self.released(self.leader), ["first"])

    def test_concurrent_reads_share_a_round(self) -> None:
        """Section 6.4: one round can serve any number of reads."""
        for request in range(100):
            self.group.read(1, request)
        self.group.collect()
        self.assertEqual(len({message.round for message in self.group.sent(Heartbeat)}), 1)
        self.group.settle()
        self.assertEqual(self.released(self.leader), list(range(100)))

    def test_a_round_contacts_only_the_fastest_quorum(self) -> None:
        """In a group of five, the round goes to the first two peers that replied to the last heartbeat."""
        group = Group(5)
        leader = group.elect(1)
        for fast in ([4, 2], [5, 3], [2, 5]):
            group.tick(IDLE_HEARTBEAT_TICKS, only=[1])
            round = leader.core.leading.reads.round if leader.core.leading else 0
            group.network.clear()
            for number in [*fast, *{2, 3, 4, 5} - set(fast)]:
                group.deliver(make_message(HeartbeatReply, number, 1, term=1, round=round))
            group.network.clear()
            group.read(1, f"read {fast}")
            group.collect()
            self.assertEqual([message.to for message in group.sent(Heartbeat)], [member(number) for number in fast])
            group.settle()
            self.assertEqual(self.released(leader)[-1], f"read {fast}")

    def test_a_failed_peer_delays_reads_until_the_next_heartbeat(self) -> None:
        """The heartbeat goes to all peers, and later reads use the peer that answered it."""
        group, leader = self.group, self.leader
        group.tick(HEARTBEAT_TICKS, only=[1])
        group.settle()
        (asked,) = leader.core.leading.reads.quorum.members if leader.core.leading else ()
        gone = without(asked.replica)
        group.read(1, "first")
        group.settle(gone)
        self.assertEqual(self.released(leader), [])
        group.run(HEARTBEAT_TICKS, gone)
        self.assertEqual(self.released(leader), ["first"])
        group.read(1, "second")
        group.settle(gone)
        self.assertEqual(self.released(leader), ["first", "second"])

    def test_round_ids_are_not_reused(self) -> None:
        """Replies to an earlier round or an earlier leadership must not count for a new round."""
        self.group.read(1, "old")
        self.group.settle()
        old = self.leader.core.leading.reads.round
        self.group.tick(ELECTION, only=[1])
        self.assertIs(self.leader.core.role, Role.FOLLOWER)
        self.group.network.clear()
        leader = self.group.elect(1)
        self.group.read(1, "new")
        self.group.collect()
        for number in (2, 3):
            self.answer(number, old + 10, term=1)
            self.answer(number, old, term=leader.core.term)
        self.assertEqual(self.released(leader), ["old"])
        self.group.settle()
        self.assertEqual(self.released(leader), ["old", "new"])

    def test_reads_are_refused_when_the_leader_steps_down(self) -> None:
        """Pending reads fail when the term changes, because their rounds prove nothing in another term."""
        self.group.read(1, "in flight")
        self.group.collect()
        round = self.leader.core.leading.reads.round
        self.leader.core.read("waiting")
        self.group.deliver(make_message(HeartbeatReply, 3, 1, term=2, round=0))
        self.assertEqual((self.leader.reads, self.leader.refused), ([], ["waiting", "in flight"]))
        self.answer(2, round)
        self.group.network.clear()
        self.group.elect(1)
        self.assertEqual(self.leader.reads, [])

    def test_a_round_that_was_lost_is_sent_again(self) -> None:
        """The next heartbeats retransmit the lost round."""
        self.group.read(1, "read")
        self.group.settle(lambda message: not isinstance(message, (Heartbeat, HeartbeatReply)))
        self.assertEqual(self.leader.reads, [])
        self.group.run(HEARTBEAT_TICKS)
        self.assertEqual(self.released(self.leader), ["read"])

    def test_only_a_leader_reads(self) -> None:
        self.group[2].core.read("read")
        self.group.collect()
        self.assertEqual(self.group[2].refused, ["read"])

    def test_learners_do_not_confirm_reads(self) -> None:
        group = Group(5, learners=[4, 5])
        leader = group.elect(1)
        group.read(1, "read")
        group.settle(without(2, 3))
        self.assertEqual(leader.reads, [])

    def test_a_read_does_not_wait_for_a_disk(self) -> None:
        """The replies depend only on the term, which is already durable, and not on writes in progress."""
        self.leader.core.leading.broadcast_batch()
        self.leader.core.propose(b"value")
        self.group.collect()
        for message in self.group.sent(Append):
            self.group.deliver(message)
        self.group.network.clear()
        self.group.read(1, "read")
        self.group.collect()
        for message in self.group.sent(Heartbeat):
            self.group.deliver(message)
        for message in self.group.sent(HeartbeatReply):
            self.group.deliver(message)
        self.assertTrue(all(node.writing for node in self.group.nodes.values()))
        self.assertEqual(self.released(self.leader), ["read"])

    def test_a_sole_voter_needs_no_round(self) -> None:
        """Learners do not count, so no other replica can be elected. The no-op must still commit first."""
        group = Group(3, learners=[2, 3])
        group.load(1, [1, 1])
        core = group[1].core
        group.tick(2 * ELECTION_TICKS, only=[1])
        group.collect()
        while core.role is not Role.LEADER:
            group.write()
            group.collect()
        self.assertIsNone(core.leading.reads.local_read_index, "its no-op is not committed")
        group.settle(without(2, 3))
        self.assertEqual((core.commit_index, core.leading.reads.local_read_index), (3, 3))
        self.assertEqual(core.leading.propose_configuration(Configuration(members(1, 2), members(3))), 4)
        self.assertIsNone(core.leading.reads.local_read_index, "there is now a second voter")
        self.assertIsNone(self.leader.core.leading.reads.local_read_index)

    def test_a_round_completes_when_the_quorum_shrinks(self) -> None:
        """Once the silent peer is removed, the leader alone is a quorum, and no further reply will arrive."""
        group = Group(2)
        leader = group.elect(1)
        group.read(1, "read")
        group.collect()
        group.network.clear()
        self.assertEqual(leader.core.leading.propose_configuration(Configuration(members(1))), 2)
        group.settle(without(2))
        self.assertEqual((self.released(leader), leader.core.role), (["read"], Role.LEADER))
        self.assertEqual(leader.core.progress.get(member(2)), None)
