"""What a group does while nobody uses it: fewer heartbeats, and ticks in which nothing is due."""

import random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, IDLE_HEARTBEAT_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import Heartbeat
from tests.raft.group import ELECTION, Group, without


class QuietTest(SynchronousTestCase):
    """A group of three, which replica 1 leads."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)

    def heartbeats(self, ticks: int, cut_off: int = 0) -> int:
        """Let time pass. Return how many heartbeats replica 2 got."""
        count = 0
        for _ in range(ticks):
            self.group.tick()
            count += len(self.group.sent(Heartbeat, to=2))
            self.group.settle(without(cut_off))
        return count

    def test_heartbeats_are_fewer_when_all_know_that_all_is_committed(self) -> None:
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS), 3)
        self.leader.core.propose(b"value")
        self.group.settle()
        self.assertEqual(self.heartbeats(HEARTBEAT_TICKS), 1, "the followers do not know yet that it is committed")
        self.assertEqual([self.group[number].payloads for number in (1, 2, 3)], [[b"value"]] * 3)
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS), 3)

    def test_a_follower_that_is_gone_does_not_change_that(self) -> None:
        self.leader.core.propose(b"value")
        self.group.run(ELECTION, without(3))
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS, cut_off=3), 3)
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.assertEqual(self.group[3].payloads, [b"value"], "it gets what it lacks when it answers again")

    def test_nothing_that_waits_has_to_wait_for_longer(self) -> None:
        """A read asks only the quickest peer. If that one is gone, the next heartbeat asks all."""
        self.group.run(IDLE_HEARTBEAT_TICKS)
        for begun in range(IDLE_HEARTBEAT_TICKS):
            self.group.run(begun)
            (asked,) = self.leader.core.leading.reads.quorum.members
            self.group.read(1, begun)
            self.group.settle(without(asked.replica))
            self.group.run(HEARTBEAT_TICKS, without(asked.replica))
            self.assertEqual(self.leader.reads[-1].request, begun)
            self.group.run(ELECTION)

    def test_a_leader_is_missed_as_soon_as_before(self) -> None:
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.group.run(ELECTION_TICKS + 1, without(1))
        self.assertNotEqual([self.group[number].core.role for number in (2, 3)], [Role.FOLLOWER] * 2)

    def test_nothing_happens_before_the_tick_that_is_due(self) -> None:
        """A driver lets the ticks before it pass together, and would be late for anything that happens there."""
        chance = random.Random(1)
        for size in (1, 2, 3, 5):
            group = Group(size, chance.randrange)
            group.elect(1)
            longest = 0
            for _ in range(300):
                if chance.random() < 0.2:
                    group.leader.core.propose(b"value")
                if chance.random() < 0.2:
                    group.read(group.leader.core.member.replica, object())
                group.settle()
                for node in group.nodes.values():
                    ticks = node.core.ticks_to_next
                    role, longest = node.core.role, max(longest, ticks or 0)
                    for _ in range(100 if ticks is None else min(ticks - 1, chance.randrange(ticks))):
                        node.tick()
                        self.assertEqual((node.drain(), node.core.role), ([], role))
                group.run(1)
            self.assertEqual(longest > 1, size > 1)
