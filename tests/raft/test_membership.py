"""Membership changes: chapter 4 of the dissertation. In MadKV, a member is a replica on a specific disk."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration, Member, quorum_value
from madkv.raft.core import Role
from madkv.raft.messages import (
    Append,
    AppendReply,
    HardState,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from tests.raft.group import Group, make_message, members, without
from tools.sim.cores.group import ELECTION, Node, member


def voters(*numbers: int) -> Configuration:
    return Configuration(members(*numbers))


class BatchTest(SynchronousTestCase):
    """Entries that are in flight during a membership change."""

    def test_a_batch_commits_when_the_quorum_shrinks(self) -> None:
        """Replica 1 has written a batch. Replica 2 is down and is demoted to a learner, so replica 1 alone is a quorum.

        The change follows the batch in the log, so if the batch waited for the change, neither could commit.
        """
        group = Group(2)
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.settle(without(2))
        self.assertEqual(leader.payloads, [])
        leader.core.propose(b"next")
        leader.core.leading.propose_configuration(Configuration(members(1), members(2)))
        group.settle(without(2))
        self.assertEqual(leader.payloads, [b"value", b"next"])
        self.assertEqual(leader.core.commit_index, leader.core.log.last_index)


class ConfigurationTest(SynchronousTestCase):
    """Configurations: quorums and encoding."""

    def test_a_quorum_is_a_strict_majority(self) -> None:
        for size in range(1, 10):
            configuration = voters(*range(1, size + 1))
            for some in range(size + 1):
                self.assertEqual(configuration.is_quorum(members(*range(1, some + 1))), some > size / 2)
                reached = [7] * some + [0] * (size - some)
                self.assertEqual(quorum_value(reached), 7 if some > size / 2 else 0)

    def test_quorum_value_is_the_highest_that_a_majority_reached(self) -> None:
        self.assertEqual(quorum_value([40, 10, 30, 20]), 20)
        self.assertEqual(quorum_value([10, 30, 20]), 20)
        self.assertEqual(quorum_value([]), 0)

    def test_learners_and_non_members_do_not_count(self) -> None:
        configuration = Configuration(members(1, 2, 3), members(4, 5))
        self.assertFalse(configuration.is_quorum(members(1, 4, 5, 6)))
        self.assertFalse(configuration.is_quorum([member(1), member(2, disk=1), member(3, disk=1)]))
        self.assertFalse(Configuration(frozenset()).is_quorum(members(1)))

    def test_differs_by_one_voter_allows_at_most_one_addition_or_removal(self) -> None:
        """Section 4.1: old and new majorities are certain to overlap only if at most one voter is added or removed."""
        old = voters(1, 2, 3)
        for new, differs_by_one in (
            (voters(1, 2, 3), True),
            (voters(1, 2, 3, 4), True),
            (voters(1, 2), True),
            (voters(1, 2, 4), False),
            (voters(1), False),
            (voters(1, 2, 3, 4, 5), False),
            (Configuration(members(1, 2, 3), members(4, 5)), True),
            (Configuration({*members(1, 2), member(3, disk=1)}), False),
        ):
            self.assertEqual(old.differs_by_one_voter(new), differs_by_one)

    def test_configurations_round_trip_and_damaged_ones_are_rejected(self) -> None:
        for configuration in (voters(), voters(1), Configuration(members(*range(1, 10)), {member(2, disk=7)})):
            data = configuration.encode()
            self.assertEqual(Configuration.decode(data), configuration)
            for damaged in (data[:-1], data + b"x", b"", b"\x09" + data[1:]):
                self.assertRaises(ValueError, Configuration.decode, damaged)

    def test_duplicate_members_are_rejected(self) -> None:
        one = Configuration(members(1, 2)).encode()
        twice = one[:1] + b"\x00\x01\x00\x01" + one[5:23] * 2
        self.assertRaises(ValueError, Configuration.decode, twice)
        self.assertRaises(ValueError, Configuration.decode, one[:1] + b"\x00\x02\x00\x00" + one[5:23] * 2)

    def test_unsorted_members_are_rejected(self) -> None:
        one = Configuration(members(1, 2)).encode()
        self.assertRaises(ValueError, Configuration.decode, one[:5] + one[23:] + one[5:23])


class ChangesTest(SynchronousTestCase):
    """Single-server membership changes (4.1 to 4.3)."""

    def change(self, group: Group, leader: Node, configuration: Configuration) -> None:
        self.assertIsNotNone(leader.core.leading.propose_configuration(configuration))
        group.settle()

    def test_a_learner_is_added_catches_up_and_becomes_a_voter(self) -> None:
        """Section 4.2.1: a new server catches up before it becomes a voter, so that it does not delay commits."""
        group = Group(3, absent=[3])
        leader = group.elect(1)
        leader.core.propose(b"before")
        self.change(group, leader, Configuration(members(1, 2), members(3)))
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(group[3].payloads, [b"before"])
        self.assertFalse(group[3].core.is_voter)
        self.assertEqual(leader.core.progress[member(3)].match_index, leader.core.log.last_index)
        self.change(group, leader, voters(1, 2, 3))
        self.assertTrue(group[3].core.is_voter)
        leader.core.propose(b"without 2")
        group.settle(without(2))
        group.run(1, without(2))  # the leader may have been waiting for replica 2
        self.assertEqual(leader.payloads, [b"before", b"without 2"])

    def test_a_group_of_one_grows_to_nine_and_shrinks_to_one(self) -> None:
        group = Group(9, absent=range(2, 10))
        leader = group.elect(1)
        for size in [*range(2, 10), *range(8, 0, -1)]:
            self.change(group, leader, voters(*range(1, size + 1)))
            leader.core.propose(b"%d" % size)
            group.run(2 * HEARTBEAT_TICKS)
            self.assertEqual(leader.payloads[-1], b"%d" % size)
            self.assertEqual(group[size].payloads[-1], b"%d" % size)

    def test_a_configuration_takes_effect_when_appended(self) -> None:
        """Section 4.1: a server uses the latest configuration in its log, even if it is not committed."""
        group = Group(4, absent=[4])
        leader = group.elect(1)
        leader.core.leading.propose_configuration(voters(1, 2, 3, 4))
        self.assertEqual(leader.core.configuration, voters(1, 2, 3, 4))
        group.settle(without(3, 4))
        self.assertEqual(leader.core.commit_index, 1)  # two of four voters are not a quorum
        self.assertEqual(group[2].core.configuration, voters(1, 2, 3, 4))
        group.run(2 * HEARTBEAT_TICKS, without(3))
        self.assertEqual(leader.core.commit_index, 2)

    def test_a_truncated_configuration_is_rolled_back(self) -> None:
        """Section 4.1: if the entry is truncated, the server falls back to the previous configuration."""
        group = Group(4, absent=[4])
        old = group.elect(1)
        old.core.leading.propose_configuration(voters(1, 2, 3, 4))
        group.settle(without(2, 3, 4))
        self.assertTrue(old.core.configuration.is_quorum(members(1, 2, 4)))
        group.network.clear()
        group.elect(2, without(1))
        group.run(ELECTION)
        self.assertEqual(group[1].core.configuration, voters(1, 2, 3))
        self.assertEqual(group.restart(1).core.configuration, voters(1, 2, 3))

    def test_a_change_is_refused_until_the_previous_one_commits(self) -> None:
        """Section 4.1: a change must commit before the next one starts, or two majorities could be disjoint."""
        group = Group(5, absent=[4, 5])
        leader = group.elect(1)
        self.assertIsNotNone(leader.core.leading.propose_configuration(voters(1, 2, 3, 4)))
        self.assertIsNone(leader.core.leading.propose_configuration(voters(1, 2, 3, 4, 5)))
        group.settle()
        self.assertIsNotNone(leader.core.leading.propose_configuration(voters(1, 2, 3, 4, 5)))

    def test_a_change_of_two_voters_or_to_none_is_rejected(self) -> None:
        group = Group(1)
        leader = group.elect(1)
        for configuration in (voters(), voters(2), voters(1, 2, 3), Configuration({member(1, disk=1)})):
            self.assertIsNone(leader.core.leading.propose_configuration(configuration))

    def test_no_change_before_an_entry_of_the_term_commits(self) -> None:
        """The erratum to section 4.1: a new leader does not know which of its predecessors' changes are committed.

        Suppose that in a group of four, S1 adds S5, but the entry reaches no other replica. S2 becomes the leader,
        removes S4, and commits that change with S3. S4 and S5 then re-elect S1, which counts three of its five voters
        and commits entries without S2 and S3.
        """
        group = Group(3)
        leader = group.elect(1, lambda message: not isinstance(message, Append))
        self.assertIsNone(leader.core.leading.propose_configuration(voters(1, 2)))
        group.run(2 * HEARTBEAT_TICKS)
        self.assertIsNotNone(leader.core.leading.propose_configuration(voters(1, 2)))

    def test_a_removed_leader_stays_until_its_removal_commits(self) -> None:
        """Section 4.2.2: the leader keeps replicating without counting itself, and steps down once its removal
        commits.
        """
        group = Group(3, draw=Random(1).randrange)
        leader = group.elect(1)
        leader.core.leading.propose_configuration(voters(2, 3))
        group.settle(without(3))
        self.assertEqual((leader.core.role, leader.core.commit_index), (Role.LEADER, 1))
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual((leader.core.role, leader.core.commit_index), (Role.FOLLOWER, 2))
        group.run(4 * ELECTION)
        self.assertIn(group.leader.core.member, members(2, 3))
        self.assertEqual(group.leader.core.commit_index, 3)

    def test_a_removed_leader_may_campaign_until_its_removal_commits(self) -> None:
        """Section 4.2.2: a removed leader may campaign until it knows that its removal is committed.

        Otherwise a group of two could be leaderless forever. S1 removes itself and crashes before S2 has the entry. S2
        needs S1's vote, but S1's log is longer, so only S1 can win.
        """
        group = Group(2)
        leader = group.elect(1)
        leader.core.leading.propose_configuration(voters(2))
        group.settle(without(2))
        group.restart(1)
        group.network.clear()
        group.run(4 * ELECTION)
        self.assertEqual([node.core.member for node in group.leaders], [member(2)])
        self.assertEqual(group[2].core.configuration, voters(2))

    def test_a_learner_campaigns_if_its_log_blocks_an_election(self) -> None:
        """S1 promotes the learner S4, but nobody receives that entry. S2 is elected, reaches only S4, and fails.

        S1 needs the vote of S4, whose log ends in a later term. S3 needs the vote of S1, whose log is longer. So only
        S4 can win, and its first entry lets a voter succeed it.
        """
        group = Group(4, Random(1).randrange, learners=[4])
        group.elect(1).core.leading.propose_configuration(voters(1, 2, 3, 4))
        group.settle(without(1))
        group.elect(2, lambda message: without(1)(message) and (not isinstance(message, Append) or without(3)(message)))
        self.assertEqual([group[number].core.log.last_term for number in (1, 2, 3, 4)], [1, 2, 1, 2])
        group.run(6 * ELECTION, without(2))
        self.assertIn([node.core.member for node in group.leaders], ([member(1)], [member(3)]))
        self.assertEqual(group.leader.core.commit_index, group.leader.core.log.last_index)
        self.assertEqual(group.leader.core.configuration, Configuration(members(1, 2, 3), members(4)))
        group.run(4 * ELECTION, without(1, 3))
        self.assertEqual(group[4].core.role, Role.FOLLOWER, "the learner keeps campaigning")

    def test_a_learner_that_has_led_offers_its_leadership(self) -> None:
        """As above. No time passes after S4 has won, so only its offer can make a voter the leader."""
        group = Group(4, Random(1).randrange, learners=[4])
        group.elect(1).core.leading.propose_configuration(voters(1, 2, 3, 4))
        group.settle(without(1))
        group.elect(2, lambda message: without(1)(message) and (not isinstance(message, Append) or without(3)(message)))
        for _ in range(6 * ELECTION):
            if not group[4].core.elections_won:
                group.run(1, without(2))
        self.assertEqual(group[4].core.elections_won, 1)
        self.assertIn(group.leader.core.member, members(1, 3))

    def test_a_removed_leader_offers_its_leadership_to_a_voter_with_all_committed_entries(self) -> None:
        """S4 lacks the removal, and could not win. No voter has the write that has arrived since, and none needs it."""
        group = Group(4)
        leader = group.elect(1)
        leader.core.damaged_peers.add(member(2))
        leader.core.full_peers.add(member(3))  # So S4 would be preferred.
        leader.core.leading.propose_configuration(voters(2, 3, 4))
        group.collect()
        leader.core.propose(b"late")
        group.settle(lambda message: not isinstance(message, Append) or without(4)(message))
        self.assertEqual([node.core.member for node in group.leaders], [member(3)])

    def test_a_removed_member_does_not_disrupt_the_group(self) -> None:
        """Section 4.2.3: unaware of its removal, the member requests votes. The others ignore it while they have a
        leader.
        """
        group = Group(4)
        leader = group.elect(1)
        self.change(group, leader, voters(1, 2, 3))
        group.run(5 * ELECTION)
        self.assertEqual((group.leader.core.member, group.leader.core.term), (member(1), 1))
        self.assertNotIn(member(4), leader.core.progress)

    def test_a_vote_does_not_depend_on_the_voters_configuration(self) -> None:
        """Section 4.1: the candidate and the voter may have different configurations.

        Suppose S1 promotes the learner S2 and crashes before S2 has the entry. S1 now needs the vote of S2, which does
        not know that it is a voter.
        """
        group = Group(2, learners=[2])
        leader = group.elect(1)
        leader.core.leading.propose_configuration(voters(1, 2))
        group.settle(without(2))
        group.restart(1)
        group.network.clear()
        group.run(4 * ELECTION)
        self.assertEqual((group.leader.core.member, group.leader.core.commit_index), (member(1), 3))

    def test_an_append_is_accepted_from_an_unknown_leader(self) -> None:
        """Section 4.1: a server follows a leader that is not in its configuration."""
        group = Group(2, absent=[1])
        group.deliver(make_message(Append, 1, 2, term=1, previous_index=0, previous_term=0, entries=(), commit_index=0))
        self.assertEqual(group[2].core.leader, member(1))

    def test_a_learner_neither_campaigns_nor_counts(self) -> None:
        group = Group(3, learners=[3])
        group.run(5 * ELECTION, without(1, 2))
        self.assertEqual((group[3].core.role, group[3].core.term), (Role.FOLLOWER, 0))
        group.elect(1)
        group.run(ELECTION)
        self.assertEqual(group[3].core.leader, member(1))
        group.run(ELECTION, without(3))
        self.assertIsNone(group[3].core.leader)

    def test_configurations_survive_a_restart(self) -> None:
        group = Group(3, absent=[3])
        leader = group.elect(1)
        self.change(group, leader, Configuration(members(1, 2), members(3)))
        self.change(group, leader, voters(1, 2, 3))
        group.run(HEARTBEAT_TICKS)
        leader.compact()
        for number in (1, 2, 3):
            self.assertEqual(group.restart(number).core.configuration, voters(1, 2, 3))


class DisksTest(SynchronousTestCase):
    """A replica with a new disk is a new member, because it has lost its vote and its entries."""

    def replace_disk(self, group: Group, number: int) -> tuple[Member, Node]:
        """Replace the disk of a replica with an empty one."""
        del group.nodes[member(number)]
        who = member(number, disk=1)
        return who, group.add(who)

    def test_an_empty_disk_does_not_vote(self) -> None:
        """Otherwise a committed entry could be lost: replica 2 acknowledges it, loses its disk, and elects replica 3,
        which never had the entry.
        """
        group = Group(3)
        group.elect(1)
        _, node = self.replace_disk(group, 2)
        for message in (
            make_message(Vote, 3, 2, term=2, last_index=0, last_term=0),
            make_message(PreVote, 3, 2, term=1, campaign_term=2, last_index=0, last_term=0),
            make_message(TimeoutNow, 3, 2, term=1),
            make_message(Append, 1, 2, term=1, previous_index=0, previous_term=0, entries=(), commit_index=0),
        ):
            self.assertEqual(message.to, member(2))
            node.step(message)
            group.collect()
            self.assertEqual((group.network, node.core.hard_state), ([], HardState()))
        group.run(5 * ELECTION, without(1, 3))
        self.assertEqual((node.core.role, node.core.term), (Role.FOLLOWER, 0))

    def test_an_empty_disk_does_not_count_towards_a_quorum(self) -> None:
        """Any votes, acknowledgements and heartbeat replies from the empty disk are ignored."""
        who = member(2, disk=1)
        group = Group(3)
        group[1].core.campaign()
        group[1].step(PreVoteReply(sender=who, to=member(1), term=0, campaign_term=1, granted=True))
        self.assertIs(group[1].core.role, Role.PRE_CANDIDATE)
        group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
        group[1].step(VoteReply(sender=who, to=member(1), term=1, granted=True))
        self.assertIs(group[1].core.role, Role.CANDIDATE)
        group[1].step(make_message(VoteReply, 3, 1, term=1, granted=True))
        group.settle(lambda message: not isinstance(message, Append))
        group[1].step(AppendReply(sender=who, to=member(1), term=1, match_index=1))
        self.assertEqual(group[1].core.commit_index, 0)
        group.run(2 * HEARTBEAT_TICKS)
        group.read(1, "read")
        group.collect()
        group[1].step(HeartbeatReply(sender=who, to=member(1), term=1, round=9))
        group.collect()
        self.assertEqual(group[1].reads, [])

    def test_a_lost_disk_is_replaced_member_by_member(self) -> None:
        """The old member is removed, and the new one becomes a learner, then a voter. No committed entry is lost."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.settle()
        who, node = self.replace_disk(group, 2)
        group.run(ELECTION)
        self.assertEqual(node.core.log.last_index, 0)
        for configuration in (
            voters(1, 3),
            Configuration(members(1, 3), {who}),
            Configuration({*members(1, 3), who}),
        ):
            self.assertIsNotNone(leader.core.leading.propose_configuration(configuration))
            group.run(2 * HEARTBEAT_TICKS)
            self.assertEqual(leader.core.commit_index, leader.core.log.last_index)
        self.assertEqual(node.payloads, [b"value"])
        leader.core.transfer_leadership(who)
        group.run(ELECTION_TICKS)
        self.assertEqual(group.leader.core.member, who)

    def test_an_empty_disk_cannot_lose_a_committed_entry(self) -> None:
        """Replicas 1 and 2 have committed an entry. If replica 2 loses its disk while replica 1 is down, replica 3 must
        not become the leader.
        """
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"committed")
        group.settle(without(3))
        group.network.clear()
        self.replace_disk(group, 2)

        def to_the_new_disk(message: Message) -> bool:
            return without(1)(message)

        for _ in range(10 * ELECTION):
            group.tick()
            group.settle(to_the_new_disk)
        self.assertEqual([node.core.member for node in group.leaders if node is not leader], [])
        group.run(2 * ELECTION)
        self.assertEqual(group[3].payloads, [b"committed"])
