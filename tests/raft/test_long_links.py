"""Long links: batches and read rounds that overlap, and a message that takes longer than an election timeout."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import Append, Heartbeat, HeartbeatReply
from tests.raft.group import Group, make_message, without
from tools.sim.cores.group import ELECTION, member


def only_to_the_leader(message):
    return message.to == member(1)


class LongLinkTest(SynchronousTestCase):
    """A group of three, with replica 1 as the leader."""

    def setUp(self):
        self.group = Group(3, draw=Random(1).randrange)
        self.leader = self.group.elect(1)
        self.group.settle()

    def send_slowly(self, ticks):
        """Let parts of a long message reach both followers, and nothing else from the leader."""
        for _ in range(ticks):
            for number in (2, 3):
                self.group[number].core.peer_is_sending(member(1))
            self.group.run(1, only_to_the_leader)

    def test_an_extended_batch_is_sent_before_the_first_commits(self):
        for payload in (b"first", b"second"):
            self.leader.core.propose(payload)
            self.group.collect()
        self.assertTrue(self.leader.core.leading.may_extend_batch)
        self.leader.core.leading.extend_batch()
        self.group.collect()
        for number in (2, 3):
            sent = [each for each in self.group.sent(Append) if each.to == member(number)]
            self.assertEqual([entry.payload for each in sent for entry in each.entries], [b"first", b"second"])
        self.assertEqual(self.leader.core.commit_index, 1)
        self.group.settle()
        self.assertEqual(self.leader.payloads, [b"first", b"second"])

    def test_a_batch_that_is_overdue_is_not_extended(self):
        """Otherwise a leader whose followers' disks hang would append without limit."""
        self.leader.core.propose(b"stuck")
        self.group.run(ELECTION_TICKS + 2, lambda message: isinstance(message, Heartbeat | HeartbeatReply))
        self.assertIs(self.leader.core.role, Role.LEADER)
        self.assertFalse(self.leader.core.leading.may_extend_batch)

    def test_overlapping_rounds_release_only_their_own_reads(self):
        rounds = []
        for request in ("first", "second"):
            self.group.read(1, request)
            self.leader.core.leading.reads.start_round(overlaps=True)
            self.group.collect()
            rounds.append(max(message.round for message in self.group.sent(Heartbeat)))
        for round, released in zip(rounds, (["first"], ["first", "second"]), strict=True):
            self.group.deliver(make_message(HeartbeatReply, 2, 1, term=1, round=round))
            self.assertEqual([read.request for read in self.leader.reads], released)

    def test_parts_of_a_long_message_count_as_contact(self):
        self.send_slowly(5 * ELECTION)
        self.assertEqual([node.core.role for node in self.group.nodes.values()], [Role.LEADER, *[Role.FOLLOWER] * 2])
        self.assertEqual({node.core.term for node in self.group.nodes.values()}, {1})

    def test_parts_of_a_long_message_confirm_no_read(self):
        """They may have left the leader before the read arrived."""
        self.group.read(1, "read")
        self.send_slowly(2 * ELECTION)
        self.assertEqual((self.leader.reads, self.leader.refused), ([], []))

    def test_parts_from_another_peer_do_not_delay_an_election(self):
        for _ in range(3 * ELECTION):
            self.group[2].core.peer_is_sending(member(3))
            self.group[3].core.peer_is_sending(member(2))
            self.group.run(1, without(1))
        self.assertIn(self.group.leader.core.member, (member(2), member(3)))
