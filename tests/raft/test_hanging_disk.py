"""Replicas whose disk hangs: a write neither completes nor fails."""

from collections.abc import Iterable

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, STALLED_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply, Message, PreVote, TimeoutNow
from tests.raft.group import Group, entry, make_message
from tools.sim.cores.group import ELECTION, Node


class HangingDiskTest(SynchronousTestCase):
    """Replica 1 is the leader of a group of three, and its disk hangs while writing the next entry."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)
        self.leader.core.propose(b"value")
        self.group.collect()
        self.assertIsNotNone(self.leader.writing)

    def advance(self, ticks: int, hanging: Iterable[int] = (1,), silent: Iterable[int] = ()) -> None:
        """Advance by this many ticks. Writes complete except on `hanging` disks, and `silent` members are isolated."""
        for _ in range(ticks):
            self.group.tick()
            for _ in range(10):
                for number in {1, 2, 3} - {*hanging}:
                    self.group[number].write()
                self.group.collect()
                batch, self.group.network = self.group.network, []
                for message in batch:
                    if not {message.sender.replica, message.to.replica} & {*silent}:
                        self.group.deliver(message)

    def current_leader(self) -> Node:
        return self.group.leader

    def test_another_replica_takes_over(self) -> None:
        """The leader stays for a while, since its disk may only be slow. The others commit what it has sent."""
        self.advance(STALLED_TICKS - 2)
        self.assertIs(self.current_leader(), self.leader)
        self.advance(4)
        self.assertIsNot(self.current_leader(), self.leader)
        self.assertEqual(self.current_leader().payloads, [b"value"])
        self.assertIs(self.leader.core.role, Role.FOLLOWER)

    def test_the_leader_steps_down_if_the_transfer_fails(self) -> None:
        self.advance(1)
        self.assertEqual(self.leader.payloads, [b"value"], "the others have it on their disks")
        for _ in range(STALLED_TICKS + ELECTION_TICKS + 2 - 1):  # one tick was spent on the followers' commit
            self.assertIs(self.leader.core.role, Role.LEADER)
            for number in (2, 3):
                self.group.deliver(make_message(HeartbeatReply, number, 1, term=1, round=0))
            self.group.tick(only=[1])
        self.assertIs(self.leader.core.role, Role.FOLLOWER)

    def test_a_stalled_replica_does_not_campaign(self) -> None:
        """A stalled replica could win a PreVote, which needs no disk, but not an election, for which it must persist
        its vote.
        """
        self.test_the_leader_steps_down_if_the_transfer_fails()
        self.group.network.clear()
        self.group.tick(3 * ELECTION, only=[1])
        self.group.deliver(make_message(TimeoutNow, 2, 1, term=1))
        self.assertEqual((self.leader.core.role, self.leader.core.term), (Role.FOLLOWER, 1))
        self.assertEqual(self.group.network, [])
        while self.leader.is_busy:
            self.leader.write()
            self.group.collect()
        self.group.tick(2 * ELECTION, only=[1])
        self.assertIs(self.leader.core.role, Role.PRE_CANDIDATE)

    def test_the_leader_stays_if_the_others_lack_a_quorum(self) -> None:
        """Replica 3 is down, and replica 2 would need the leader's vote, which the leader cannot persist. Stepping down
        would only block reads.
        """
        self.advance(4 * STALLED_TICKS, silent=[3])
        self.assertIs(self.leader.core.role, Role.LEADER)
        self.leader.write()
        self.advance(2, hanging=[], silent=[3])
        self.assertEqual(self.leader.payloads, [b"value"])

    def test_the_leader_stays_if_the_others_lose_their_quorum(self) -> None:
        """Both followers commit the entry, and then replica 3 fails. Replica 2 would now need the leader's vote."""
        self.advance(1)
        self.assertEqual(self.leader.payloads, [b"value"])
        self.advance(4 * STALLED_TICKS, silent=[3])
        self.assertIs(self.leader.core.role, Role.LEADER)

    def test_a_slow_disk_is_not_a_stalled_disk(self) -> None:
        """The disk completes a write now and then, but never catches up."""
        for number in range(8):
            self.advance(STALLED_TICKS - 2)
            self.leader.core.propose(b"%d" % number)
            self.leader.write()
        self.assertIs(self.current_leader(), self.leader)
        self.assertIs(self.leader.core.role, Role.LEADER)

    def test_any_completed_disk_job_counts_as_progress(self) -> None:
        """The driver may submit disk jobs that the core does not know about."""
        for _ in range(8):
            self.advance(STALLED_TICKS - 2)
            self.leader.core.stalled_ticks = 0
        self.assertIs(self.current_leader(), self.leader)

    def test_held_replies_do_not_accumulate(self) -> None:
        """The leader keeps retrying. Only the latest reply of each type is held."""
        group = Group(3)
        node = group[1]
        for number in range(50):
            group.deliver(make_message(Heartbeat, 2, 1, term=7, commit_index=0, round=number))
            fields = {"previous_index": 0, "previous_term": 0, "commit_index": 0}
            group.deliver(
                make_message(Append, 2, 1, term=7, entries=(entry(1, 7), entry(2, 7))[: number + 1], **fields)
            )
            fields = {"previous_index": 9, "previous_term": 7, "commit_index": 0}
            group.deliver(make_message(Append, 2, 1, term=7, entries=(), **fields))
            group.deliver(make_message(PreVote, 3, 1, term=7, campaign_term=8, last_index=0, last_term=0))
        self.assertIsNotNone(node.writing)
        self.assertLess(len(node.core.held) + len(node.core._awaiting_persist), 9)
        sent: list[Message] = []
        group.settle(sent.append)  # type: ignore[arg-type]
        self.assertEqual([message.round for message in sent if isinstance(message, HeartbeatReply)][-1], 49)
        self.assertEqual([message.match_index for message in sent if isinstance(message, AppendReply)], [2])
