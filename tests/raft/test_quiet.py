"""An idle group: fewer heartbeats, and ticks without deadlines."""

import random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, IDLE_HEARTBEAT_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import Heartbeat
from tests.raft.group import Group, without
from tools.sim.cores.group import ELECTION


class IdleTest(SynchronousTestCase):
    """A group of three, with replica 1 as the leader."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)

    def heartbeats(self, ticks: int, isolated: int = 0) -> int:
        """Advance by this many ticks, and return the number of heartbeats sent to replica 2."""
        count = 0
        for _ in range(ticks):
            self.group.tick()
            count += len(self.group.sent(Heartbeat, to=2))
            self.group.settle(without(isolated))
        return count

    def test_heartbeats_slow_down_once_all_know_the_commit_index(self) -> None:
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS), 3)
        self.leader.core.propose(b"value")
        self.group.settle()
        self.assertEqual(self.heartbeats(HEARTBEAT_TICKS), 1, "the followers do not know yet that it is committed")
        self.assertEqual([self.group[number].payloads for number in (1, 2, 3)], [[b"value"]] * 3)
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS), 3)

    def test_a_failed_follower_does_not_prevent_idling(self) -> None:
        self.leader.core.propose(b"value")
        self.group.run(ELECTION, without(3))
        self.assertEqual(self.heartbeats(3 * IDLE_HEARTBEAT_TICKS, isolated=3), 3)
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.assertEqual(self.group[3].payloads, [b"value"], "it catches up once it responds again")

    def test_a_pending_read_restores_the_normal_heartbeat_interval(self) -> None:
        """A read contacts only the fastest peer. If that peer is down, the next heartbeat goes to all."""
        self.group.run(IDLE_HEARTBEAT_TICKS)
        for begun in range(IDLE_HEARTBEAT_TICKS):
            self.group.run(begun)
            (asked,) = self.leader.core.leading.reads.quorum.members
            self.group.read(1, begun)
            self.group.settle(without(asked.replica))
            self.group.run(HEARTBEAT_TICKS, without(asked.replica))
            self.assertEqual(self.leader.reads[-1].request, begun)
            self.group.run(ELECTION)

    def test_an_idle_leaders_failure_is_detected_within_the_election_timeout(self) -> None:
        self.group.run(IDLE_HEARTBEAT_TICKS)
        self.group.run(ELECTION_TICKS + 1, without(1))
        self.assertNotEqual([self.group[number].core.role for number in (2, 3)], [Role.FOLLOWER] * 2)

    @pytest.mark.gate
    def test_nothing_happens_before_the_next_deadline(self) -> None:
        """The driver coalesces the ticks before a deadline, so anything due in them would be late."""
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
