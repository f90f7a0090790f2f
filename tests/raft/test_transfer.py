"""Leadership transfer: section 3.10 of the dissertation."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration
from madkv.raft.core import Role
from madkv.raft.messages import Append, TimeoutNow, Vote
from madkv.raft.succession import Reason
from tests.raft.group import Group, make_message, members, without
from tools.sim.cores.group import ELECTION, member


class TransferTest(SynchronousTestCase):
    """Transfers in a group of three, with replica 1 as the leader."""

    def setUp(self) -> None:
        self.group = Group(3)
        self.leader = self.group.elect(1)

    def test_the_target_takes_over(self) -> None:
        """Section 3.10: the leader tells the target to campaign immediately, without waiting for its timeout."""
        self.assertTrue(self.leader.core.transfer_leadership(member(2)))
        self.group.settle()
        self.assertEqual((self.group.leader.core.member, self.group.leader.core.term), (member(2), 2))
        for node in self.group.nodes.values():
            self.assertEqual(node.core.leader, member(2))

    def test_the_target_gets_the_whole_log_first(self) -> None:
        """Section 3.10: the leader first sends the target all missing entries."""
        self.leader.core.propose(b"value")
        self.group.settle(without(2))
        self.leader.core.transfer_leadership(member(2))
        self.group.collect()
        self.assertEqual(self.group.sent(TimeoutNow), [])
        self.group.run(3 * HEARTBEAT_TICKS)
        self.assertEqual(self.group.leader.core.member, member(2))
        self.assertEqual(self.group[2].payloads, [b"value"])

    def test_a_transfer_releases_entries_beyond_the_batch(self) -> None:
        """Replica 1's disk hangs and replica 3 is down, so the batch cannot commit. Replica 2 must still receive the
        later entries.
        """
        hung = self.leader
        hung.core.propose(b"the batch")
        self.group.collect()
        hung.core.propose(b"what follows")
        self.assertTrue(hung.core.transfer_leadership(member(2)))
        for _ in range(4):  # entries, reply, TimeoutNow, election
            self.group.collect()
            batch, self.group.network = self.group.network, []
            for message in batch:
                if message.to != member(3):
                    self.group.deliver(message)
            self.group[2].write()
        self.assertEqual((self.group[2].core.role, self.group[2].core.term), (Role.CANDIDATE, 2))

    def test_proposals_are_rejected_during_a_transfer(self) -> None:
        """Section 3.10: the leader rejects new proposals, or the target might never catch up."""
        self.leader.core.transfer_leadership(member(2))
        self.assertIsNone(self.leader.core.propose(b""))
        self.assertIsNone(self.leader.core.leading.propose_configuration(self.leader.core.configuration))

    def test_a_transfer_to_a_failed_target_times_out(self) -> None:
        """Section 3.10: if the transfer outlasts an election timeout, the leader resumes serving requests."""
        self.leader.core.transfer_leadership(member(2))
        self.group.run(ELECTION_TICKS, without(2))
        self.assertEqual((self.leader.core.role, self.leader.core.term), (Role.LEADER, 1))
        self.assertEqual(self.leader.core.propose(b"value"), 2)
        self.group.settle(without(2))
        self.group.run(1, without(2))  # the leader may have been waiting for replica 2
        self.assertEqual(self.leader.payloads, [b"value"])

    def test_an_unresponsive_peer_is_not_a_valid_target(self) -> None:
        """Otherwise the leader would reject proposals for a whole election timeout in vain."""
        self.group.run(ELECTION_TICKS + 2, without(2))
        self.assertFalse(self.leader.core.transfer_leadership(member(2)))
        self.assertEqual(self.leader.core.propose(b"value"), 2)
        self.group.settle(without(2))
        self.assertTrue(self.leader.core.leading.hand_over(Reason.SHUTDOWN))
        self.group.settle(without(2))
        self.assertEqual(self.group.leader.core.member, member(3))

    def test_the_default_target_is_the_most_up_to_date(self) -> None:
        self.leader.core.propose(b"value")
        self.group.settle(without(3))
        self.assertTrue(self.leader.core.leading.hand_over(Reason.SHUTDOWN))
        self.group.settle()
        self.assertEqual(self.group.leader.core.member, member(2))
        self.assertFalse(self.leader.core.transfer_leadership(member(3)), "it is no longer the leader")

    def test_a_lost_message_leaves_the_leader_in_office(self) -> None:
        self.leader.core.transfer_leadership(member(2))
        self.group.run(ELECTION_TICKS, lambda message: not isinstance(message, TimeoutNow))
        self.assertEqual(self.leader.core.propose(b"value"), 2)

    def test_a_lost_message_is_repeated_if_slow_commits_extend_the_timeout(self) -> None:
        """Otherwise the leader would reject proposals for twice as long as the slow commit took."""
        self.leader.core.propose(b"value")
        self.group.run(5 * ELECTION_TICKS, lambda message: not isinstance(message, Append))
        self.group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(self.leader.payloads, [b"value"])
        self.leader.core.transfer_leadership(member(2))
        self.group.settle(lambda message: not isinstance(message, TimeoutNow))
        self.group.run(ELECTION_TICKS)
        self.assertEqual(self.group.leader.core.member, member(2))

    def test_invalid_targets_are_rejected(self) -> None:
        """The target cannot be a learner, a non-member or the leader itself, and only a leader can transfer."""
        group = Group(4, learners=[4])
        leader = group.elect(1)
        for target in (member(1), member(4), member(9), member(2, disk=1)):
            self.assertFalse(leader.core.transfer_leadership(target))
        self.assertFalse(group[2].core.transfer_leadership(member(3)))
        self.assertEqual(leader.core.propose(b""), 2)

    def test_a_transfer_election_is_not_treated_as_a_disruption(self) -> None:
        """Sections 4.2.3 and 3.10: replicas with a live leader ignore all candidates except its transfer target."""
        for transfer, granted in ((False, False), (True, True)):
            group = Group(3)
            group.elect(1)
            group.deliver(make_message(Vote, 2, 3, term=2, last_index=1, last_term=1, transfer=transfer))
            self.assertEqual(group[3].core.hard_state.voted_for == member(2), granted)

    def test_timeout_now_from_an_old_term_is_ignored(self) -> None:
        """The TimeoutNow was delayed, and its sender is no longer the leader."""
        for _ in range(2):
            self.group.deliver(make_message(TimeoutNow, 1, 2, term=0))
            self.assertIs(self.group[2].core.role, Role.FOLLOWER)

    def test_a_duplicate_timeout_now_is_harmless(self) -> None:
        self.leader.core.transfer_leadership(member(2))
        self.group.collect()
        self.group.network *= 2
        self.group.settle()
        self.assertEqual((self.group.leader.core.member, self.group.leader.core.term), (member(2), 2))

    def test_the_group_recovers_if_the_target_loses(self) -> None:
        """Another election follows, after which the group works normally."""
        self.leader.core.transfer_leadership(member(2))
        self.group.settle(lambda message: not isinstance(message, Vote))
        self.group.run(2 * ELECTION)
        self.assertEqual(len(self.group.leaders), 1)
        self.assertIsNotNone(self.group.leader.core.propose(b"value"))

    def test_a_second_transfer_replaces_the_first(self) -> None:
        self.leader.core.transfer_leadership(member(2))
        self.group.run(1, without(2))
        self.leader.core.transfer_leadership(member(3))
        self.group.settle(without(2))
        self.assertEqual(self.group.leader.core.member, member(3))

    def test_a_learner_ignores_timeout_now(self) -> None:
        group = Group(2, learners=[2])
        group.elect(1)
        group.deliver(make_message(TimeoutNow, 1, 2, term=1))
        self.assertIs(group[2].core.role, Role.FOLLOWER)

    def test_commands_in_flight_are_not_lost(self) -> None:
        """Section 3.10: the target has all earlier proposals in its log when it becomes the leader."""
        for number in range(10):
            self.leader.core.propose(b"%d" % number)
        self.leader.core.transfer_leadership(member(3))
        self.group.settle(lambda message: not isinstance(message, Append) or message.to == member(3))
        self.group.run(3 * HEARTBEAT_TICKS)
        self.assertEqual(self.group.leader.core.member, member(3))
        self.assertEqual(len(self.group[3].payloads), 10)

    def test_a_removed_leader_completes_its_transfer(self) -> None:
        """Sections 4.2.2 and 3.10: a single reply may both commit the removal and show that the target is up to
        date.
        """
        self.assertIsNotNone(self.leader.core.leading.propose_configuration(Configuration(members(2, 3))))
        self.assertTrue(self.leader.core.transfer_leadership(member(3)))
        self.group.settle()
        self.assertIs(self.leader.core.role, Role.FOLLOWER)
        self.assertEqual((self.group.leader.core.member, self.group.leader.core.term), (member(3), 2))
