"""Log retention for followers that are behind."""

from tests.replica.stepped import ELECTION_TICKS_MAX, Group, Machine, ReplicaTestCase, put


class LogKeptTest(ReplicaTestCase):
    """The log is compacted in steps of about 64 entries, the granularity of its size index."""

    def filled(self, data_bytes: int = 100_000, **tuning: int) -> tuple[Group, Machine]:
        """Return a group holding this much data, and its leader, which by itself retains almost no log."""
        group = self.make(3, flush_writes=8, log_bytes_kept=1000, chunk_bytes=3000, **tuning)
        leader = group.elect(0)
        for number in range(100):
            leader.propose(put(b"data%02d" % number, bytes(data_bytes // 100)))
            group.settle()
        return group, leader

    def write(self, group: Group, leader: Machine, count: int) -> None:
        """Overwrite one key with a short value repeatedly, three times per tick."""
        for _ in range(count // 3):
            for _ in range(3):
                leader.propose(put(b"key", bytes(50)))
            group.tick()

    def snapshots_after(self, group: Group, leader: Machine) -> int:
        """Heal the network. Return how many snapshot transfers the leader started until all replicas caught up."""
        group.isolated = set()
        group.tick(ELECTION_TICKS_MAX)
        applied = {machine.replica.last_applied for machine in group.machines}
        self.assertEqual(applied, {leader.replica.core.commit_index})
        return leader.replica.counted["snapshots_begun"]

    def test_a_large_snapshot_completes_under_write_load(self) -> None:
        """The log meanwhile outgrows `log_bytes_held_max`, but a new snapshot would take just as long."""
        group, leader = self.filled(log_bytes_held_max=2000, restart_ticks=0)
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
