"""Log retention for followers that are behind."""

from twisted.logger import capturedLogs, formatEvent

from madkv.limits import MIB
from madkv.raft.messages import SnapshotChunk
from madkv.replica import disk_work, snapshot_transfer
from madkv.storage.room import RESERVE_BYTES_MIN
from tests.replica.stepped import ELECTION_TICKS_MAX, Group, ReplicaTestCase, SteppedReplica, put
from tools.sim.disk_space import AMPLE


class LogKeptTest(ReplicaTestCase):
    """The log is compacted in steps of about 64 entries, the granularity of its size index."""

    def filled(self, data_bytes: int = 100_000, **tuning: int) -> tuple[Group, SteppedReplica]:
        """Return a group holding this much data, and its leader, which by itself retains almost no log."""
        group = self.make(3, flush_writes=8, log_bytes_kept=1000, chunk_bytes=3000, **tuning)
        leader = group.elect(0)
        for number in range(100):
            leader.propose(put(b"data%02d" % number, bytes(data_bytes // 100)))
            group.settle()
        return group, leader

    def write(self, group: Group, leader: SteppedReplica, count: int) -> None:
        """Overwrite one key with a short value repeatedly, three times per tick."""
        for _ in range(count // 3):
            for _ in range(3):
                leader.propose(put(b"key", bytes(50)))
            group.tick()

    def snapshots_after(self, group: Group, leader: SteppedReplica) -> int:
        """Heal the network. Return how many snapshot transfers the leader started until all replicas caught up."""
        group.isolated = set()
        group.tick(ELECTION_TICKS_MAX)
        applied = {machine.replica.last_applied for machine in group.machines}
        self.assertEqual(applied, {leader.replica.core.commit_index})
        return leader.replica.counted["snapshots_begun"]

    def test_a_snapshot_of_several_chunks_begins_with_a_small_one(self) -> None:
        """It is repeated for as long as the receiver is busy with another snapshot."""
        self.patch(snapshot_transfer, "FIRST_CHUNK_BYTES", 100)
        group, leader = self.filled(log_bytes_held_max=2000, restart_ticks=0)
        group.isolated = {2}
        self.write(group, leader, 150)
        self.assertEqual(self.snapshots_after(group, leader), 1)
        first, second, *_ = sorted({each.offset for each in group.delivered if isinstance(each, SnapshotChunk)})
        self.assertLess(second - first, 2000)

    def test_a_large_snapshot_completes_under_write_load(self) -> None:
        """The log meanwhile outgrows `log_bytes_held_max`, but a new snapshot would take just as long."""
        group, leader = self.filled(log_bytes_held_max=2000, restart_ticks=0)
        leader.disk_image.free_bytes = AMPLE
        group.isolated = {2}
        self.write(group, leader, 150)
        group.isolated = set()
        disk = group.machines[2].disk
        disk.is_fast = False
        for _ in range(60):
            if disk.waiting:
                disk.advance()  # one chunk per tick
            self.write(group, leader, 3)
        disk.is_fast = True
        self.assertEqual(self.snapshots_after(group, leader), 1)

    def transferring(self) -> tuple[Group, SteppedReplica]:
        """Return a group whose leader has ample space, and has begun a snapshot for replica 2, whose disk waits."""
        group, leader = self.filled(data_bytes=20_000, log_bytes_held_max=2000, restart_ticks=0)
        leader.disk_image.free_bytes = AMPLE
        group.isolated = {2}
        self.write(group, leader, 150)
        group.isolated = set()
        group.machines[2].disk.is_fast = False
        self.write(group, leader, 30)
        self.assertEqual(leader.replica.counted["snapshots_under_way"], 1)
        return group, leader

    def installed(self) -> tuple[Group, SteppedReplica]:
        """Like `transferring`, but replica 2 has slowly received the snapshot, and still lacks the writes since."""
        group, leader = self.transferring()
        for _ in range(20):
            group.machines[2].disk.advance()
            self.write(group, leader, 45)
            if leader.replica.counted["snapshots_sent"]:
                return group, leader
        raise AssertionError("the transfer does not finish")

    def speed_up(self, group: Group) -> None:
        disk = group.machines[2].disk
        disk.is_fast = True
        while disk.waiting:
            disk.advance()

    def test_a_transfer_and_its_catch_up_may_exceed_the_fixed_limit(self) -> None:
        group, leader = self.installed()
        group.isolated = {2}
        self.write(group, leader, 300)
        self.speed_up(group)
        self.assertEqual(self.snapshots_after(group, leader), 1)

    def test_the_fixed_limit_returns_after_the_catch_up(self) -> None:
        group, leader = self.installed()
        self.speed_up(group)
        self.write(group, leader, 150)
        group.isolated = {2}
        self.write(group, leader, 300)
        self.assertEqual(self.snapshots_after(group, leader), 2)

    def test_the_fixed_limit_returns_if_the_catch_up_stalls(self) -> None:
        self.patch(disk_work, "NO_PROGRESS_TICKS_MAX", 50)
        group, leader = self.installed()
        needed = leader.storage.snapshot_index
        self.write(group, leader, 180)
        self.assertGreater(leader.storage.snapshot_index, needed + 180)

    def test_a_transfer_is_given_up_before_its_log_fills_the_disk(self) -> None:
        group, leader = self.transferring()
        disk = leader.disk_image
        events = self.enterContext(capturedLogs())
        for _ in range(200):
            disk.free_bytes = RESERVE_BYTES_MIN + 32 * MIB - sum(entry.size_bytes for entry in disk.log)
            leader.propose(put(b"key", bytes(MIB // 4)))
            group.settle()
            self.assertFalse(leader.replica.space.facts["refuses_writes"])
        self.assertGreater(leader.replica.counted["snapshots_given_up"], 0)
        self.assertIn("the snapshot for replica 2 starts over", " ".join(map(formatEvent, events)))

    def test_a_restart_needs_no_snapshot(self) -> None:
        group, leader = self.filled()
        group.isolated = {2}
        self.write(group, leader, 300)
        self.assertEqual(self.snapshots_after(group, leader), 0)

    def test_a_restarted_leader_needs_no_snapshot(self) -> None:
        """The new leader has not heard from the old one, so its match index is unknown."""
        group, _ = self.filled()
        group.isolated = {0}
        leader = group.elect(1)
        self.write(group, leader, 150)
        self.assertEqual(self.snapshots_after(group, leader), 0)

    def test_a_snapshot_is_sent_if_it_is_smaller_than_the_log(self) -> None:
        group, leader = self.filled(data_bytes=5000)
        group.isolated = {2}
        self.write(group, leader, 300)
        self.assertEqual(self.snapshots_after(group, leader), 1)

    def test_the_log_is_not_retained_for_a_long_outage(self) -> None:
        group, leader = self.filled(restart_ticks=50)
        group.isolated = {2}
        self.write(group, leader, 300)
        kept = leader.storage.last_index - leader.storage.snapshot_index
        self.assertLess(kept, 100)
        self.assertEqual(self.snapshots_after(group, leader), 1)
