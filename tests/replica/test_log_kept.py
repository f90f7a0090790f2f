"""How much of its log a leader keeps for followers that will need it."""

from tests.replica.stepped import ELECTION_TICKS_MAX, Group, Machine, ReplicaTestCase, put


class LogKeptTest(ReplicaTestCase):
    """The log is cut about every 64 entries, since its index has the sizes of so many together."""

    def filled(self, data_bytes: int = 100_000, **tuning: int) -> tuple[Group, Machine]:
        """Return a group with so much data, and its leader. By itself, it keeps hardly any log."""
        group = self.make(3, flush_writes=8, log_bytes_kept=1000, chunk_bytes=3000, **tuning)
        leader = group.elect(0)
        for number in range(100):
            leader.propose(put(b"data%02d" % number, bytes(data_bytes // 100)))
            group.settle()
        return group, leader

    def write(self, group: Group, leader: Machine, count: int) -> None:
        """Write the same short value again and again, three times per tick."""
        for _ in range(count // 3):
            for _ in range(3):
                leader.propose(put(b"key", bytes(50)))
            group.tick()

    def snapshots_after(self, group: Group, leader: Machine) -> int:
        """Connect all machines. Return how many snapshots the leader began to send until they were even."""
        group.cut = set()
        group.tick(ELECTION_TICKS_MAX)
        applied = {machine.replica.last_applied for machine in group.machines}
        self.assertEqual(applied, {leader.replica.core.commit_index})
        return leader.replica.counted["snapshots_begun"]

    def test_a_snapshot_of_much_data_arrives_while_writes_continue(self) -> None:
        """Meanwhile the log grows beyond `log_bytes_held_max`. A new snapshot would take as long as this one."""
        group, leader = self.filled(log_bytes_held_max=2000, restart_ticks=0)
        group.cut = {2}
        self.write(group, leader, 150)
        group.cut = set()
        disk = group.machines[2].disk
        disk.is_quick = False
        for _ in range(60):
            if disk.waiting:
                disk.go_on()  # one piece per tick
            self.write(group, leader, 3)
        disk.is_quick = True
        self.assertEqual(self.snapshots_after(group, leader), 1)

    def test_a_restart_needs_no_snapshot(self) -> None:
        group, leader = self.filled()
        group.cut = {2}
        self.write(group, leader, 300)
        self.assertEqual(self.snapshots_after(group, leader), 0)

    def test_a_restart_of_the_leader_needs_none_either(self) -> None:
        """The next leader has never heard of it, so it does not know how much of the log it has."""
        group, _ = self.filled()
        group.cut = {0}
        leader = group.elect(1)
        self.write(group, leader, 150)
        self.assertEqual(self.snapshots_after(group, leader), 0)

    def test_a_snapshot_is_sent_if_it_is_shorter_than_the_log(self) -> None:
        group, leader = self.filled(data_bytes=5000)
        group.cut = {2}
        self.write(group, leader, 300)
        self.assertEqual(self.snapshots_after(group, leader), 1)

    def test_the_log_is_not_kept_for_a_machine_that_stays_away(self) -> None:
        group, leader = self.filled(restart_ticks=50)
        group.cut = {2}
        self.write(group, leader, 300)
        kept = leader.storage.last_index - leader.storage.snapshot_index
        self.assertLess(kept, 100)
        self.assertEqual(self.snapshots_after(group, leader), 1)
