"""A replica whose tables are damaged stays a voter, but is neither a lasting leader nor the source of a snapshot."""

from madkv.errors import Busy, NotLeader, Rejected
from madkv.raft.core import Role
from madkv.raft.messages import DamageReport, SnapshotChunk
from madkv.raft.succession import Reason
from madkv.storage.records import DIVERGED, Damaged
from madkv.storage.snapshot import SnapshotHead, SnapshotReader
from tests.replica.stepped import ELECTION_TICKS_MAX, ReplicaTestCase, put


class DamageTests(ReplicaTestCase):
    def led(self, count=3, **tuning):
        self.group = self.make(count, **tuning)
        leader = self.group.elect(0)
        self.group.tick()
        return leader

    def leaders(self):
        return [at for at, each in enumerate(self.group.machines) if each.replica.core.role is Role.LEADER]

    def test_leadership_reaches_the_only_intact_replica(self):
        leader = self.led()
        for machine in self.group.machines[:2]:
            machine.replica.damage.found("a checksum is wrong")
        self.group.tick(2 * ELECTION_TICKS_MAX)
        self.assertEqual(self.leaders(), [2])
        self.assertFalse(leader.replica.hand_over(Reason.REMOVAL), "it no longer leads")
        self.assertIsInstance(leader.replica.damage.refusal(), Busy)

    def test_a_group_without_an_intact_replica_keeps_serving(self):
        term = self.led().replica.core.term
        for machine in self.group.machines:
            machine.replica.damage.found("a checksum is wrong")
        self.group.tick(499)
        (leader,) = [self.group.machines[at] for at in self.leaders()]
        answers = leader.propose(put(b"k", b"v"))
        self.group.tick()
        self.assertEqual(answers, [False])
        self.assertLessEqual(leader.replica.core.term, term + 6)

    def test_a_replica_that_has_diverged_executes_no_call_whenever_it_leads(self):
        leader = self.led()
        self.group.lost = (DamageReport,)  # A leader that has the report does not hand over to this replica.
        leader.replica.damage.found("a checksum is wrong")
        leader.replica.damage.found(DIVERGED)
        leader.crash()
        leader.start()
        for _ in range(4):
            self.group.until(lambda: self.leaders() in ([1], [2]))
            self.group.tick(ELECTION_TICKS_MAX)
            self.assertTrue(self.group.machines[self.leaders()[0]].replica.transfer_leadership(leader.member))
            self.group.settle()
            self.assertEqual(self.leaders(), [0])
            answers = leader.propose(put(b"k", b"v"))
            leader.replica.read(b"k", answers.append)
            leader.replica.peek(b"k", answers.append)
            self.group.tick(2)
            self.assertEqual([type(each) for each in answers], [NotLeader] * 3)
            self.assertNotIn(0, self.leaders())

    def test_a_sole_copy_keeps_serving(self):
        leader = self.led(1)
        leader.replica.damage.found("a checksum is wrong")
        self.group.tick(ELECTION_TICKS_MAX)
        answers = leader.propose(put(b"k", b"v"))
        self.group.tick()
        self.assertEqual(answers, [False])
        self.assertIsInstance(leader.replica.damage.refusal(), Rejected)

    def test_it_passes_on_the_log_that_only_it_has(self):
        leader, (_, damaged, behind) = self.led(), self.group.machines
        self.group.isolated.add(2)
        answers = leader.propose(put(b"k", b"v"))
        self.group.until(lambda: answers)
        damaged.replica.damage.found("a checksum is wrong")
        self.group.isolated = {0}
        self.group.until(lambda: behind.replica.core.role is Role.LEADER)
        self.group.tick(ELECTION_TICKS_MAX)
        self.assertEqual((self.leaders(), behind.pairs.get(b"k")), ([2], b"v"))

    def test_it_sends_no_snapshot(self):
        leader = self.led(flush_writes=1, log_entries_kept=1, log_bytes_held_max=0, restart_ticks=1)
        self.group.isolated.add(2)
        self.group.tick(ELECTION_TICKS_MAX)
        for number in range(10):
            leader.propose(put(b"%d" % number, b"v"))
            self.group.tick()
        for machine in self.group.machines[:2]:
            machine.replica.damage.found("a checksum is wrong")
        self.group.isolated.clear()
        self.group.tick(10 * ELECTION_TICKS_MAX)
        self.assertFalse([each for each in self.group.delivered if isinstance(each, SnapshotChunk)])

    def assert_snapshot_meets_damage(self, intact_records, **tuning):
        """The leader finds the damage after this many records. It must keep running, and an intact voter takes over."""
        tuning |= {"flush_writes": 1, "log_entries_kept": 1, "log_bytes_held_max": 0, "restart_ticks": 1}
        leader = self.led(chunk_bytes=1, **tuning)
        self.group.isolated.add(2)
        self.group.tick(ELECTION_TICKS_MAX)
        for number in range(10):
            leader.propose(put(b"%d" % number, b"v"))
            self.group.tick()

        def records():
            yield from ((b"%d" % number, b"v") for number in range(intact_records))
            raise Damaged("a checksum is wrong")

        def open_snapshot(chunk_bytes):
            head = SnapshotHead(
                leader.storage.applied_index, leader.replica.core.term, leader.replica.core.configuration
            )
            return SnapshotReader(head, [records()], chunk_bytes)

        self.patch(leader.storage, "open_snapshot", open_snapshot)
        self.group.isolated.clear()
        self.group.until(lambda: self.group.machines[2].pairs.get(b"9") == b"v")
        self.assertEqual((leader.storage.damage, self.leaders()), ("a checksum is wrong", [1]))
        self.group.machines[1].propose(put(b"k", b"v"))
        self.group.until(lambda: leader.pairs.get(b"k") == b"v")

    def test_damage_in_the_first_chunk_of_a_snapshot_does_not_stop_it(self):
        self.assert_snapshot_meets_damage(0)

    def test_damage_in_a_later_chunk_does_not_stop_it(self):
        self.assert_snapshot_meets_damage(4)

    def test_damage_in_a_chunk_that_a_thread_builds_does_not_stop_it(self):
        self.assert_snapshot_meets_damage(4, small_store_bytes=0)

    def test_damage_that_stops_it_is_remembered(self):
        leader = self.led()
        self.patch(leader.replica, "_failed", lambda error: None)
        leader.replica.fail(Damaged("a checksum is wrong"))
        leader.crash()
        leader.start()
        self.assertTrue(leader.storage.damage)
