"""When a replica wakes its process: only when something is due."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import IDLE_HEARTBEAT_TICKS
from madkv.replica.ticks import Ticks
from tests.replica.stepped import ELECTION_TICKS_MAX, TICK_SECONDS, Group, ReplicaTestCase, put


class TicksTest(SynchronousTestCase):
    """A timer for ticks of a second. The next due one is as many ticks away as `to_next` says."""

    def setUp(self) -> None:
        self.clock, self.to_next = Clock(), 5
        self.passed: list[int] = []
        self.due: list[int] = []
        clock: Any = self.clock
        self.ticks = Ticks(clock, 1.0, lambda: self.to_next, self.passed.append, self.due.append)
        self.ticks.plan()

    def test_ticks_pass_together(self) -> None:
        self.clock.pump([1.0] * 5)
        self.assertEqual((self.passed, self.due), ([], [5]))

    def test_ticks_that_are_over_count_before_anything_else(self) -> None:
        self.clock.pump([0.5] * 5)
        self.ticks.catch_up()
        self.assertEqual((self.passed, self.due), ([2], []))
        self.clock.pump([0.5] * 5)
        self.assertEqual((self.passed, self.due), ([2], [3]))

    def test_the_timer_follows_what_is_due(self) -> None:
        self.clock.advance(2.5)
        self.ticks.catch_up()
        for to_next, seconds in ((1, 0.5), (4, 3.5)):
            self.to_next = to_next
            self.ticks.plan()
            (timer,) = self.clock.getDelayedCalls()
            self.assertEqual(timer.getTime() - self.clock.seconds(), seconds)
        self.to_next = None
        self.ticks.plan()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_a_process_that_was_stopped_does_not_count_for_how_long(self) -> None:
        """Whether its timers or its sockets come first."""
        self.clock.rightNow += 60
        self.ticks.catch_up()
        self.clock.advance(0)
        self.assertEqual((self.passed, self.due), ([4], [1]))


class QuietGroupTest(ReplicaTestCase):
    """Three replicas, of which 0 leads."""

    def begin(self) -> tuple[Group, list[int]]:
        """Return a quiet group, and a list that gets the number of each replica whose timer fires."""
        group = self.make(3)
        leader = group.elect(0)
        leader.propose(put(b"k", b"v"))
        group.tick(ELECTION_TICKS_MAX)
        woken: list[int] = []
        for machine in group.machines:
            ticks, number = machine.replica._ticks, machine.member.replica

            def due(count: int, number: int = number, due: Any = ticks._due) -> None:
                woken.append(number)
                due(count)

            ticks._due = due
        return group, woken

    def test_only_heartbeats_need_a_timer(self) -> None:
        group, woken = self.begin()
        group.tick(10 * IDLE_HEARTBEAT_TICKS)
        self.assertEqual(woken, [0] * 10)

    def test_processes_that_were_all_stopped_keep_their_leader(self) -> None:
        """All timers are late then. A follower first waits for heartbeats before it takes the leader for dead."""
        group, _ = self.begin()
        leader = group.machines[0].replica
        for _ in range(5):
            group.clock.advance(60)
            self.assertEqual([machine.replica.core.leader for machine in group.machines], [leader.core.member] * 3)
            group.tick(ELECTION_TICKS_MAX)
        self.assertEqual((leader.leads, leader.core.term), (True, 1))

    def test_a_transfer_has_all_its_time(self) -> None:
        """The ticks that are over when it begins do not count for it."""
        group, woken = self.begin()
        group.until(lambda: bool(woken))
        group.clock.advance((IDLE_HEARTBEAT_TICKS - 0.5) * TICK_SECONDS)
        leader = group.machines[0].replica
        group.cut = {1, 2}
        self.assertTrue(leader.transfer_leadership())
        group.settle()
        self.assertEqual(leader.core.leading._transfer_elapsed, 0)
