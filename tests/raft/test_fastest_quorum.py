"""A batch is initially sent only to the fastest quorum."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.leadership import LARGE_BATCH
from madkv.raft.messages import Append, AppendReply, Heartbeat
from tests.raft.group import Group, without
from tools.sim.cores.group import Node, member


def entries_for(group: Group) -> list[int]:
    """Return the recipients of the non-empty Appends in the network."""
    return sorted(message.to.replica for message in group.sent(Append) if message.entries)


class FastestQuorumTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.group = Group(5)
        self.leader: Node = self.group.elect(1)

    def answer_first(self, *fast: int) -> None:
        """Broadcast a batch, and let these peers acknowledge it first."""
        self.leader.core.propose(b"measured")
        self.group.collect()
        self.group.tick(only=[1])
        self.group.settle(lambda message: not isinstance(message, AppendReply) or message.sender.replica in fast)
        self.group.settle()

    def test_a_batch_goes_only_to_the_fastest_quorum(self) -> None:
        """The fastest quorum consists of the peers that acknowledged the last broadcast first."""
        for fast in ([4, 2], [5, 3], [2, 5]):
            self.answer_first(*fast)
            before = self.leader.core.commit_index
            self.leader.core.propose(b"value")
            self.group.collect()
            self.assertEqual(entries_for(self.group), sorted(fast))
            self.group.settle(without(*{2, 3, 4, 5} - set(fast)))
            self.assertEqual(self.leader.core.commit_index, before + 1)

    def test_other_peers_receive_it_at_the_next_tick(self) -> None:
        self.answer_first(4, 2)
        for number in range(3):
            self.leader.core.propose(b"%d" % number)
            self.group.settle()
        behind = self.group[3]
        self.assertLess(behind.core.log.last_index, self.leader.core.log.last_index)
        self.group.tick(only=[1])
        (append,) = (message for message in self.group.sent(Append, to=3) if message.entries)
        self.assertEqual(len(append.entries), 3, "in one message")
        self.group.settle()
        self.assertEqual(behind.payloads, self.leader.payloads)

    def test_a_failed_peer_delays_a_batch_until_the_next_tick(self) -> None:
        """The next batch is not delayed: the peers that respond now become the fastest quorum."""
        self.answer_first(4, 2)
        before = self.leader.core.commit_index
        gone = without(4, 5)
        self.leader.core.propose(b"first")
        self.group.settle(gone)
        self.assertEqual(self.leader.core.commit_index, before)
        self.group.run(1, gone)
        self.assertEqual(self.leader.core.commit_index, before + 1)
        self.leader.core.propose(b"second")
        self.group.settle(gone)
        self.assertEqual(self.leader.core.commit_index, before + 2, "without waiting")

    def test_an_acknowledgement_before_the_broadcast_counts_as_fast(self) -> None:
        """Replica 2 acknowledges the batch, but the leader's disk is slow, so the next tick also sends it to replica 3.

        Replica 2 will not acknowledge it again, so a reply from replica 3 does not show that it is the faster peer.
        """
        group = Group(3)
        leader = group.elect(1)
        assert leader.core.leading is not None
        leader.core.leading._write_quorum.members = [member(2)]
        leader.core.propose(b"value")
        group.collect()
        (append,) = group.sent(Append)
        group.network.clear()
        group[2].step(append)
        group.collect()
        group[2].write()
        group.collect()
        (reply,) = group.sent(AppendReply)
        group.deliver(reply)
        group.network.clear()
        group.tick(only=[1])
        self.assertEqual(entries_for(group), [3])
        leader.write()
        self.assertIsNone(leader.core.leading.batch_in_flight)
        group.settle()
        leader.core.propose(b"next")
        group.collect()
        self.assertEqual(entries_for(group), [2])

    def test_a_slow_batch_is_broadcast(self) -> None:
        self.answer_first(4, 2)
        before = self.leader.core.commit_index
        self.leader.core.propose(b"value")
        self.group.settle(without(4))
        self.assertEqual(self.leader.core.leading.batch_in_flight, before + 1)
        self.leader.core.leading.broadcast_batch()
        self.group.settle(without(4))
        self.assertEqual(self.leader.core.commit_index, before + 1)
        self.assertIsNone(self.leader.core.leading.batch_in_flight)

    def test_a_large_batch_is_broadcast_immediately(self) -> None:
        self.answer_first(4, 2)
        for number in range(LARGE_BATCH):
            self.leader.core.propose(b"%d" % number)
        self.group.collect()
        self.assertEqual(entries_for(self.group), [2, 3, 4, 5])

    def test_a_transfer_target_receives_all_entries_immediately(self) -> None:
        """Dissertation 3.10: the target needs the leader's whole log, and must not wait for the next tick."""
        self.answer_first(4, 2)
        self.leader.core.propose(b"value")
        self.group.settle()
        self.assertTrue(self.leader.core.transfer_leadership(member(3)))
        self.group.settle()
        self.assertEqual(self.group[3].core.led_term, 2)

    def test_a_learner_gets_entries_too(self) -> None:
        group = Group(4, learners=[4])
        leader = group.elect(1)
        group.run(4)
        for number in range(3):
            leader.core.propose(b"%d" % number)
            group.settle()
        group.run(1)
        self.assertEqual(group[4].payloads, leader.payloads)

    def test_reads_use_the_peers_with_the_fastest_heartbeats(self) -> None:
        """These peers may differ from the fastest writers, since heartbeats do not wait for disks."""
        self.answer_first(4, 2)
        self.group.tick(2, only=[1])
        heartbeats = {message.to.replica: message for message in self.group.sent(Heartbeat)}
        self.group.network.clear()
        for number in (3, 5, 2, 4):
            self.group.deliver(heartbeats[number])
        self.group.settle()
        self.leader.core.propose(b"value")
        self.group.read(1, "read")
        self.group.collect()
        self.assertEqual(entries_for(self.group), [2, 4])
        self.assertEqual(sorted(message.to.replica for message in self.group.sent(Heartbeat)), [3, 5])
