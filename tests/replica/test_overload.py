"""A replica whose process lacks CPU time keeps its leadership, and does not blame its disk."""

from twisted.logger import capturedLogs, formatEvent

from madkv.raft.messages import Heartbeat
from madkv.replica.cpu_shortage import CpuShortage
from madkv.replica.disk_delay import DiskDelay
from tests.replica.stepped import TICK_SECONDS, ReplicaTestCase, put


class OverloadTests(ReplicaTestCase):
    def setUp(self):
        super().setUp()
        self.group = self.make(3)
        self.leader = self.group.elect(0)
        self.leader.disk.is_fast = False  # While its disk is busy, the leader's timer is set for every tick.
        self.leader.propose(put(b"k", b"v"))
        self.group.tick(2)

    def tick_late(self, ticks=3):
        """Return the number of heartbeats that the leader sends."""
        self.group.clock.advance(ticks * TICK_SECONDS)
        count = sum(isinstance(message, Heartbeat) for message in self.group.network)
        self.group.settle()
        return count

    def test_each_late_tick_sends_heartbeats(self):
        self.assertEqual([self.tick_late() for _ in range(4)], [2] * 4)

    def test_an_overloaded_leader_sends_heartbeats_at_every_tick(self):
        for _ in range(2):
            self.tick_late()
        self.assertEqual([self.tick_late(1.2) for _ in range(4)], [2] * 4)

    def test_a_leader_counts_as_overloaded_for_a_while(self):
        self.assertFalse(self.leader.replica.is_overloaded)
        self.tick_late()
        self.tick_late()
        self.assertTrue(self.leader.replica.is_overloaded)
        self.leader.disk.is_fast = True
        self.group.clock.pump([TICK_SECONDS / 20] * 1000)
        self.assertFalse(self.leader.replica.is_overloaded)

    def test_a_commit_that_waits_for_the_cpu_is_no_delay_of_the_disk(self):
        with capturedLogs() as events:
            for _ in range(8):
                self.tick_late()
            self.leader.disk.advance()
        self.assertEqual(list(map(formatEvent, events)), [])
        self.assertEqual(self.leader.replica.counted["disk_delay_seconds"], 0)

    def test_a_starved_leader_applies_nothing_while_it_encodes_a_flush(self):
        self.leader.disk.is_fast = True
        for _ in range(8):
            self.tick_late()
        self.leader.disk.is_fast = False
        self.leader.replica.flush_soon()
        answers = self.leader.propose(put(b"l", b"v"))
        self.group.tick(3)
        self.assertEqual(answers, [])
        self.leader.disk.advance()
        self.group.settle()
        self.assertEqual(answers, [False])

    def test_only_a_process_with_enough_cpu_time_blames_its_disk(self):
        for late_seconds, remedies in (0.001, ["IOPS"]), (0.02, []):
            cpu = CpuShortage()
            delay = DiskDelay(self.group.clock, cpu)
            with capturedLogs() as events:
                for _ in range(50):
                    cpu.timer_fired(late_seconds)
                    delay.add(0.1, is_flush=False, is_merge=True)
            self.assertEqual([formatEvent(each).split()[-1] for each in events], remedies)
