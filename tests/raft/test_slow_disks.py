"""Replicas whose disk commits take longer than a typical election."""

from collections.abc import Callable, Mapping
from random import Random

import attrs
import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX, STALLED_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import PreVoteReply, VoteReply
from tests.raft.group import Group, make_message, pre_vote, vote
from tools.sim.cores.group import Node, member

pytestmark = pytest.mark.slow

SLOW = 70
"""Commit latency in ticks: 4 s."""


class SlowGroup(Group):
    """A group whose disks take several ticks per job. Messages arrive instantly."""

    def __init__(self, size: int, ticks: Mapping[int, int], draw: Callable[[int], int] = lambda n: 0) -> None:
        super().__init__(size, draw=draw)
        self.commit_ticks = dict(ticks)
        """Disk latency by replica number; 0 for unlisted replicas."""
        self.silent: set[int] = set()
        """Replicas that neither send nor receive."""
        self._started: dict[int, tuple[object, int]] = {}
        self.time = 0

    def advance(self, ticks: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Run for up to `ticks` ticks, stopping once `until` is true. Return whether it became true."""
        for _ in range(ticks):
            self.time += 1
            for who in [*self.nodes]:
                self.tick(only=[who.replica])  # staggered, rather than all at once
                self._work()
            if until():
                return True
        return False

    def _work(self) -> None:
        self.collect()
        while self._write() or self.network:
            batch, self.network = self.network, []
            for message in batch:
                if not {message.sender.replica, message.to.replica} & self.silent:
                    self.deliver(message)

    def _write(self) -> bool:
        """Complete the disk jobs that are due. Return whether there were any."""
        has_moved = False
        for who, node in self.nodes.items():
            work = node.writing or node.installing
            if work is None:
                continue
            started = self._started.get(who.replica)
            if started is None or started[0] is not work:
                started = self._started[who.replica] = work, self.time
            if self.time - started[1] >= self.commit_ticks.get(who.replica, 0):
                node.write()
                has_moved = True
        self.collect()
        return has_moved

    @property
    def led(self) -> Node | None:
        """The leader with the highest term, if it can commit."""
        leaders = [node for node in self.leaders if node.core.log.term_of(node.core.commit_index) == node.core.term]
        return max(leaders, key=lambda node: node.core.term, default=None)


class SlowDisksTest(SynchronousTestCase):
    @pytest.mark.gate
    def test_a_leader_stays_if_all_disks_are_equally_slow(self) -> None:
        for seed in range(6):
            chance = Random(seed)
            group = SlowGroup(3, {}, chance.randrange)
            leader = group.elect(1)
            group.commit_ticks = {number: SLOW + chance.randrange(SLOW // 2) for number in (1, 2, 3)}
            for number in range(12):
                leader.core.propose(b"%d" % number)
                group.advance(2 * SLOW)
                self.assertEqual(len(leader.payloads), number + 1)
            self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))

    @pytest.mark.gate
    def test_a_group_elects_a_leader_as_fast_as_its_disks_allow(self) -> None:
        """The candidate persists its vote, the voters persist theirs, and then a majority persists the no-op."""
        for size in (1, 3, 5):
            for seed in range(6):
                chance = Random(seed)
                slow = {number: SLOW + chance.randrange(SLOW // 4) for number in range(1, size + 1)}
                group = SlowGroup(size, slow, chance.randrange)
                self.assertTrue(group.advance(8 * SLOW, lambda group=group: group.led is not None), (size, seed))
                leader = group.led
                assert leader is not None
                term = leader.core.term
                group.advance(4 * SLOW)
                self.assertEqual((group.leader, group.leader.core.term), (leader, term), "no election follows")

    @pytest.mark.gate
    def test_candidates_wait_for_voters_that_persist_term_and_vote_separately(self) -> None:
        """Replica 1 needs the votes of replicas 4 and 5. If replica 2 or 3 campaigned again meanwhile, the higher term
        would depose it.
        """
        for seed in range(6):
            slower = SLOW * 6 // 5
            group = SlowGroup(5, {1: SLOW, 2: SLOW, 3: SLOW, 4: slower, 5: slower}, Random(seed).randrange)
            for number in (1, 2, 3):
                group[number].core.campaign()
            group.silent = {4, 5}
            group.advance(SLOW - 1)
            group.silent = set()
            for number in (4, 5):
                group.deliver(make_message(PreVoteReply, 1, number, term=1, campaign_term=1, granted=False))
            self.assertTrue(group.advance(4 * SLOW, lambda group=group: group.led is not None), seed)
            group.advance(2 * SLOW)
            self.assertEqual([node.core.term for node in group.nodes.values()], [1] * 5)

    @pytest.mark.gate
    def test_a_leader_stays_if_a_slow_batch_commits_incrementally(self) -> None:
        """The batch spans two messages. The followers persist the first slightly before the leader persists the whole
        batch.
        """
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW + 5, 2: SLOW, 3: SLOW}
        leader.core.bounds = attrs.evolve(leader.core.bounds, append_entries=1)
        for payload in (b"one", b"two"):
            leader.core.propose(payload)
        leader.core.leading.broadcast_batch()
        group.advance(3 * SLOW)
        self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))
        self.assertEqual(leader.payloads, [b"one", b"two"])

    @pytest.mark.gate
    def test_failover_succeeds_with_slow_disks(self) -> None:
        for size in (3, 5):
            for seed in range(6):
                chance = Random(seed)
                group = SlowGroup(size, {}, chance.randrange)
                leader = group.elect(1)
                group.commit_ticks = {number: SLOW + chance.randrange(SLOW // 4) for number in range(1, size + 1)}
                leader.core.propose(b"value")
                group.advance(chance.randrange(2 * SLOW))
                group.silent = {1}
                is_led = group.advance(8 * SLOW, lambda group=group: group.led not in (None, group[1]))
                self.assertTrue(is_led, (size, seed))

    @pytest.mark.gate
    def test_late_votes_from_slow_disks_still_count(self) -> None:
        """The candidate's disk is fast, so it cannot estimate how long the voters need."""
        group = SlowGroup(3, {2: SLOW, 3: SLOW})
        group.advance(STALLED_TICKS, lambda: group[1].core.role is Role.CANDIDATE)
        self.assertTrue(group.advance(SLOW + 2, lambda: group[1].core.role is Role.LEADER))
        self.assertEqual(group[1].core.term, 1)

    @pytest.mark.gate
    def test_a_late_vote_does_not_revive_a_former_leader(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        group.tick(3 * ELECTION_TICKS, only=[1])
        self.assertIs(leader.core.role, Role.PRE_CANDIDATE)
        self.assertEqual(leader.core.term, 1)
        for number in (2, 3):
            group.deliver(make_message(VoteReply, number, 1, term=1, granted=True))
        self.assertIs(leader.core.role, Role.PRE_CANDIDATE)

    @pytest.mark.gate
    def test_a_replica_that_is_persisting_a_vote_rejects_pre_votes(self) -> None:
        """The reply would be sent together with the vote, and arrive just after that vote has elected a leader."""
        group = Group(5)
        group.deliver(vote(2, 1, 1))
        group.deliver(pre_vote(3, 1, 1))
        group.write()
        (answer,) = group.sent(PreVoteReply)
        self.assertFalse(answer.granted)
        group.deliver(pre_vote(3, 1, 1))
        self.assertTrue(group.sent(PreVoteReply)[-1].granted, "no leader is known")

    @pytest.mark.gate
    def test_the_only_slow_disk_loses_leadership(self) -> None:
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW}
        leader.core.propose(b"value")
        self.assertTrue(group.advance(STALLED_TICKS + 3, lambda: group.leader is not leader))
        successor, term = group.leader, group.leader.core.term
        for number in range(10):
            successor.core.propose(b"%d" % number)
            group.advance(SLOW // 2)
            self.assertEqual(len(successor.payloads), number + 2, "the others do not wait for it")
        self.assertEqual((group.leader, successor.core.term), (successor, term), "leadership does not come back")

    @pytest.mark.gate
    def test_a_hung_leader_yields_to_slow_followers(self) -> None:
        """The other disks are slow too, but they do complete their writes."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: 10**9, 2: SLOW, 3: SLOW}
        leader.core.propose(b"value")
        group.advance(2 * SLOW - 2)
        self.assertIs(leader.core.role, Role.LEADER)
        self.assertTrue(group.advance(5 * SLOW, lambda: group.led not in (None, leader)))
        self.assertEqual(group.leader.core.term, 2, "one election")

    @pytest.mark.gate
    def test_followers_blocked_on_their_disks_do_not_fail_check_quorum(self) -> None:
        """A process that commits on its reactor thread is unresponsive meanwhile."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW}
        leader.core.propose(b"value")
        group.silent = {2, 3}
        group.advance(SLOW + SLOW // 2)
        group.silent = set()
        group.advance(2 * ELECTION_TICKS)
        self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))
        self.assertEqual(leader.payloads, [b"value"])

    def test_a_leader_that_hears_a_quorum_rejects_pre_votes_after_a_slow_commit(self) -> None:
        """Otherwise a follower that returns would win an election with the vote of the healthy leader."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = dict.fromkeys((1, 2, 3), SLOW)
        leader.core.propose(b"value")
        group.advance(SLOW + 2)
        self.assertTrue(leader.core.peers_may_be_writing)
        group.commit_ticks = {}
        group[2].core.campaign()
        group.settle()
        self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))

    @pytest.mark.gate
    def test_an_isolated_leader_with_a_hung_disk_eventually_steps_down(self) -> None:
        """The leader's own disk hangs, so it cannot tell whether its peers are busy writing."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: 10**9}
        leader.core.propose(b"value")
        group.silent = {2, 3}
        group.advance(SLOW_TICKS_MAX)
        self.assertIs(leader.core.role, Role.LEADER)
        group.advance(2)
        self.assertIs(leader.core.role, Role.FOLLOWER)

    @pytest.mark.gate
    def test_a_transfer_waits_for_the_disk_of_the_successor(self) -> None:
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = dict.fromkeys((1, 2, 3), SLOW)
        leader.core.propose(b"value")
        group.advance(SLOW + 2)
        self.assertTrue(leader.core.transfer_leadership(member(2)))
        for _ in range(SLOW - 1):
            group.advance(1)
            self.assertIsNone(leader.core.propose(b"would be lost"))
        self.assertTrue(group.advance(3 * SLOW, lambda: group.led is group[2]))
        self.assertEqual(group[2].core.term, 2)
