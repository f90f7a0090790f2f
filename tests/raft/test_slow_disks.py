"""Replicas whose disks need longer for a commit than an election usually takes."""

from collections.abc import Callable, Mapping
from random import Random

import attrs
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX, STALLED_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import PreVoteReply, VoteReply
from tests.raft.group import Group, Node, member, said
from tests.raft.test_elections import pre_vote, vote

SLOW = 70
"""Ticks of a commit: 4 s."""


class SlowGroup(Group):
    """A group whose disks take some ticks for each piece of work. Messages arrive at once."""

    def __init__(self, size: int, ticks: Mapping[int, int], draw: Callable[[int], int] = lambda n: 0) -> None:
        super().__init__(size, draw=draw)
        self.commit_ticks = dict(ticks)
        """How long each disk takes, by the number of its replica; 0 for the others."""
        self.silent: set[int] = set()
        """Replicas that neither send nor receive."""
        self._begun: dict[int, tuple[object, int]] = {}
        self.time = 0

    def go_on(self, ticks: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance the time until something is so. Return whether it is."""
        for _ in range(ticks):
            self.time += 1
            for who in [*self.nodes]:
                self.tick(only=[who.replica])  # not at the same moment as the others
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
        """Finish what is due on the disks. Return whether there was anything."""
        has_moved = False
        for who, node in self.nodes.items():
            work = node.writing or node.installing
            if work is None:
                continue
            begun = self._begun.get(who.replica)
            if begun is None or begun[0] is not work:
                begun = self._begun[who.replica] = work, self.time
            if self.time - begun[1] >= self.commit_ticks.get(who.replica, 0):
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
    def test_a_leader_stays_if_all_disks_are_equally_slow(self) -> None:
        for seed in range(6):
            chance = Random(seed)
            group = SlowGroup(3, {}, chance.randrange)
            leader = group.elect(1)
            group.commit_ticks = {number: SLOW + chance.randrange(SLOW // 2) for number in (1, 2, 3)}
            for number in range(12):
                leader.core.propose(b"%d" % number)
                group.go_on(2 * SLOW)
                self.assertEqual(len(leader.payloads), number + 1)
            self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))

    def test_a_group_elects_a_leader_as_fast_as_its_disks_allow(self) -> None:
        """The candidate saves its vote, the voters save theirs, and then a majority saves the first entry."""
        for size in (1, 3, 5):
            for seed in range(6):
                chance = Random(seed)
                slow = {number: SLOW + chance.randrange(SLOW // 4) for number in range(1, size + 1)}
                group = SlowGroup(size, slow, chance.randrange)
                self.assertTrue(group.go_on(8 * SLOW, lambda group=group: group.led is not None), (size, seed))
                leader = group.led
                assert leader is not None
                term = leader.core.term
                group.go_on(4 * SLOW)
                self.assertEqual((group.leader, group.leader.core.term), (leader, term), "no election follows")

    def test_voters_that_save_the_term_before_their_votes(self) -> None:
        """1 needs the votes of 4 and 5. If 2 or 3 campaigned again meanwhile, their term would end its leadership."""
        for seed in range(6):
            slower = SLOW * 6 // 5
            group = SlowGroup(5, {1: SLOW, 2: SLOW, 3: SLOW, 4: slower, 5: slower}, Random(seed).randrange)
            for number in (1, 2, 3):
                group[number].core.campaign()
            group.silent = {4, 5}
            group.go_on(SLOW - 1)
            group.silent = set()
            for number in (4, 5):
                group.deliver(said(PreVoteReply, 1, number, term=1, campaign_term=1, granted=False))
            self.assertTrue(group.go_on(4 * SLOW, lambda group=group: group.led is not None), seed)
            group.go_on(2 * SLOW)
            self.assertEqual([node.core.term for node in group.nodes.values()], [1] * 5)

    def test_a_leader_stays_if_a_slow_batch_is_committed_in_pieces(self) -> None:
        """The followers save the first of its two messages a little sooner than the leader saves all of it."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW + 5, 2: SLOW, 3: SLOW}
        leader.core.bounds = attrs.evolve(leader.core.bounds, append_entries=1)
        for payload in (b"one", b"two"):
            leader.core.propose(payload)
        leader.core.leading.broadcast_batch()
        group.go_on(3 * SLOW)
        self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))
        self.assertEqual(leader.payloads, [b"one", b"two"])

    def test_after_the_leader_has_failed(self) -> None:
        for size in (3, 5):
            for seed in range(6):
                chance = Random(seed)
                group = SlowGroup(size, {}, chance.randrange)
                leader = group.elect(1)
                group.commit_ticks = {number: SLOW + chance.randrange(SLOW // 4) for number in range(1, size + 1)}
                leader.core.propose(b"value")
                group.go_on(chance.randrange(2 * SLOW))
                group.silent = {1}
                is_led = group.go_on(8 * SLOW, lambda group=group: group.led not in (None, group[1]))
                self.assertTrue(is_led, (size, seed))

    def test_voters_whose_disks_are_slow(self) -> None:
        """The candidate's disk is quick, so it does not know how long the others need."""
        group = SlowGroup(3, {2: SLOW, 3: SLOW})
        group.go_on(STALLED_TICKS, lambda: group[1].core.role is Role.CANDIDATE)
        self.assertTrue(group.go_on(SLOW + 2, lambda: group[1].core.role is Role.LEADER))
        self.assertEqual(group[1].core.term, 1)

    def test_a_late_vote_does_not_count_after_the_leadership_that_it_was_for(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        group.tick(3 * ELECTION_TICKS, only=[1])
        self.assertIs(leader.core.role, Role.PRE_CANDIDATE)
        self.assertEqual(leader.core.term, 1)
        for number in (2, 3):
            group.deliver(said(VoteReply, number, 1, term=1, granted=True))
        self.assertIs(leader.core.role, Role.PRE_CANDIDATE)

    def test_who_saves_a_vote_grants_no_other_election(self) -> None:
        """The answer would leave together with the vote, and arrive when that has made a leader."""
        group = Group(5)
        group.deliver(vote(2, 1, 1))
        group.deliver(pre_vote(3, 1, 1))
        group.write()
        (answer,) = group.sent(PreVoteReply)
        self.assertFalse(answer.granted)
        group.deliver(pre_vote(3, 1, 1))
        self.assertTrue(group.sent(PreVoteReply)[-1].granted, "nothing is known of a leader")

    def test_one_slow_disk_of_three_does_not_lead(self) -> None:
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW}
        leader.core.propose(b"value")
        self.assertTrue(group.go_on(STALLED_TICKS + 3, lambda: group.leader is not leader))
        heir, term = group.leader, group.leader.core.term
        for number in range(10):
            heir.core.propose(b"%d" % number)
            group.go_on(SLOW // 2)
            self.assertEqual(len(heir.payloads), number + 2, "the others do not wait for it")
        self.assertEqual((group.leader, heir.core.term), (heir, term), "leadership does not come back")

    def test_one_that_hangs_among_slow_ones_gives_way(self) -> None:
        """The others need long, too, but they complete what they do."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: 10**9, 2: SLOW, 3: SLOW}
        leader.core.propose(b"value")
        group.go_on(2 * SLOW - 2)
        self.assertIs(leader.core.role, Role.LEADER)
        self.assertTrue(group.go_on(5 * SLOW, lambda: group.led not in (None, leader)))
        self.assertEqual(group.leader.core.term, 2, "one election")

    def test_followers_that_stop_while_they_write(self) -> None:
        """A process that commits on its main thread answers nothing meanwhile."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: SLOW}
        leader.core.propose(b"value")
        group.silent = {2, 3}
        group.go_on(SLOW + SLOW // 2)
        group.silent = set()
        group.go_on(2 * ELECTION_TICKS)
        self.assertEqual((leader.core.role, leader.core.term), (Role.LEADER, 1))
        self.assertEqual(leader.payloads, [b"value"])

    def test_a_leader_without_peers_does_not_wait_for_ever(self) -> None:
        """Its disk hangs, too, so it cannot know whether they write."""
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = {1: 10**9}
        leader.core.propose(b"value")
        group.silent = {2, 3}
        group.go_on(SLOW_TICKS_MAX)
        self.assertIs(leader.core.role, Role.LEADER)
        group.go_on(2)
        self.assertIs(leader.core.role, Role.FOLLOWER)

    def test_a_transfer_waits_for_the_disk_of_the_successor(self) -> None:
        group = SlowGroup(3, {})
        leader = group.elect(1)
        group.commit_ticks = dict.fromkeys((1, 2, 3), SLOW)
        leader.core.propose(b"value")
        group.go_on(SLOW + 2)
        self.assertTrue(leader.core.transfer_leadership(member(2)))
        for _ in range(SLOW - 1):
            group.go_on(1)
            self.assertIsNone(leader.core.propose(b"would be lost"))
        self.assertTrue(group.go_on(3 * SLOW, lambda: group.led is group[2]))
        self.assertEqual(group[2].core.term, 2)
