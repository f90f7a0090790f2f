"""Which peers a batch of entries is sent to: at first only to the quickest ones that make a majority."""

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.leadership import LARGE_BATCH
from madkv.raft.messages import Append, AppendReply, Heartbeat
from tests.raft.group import Group, Node, member, without


def entries_for(group: Group) -> list[int]:
    """Return the receivers of the Appends in the network that have entries."""
    return sorted(message.to.replica for message in group.sent(Append) if message.entries)


class QuickestTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.group = Group(5)
        self.leader: Node = self.group.elect(1)

    def answer_first(self, *quick: int) -> None:
        """Send a batch to all peers. These answer before the others."""
        self.leader.core.propose(b"measured")
        self.group.collect()
        self.group.tick(only=[1])
        self.group.settle(lambda message: not isinstance(message, AppendReply) or message.sender.replica in quick)
        self.group.settle()

    def test_a_batch_goes_to_no_more_than_are_needed(self) -> None:
        """They are the ones that answered first when the last batch went to all peers."""
        for quick in ([4, 2], [5, 3], [2, 5]):
            self.answer_first(*quick)
            before = self.leader.core.commit_index
            self.leader.core.propose(b"value")
            self.group.collect()
            self.assertEqual(entries_for(self.group), sorted(quick))
            self.group.settle(without(*{2, 3, 4, 5} - set(quick)))
            self.assertEqual(self.leader.core.commit_index, before + 1)

    def test_the_others_get_it_with_the_next_tick(self) -> None:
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

    def test_who_is_gone_is_waited_for_until_the_next_tick(self) -> None:
        """The next batch does not wait: the peers that answer now are the quick ones."""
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

    def test_who_has_answered_before_all_are_asked_is_quick(self) -> None:
        """The batch goes to 2 alone, and 2 answers. The leader's own disk is slow, so with the next tick the batch also
        goes to 3.

        2 cannot answer again. So if 3 answers now, this does not show that 3 is quicker.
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

    def test_a_batch_that_takes_long_goes_to_all(self) -> None:
        self.answer_first(4, 2)
        before = self.leader.core.commit_index
        self.leader.core.propose(b"value")
        self.group.settle(without(4))
        self.assertEqual(self.leader.core.leading.batch_in_flight, before + 1)
        self.leader.core.leading.broadcast_batch()
        self.group.settle(without(4))
        self.assertEqual(self.leader.core.commit_index, before + 1)
        self.assertIsNone(self.leader.core.leading.batch_in_flight)

    def test_a_large_batch_goes_to_all_at_once(self) -> None:
        self.answer_first(4, 2)
        for number in range(LARGE_BATCH):
            self.leader.core.propose(b"%d" % number)
        self.group.collect()
        self.assertEqual(entries_for(self.group), [2, 3, 4, 5])

    def test_whoever_takes_over_gets_all_there_is(self) -> None:
        """Dissertation 3.10: the target needs the leader's whole log. It gets it without waiting for the next tick."""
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

    def test_a_read_asks_who_answers_heartbeats_first(self) -> None:
        """These may be other peers than those that write quickly, since heartbeats do not wait for disks."""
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
