"""A replica that knows of its wrong sum answers no call while an intact voter could."""

from madkv.errors import Interrupted, NotLeader
from madkv.levels import LATEST
from madkv.raft.messages import TimeoutNow
from madkv.replica.damage import SILENT_TICKS_MAX
from madkv.server.expirer import Expirer
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.turns import TurnQueue
from madkv.state.operations import RaiseLevel
from madkv.storage.records import SUM_DIFFERS, Damaged
from madkv.wire.transactions import encode_number
from madkv.wire.writes import EXPIRE, single
from tests.replica.stepped import ELECTION_TICKS_MAX, ReplicaTestCase, put


class StaleDataTests(ReplicaTestCase):
    def setUp(self):
        self.group = self.make(3)
        self.leader = self.group.elect(0)
        self.leader.propose(RaiseLevel(LATEST))
        self.group.tick(2)
        self.leader.propose(put(b"k", b"v"))
        self.group.tick(5)
        self.group.lost = (TimeoutNow,)

    def find_wrong_sums(self, *numbers):
        for number in numbers:
            self.group.machines[number].replica.damage.found(SUM_DIFFERS)

    def refusals(self):
        """Return how many of a write, a read and an unchecked read the leader refuses."""
        answers = self.leader.propose(put(b"other", b"v"))
        self.leader.replica.read(b"k", answers.append)
        self.leader.replica.peek(b"k", answers.append)
        self.group.until(lambda: len(answers) == 3)
        self.assertTrue(self.leader.replica.leads)
        return sum(isinstance(each, NotLeader) for each in answers)

    def test_it_refuses_for_as_long_as_an_intact_voter_has_not_taken_over(self):
        self.find_wrong_sums(0, 1)
        self.group.tick(2 * SILENT_TICKS_MAX)
        self.assertEqual(self.refusals(), 3)
        self.group.lost = ()
        self.group.tick(ELECTION_TICKS_MAX)
        self.assertTrue(self.group.machines[2].replica.leads)

    def test_calls_that_were_accepted_before_the_finding_get_no_result(self):
        written = self.leader.propose(put(b"k", b"w"))
        read = self.leader.read(b"k")
        self.find_wrong_sums(0)
        self.group.settle()
        self.assertEqual([type(each) for each in written + read], [Interrupted, NotLeader])

    def test_it_refuses_after_a_restart_whatever_other_damage_it_has_met(self):
        self.leader.replica.damage.found("a checksum is wrong")
        self.find_wrong_sums(0)
        self.leader.replica.fail(Damaged("a checksum is wrong"))
        for machine in self.group.machines:
            machine.crash()
            machine.start()
        self.group.elect(0)
        self.assertEqual(self.refusals(), 3)

    def test_it_serves_if_all_sums_are_wrong_also_when_a_follower_stops(self):
        self.find_wrong_sums(0, 1, 2)
        self.group.tick()
        self.assertEqual(self.refusals(), 0)
        self.group.isolated.add(2)
        self.leader.replica.connection_changed(self.group.machines[2].member, is_open=False)
        self.assertEqual(self.refusals(), 0)

    def test_a_damaged_majority_waits_for_a_silent_voter_and_then_serves_until_its_return(self):
        self.group.isolated.add(2)
        self.find_wrong_sums(0, 1)
        self.group.tick(SILENT_TICKS_MAX // 2)
        self.assertEqual(self.refusals(), 3)
        self.group.tick(SILENT_TICKS_MAX)
        self.assertEqual(self.refusals(), 0)
        self.group.isolated.clear()
        self.group.tick(5)
        self.assertEqual(self.refusals(), 3)

    def test_keys_expire_once_it_serves_again(self):
        replica, clock = self.leader.replica, self.group.clock
        expirer = Expirer(clock, replica, TurnQueue(clock, LockWaits(clock, replica.state_machine)), is_watched=bool)
        expirer.start()
        self.addCleanup(expirer.stop)
        self.leader.propose(single(EXPIRE, b"k", encode_number(1000)))
        self.group.settle()
        self.find_wrong_sums(0)
        self.group.tick(ELECTION_TICKS_MAX)
        self.assertEqual(replica.state_machine.expiring_keys, 1)
        self.find_wrong_sums(1, 2)
        self.group.until(lambda: not replica.state_machine.expiring_keys)
