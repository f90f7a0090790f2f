"""The replicas of one process receive their snapshots one after the other."""

from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.node.snapshot_queue import STUCK_SECONDS, SnapshotQueue


class SnapshotQueueTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.queue = SnapshotQueue(self.clock)
        self.received = []
        self.receivers = {name: lambda chunk: self.received.append(chunk.name) for name in "abc"}

    def arrive(self, *names):
        """A chunk's name is its replica and its offset. An exclamation mark ends a snapshot."""
        for name in names:
            chunk = SimpleNamespace(name=name, offset=int(name[1]), done="!" in name)
            self.queue.add(self.receivers[name[0]], chunk)

    def test_snapshots_begin_in_order_when_the_previous_one_has_arrived(self):
        self.arrive("a0", "b0", "c0", "b0 again", "a1", "a2!", "b1!", "c1!")
        self.assertEqual(self.received, ["a0", "a1", "b0 again", "a2!", "c0", "b1!", "c1!"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_a_snapshot_of_one_chunk_neither_waits_nor_ends_another(self):
        self.arrive("a0", "b0", "c0!")
        self.assertEqual(self.received, ["a0", "c0!"])

    def test_a_snapshot_that_overtakes_ends_no_other(self):
        self.arrive("a0", "b0", "c0")
        for _ in range(2):
            self.queue.overtake(self.receivers["c"])
        self.arrive("c1!", "a1")
        self.assertEqual(self.received, ["a0", "c0", "c1!", "a1"])

    def test_a_long_snapshot_keeps_its_turn(self):
        self.arrive("a0", "b0")
        for offset in range(1, 5):
            self.clock.advance(STUCK_SECONDS - 1)
            self.arrive(f"a{offset}")
        self.assertNotIn("b0", self.received)

    def test_a_stuck_snapshot_holds_up_no_other_and_may_go_on(self):
        self.arrive("a0", "b0", "a1")
        self.clock.advance(STUCK_SECONDS)
        self.arrive("a2")
        self.assertEqual(self.received, ["a0", "a1", "b0", "a2"])

    def test_a_snapshot_that_is_declined_again_and_again_loses_its_turn(self):
        self.arrive("a0", "b0")
        self.clock.advance(STUCK_SECONDS - 1)
        self.arrive("a0")
        self.clock.advance(1)
        self.assertEqual(self.received, ["a0", "a0", "b0"])

    def test_a_replica_that_stops_gets_nothing_more_and_holds_up_no_other(self):
        self.arrive("a0", "b0", "c0")
        for name in "bac":
            self.queue.remove(self.receivers[name])
        self.assertEqual((self.received, self.clock.getDelayedCalls()), (["a0", "c0"], []))
