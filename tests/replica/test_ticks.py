"""Tick coalescing: a replica wakes its process only at deadlines."""

from typing import Any

from twisted.internet.defer import CancelledError
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import IDLE_HEARTBEAT_TICKS
from madkv.raft.succession import Reason
from madkv.replica.ticks import Ticks
from madkv.replica.timer import Timer
from tests.replica.stepped import ELECTION_TICKS_MAX, TICK_SECONDS, Group, ReplicaTestCase, put


class TicksTest(SynchronousTestCase):
    """A timer with one-second ticks. The next deadline is `to_next` ticks away."""

    def setUp(self) -> None:
        self.clock, self.to_next = Clock(), 5
        self.passed: list[int] = []
        self.due: list[int] = []
        self.errors = []
        clock: Any = self.clock
        self.ticks = Ticks(
            clock=clock,
            timer=Timer(clock, self.errors.append),
            seconds=1.0,
            to_next=lambda: self.to_next,
            passed=self.passed.append,
            due=self.due.append,
        )
        self.ticks.plan()

    def test_ticks_are_coalesced(self) -> None:
        self.clock.pump([1.0] * 5)
        self.assertEqual((self.passed, self.due), ([], [5]))

    def test_catch_up_delivers_elapsed_ticks(self) -> None:
        self.clock.pump([0.5] * 5)
        self.ticks.catch_up()
        self.assertEqual((self.passed, self.due), ([2], []))
        self.clock.pump([0.5] * 5)
        self.assertEqual((self.passed, self.due), ([2], [3]))

    def test_the_timer_follows_the_next_deadline(self) -> None:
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
        self.assertEqual(self.errors, [], "a cancellation is no error")

    def test_a_pause_delivers_no_extra_ticks(self) -> None:
        """This holds whether timers or sockets are served first."""
        self.clock.rightNow += 60
        self.ticks.catch_up()
        self.clock.advance(0)
        self.assertEqual((self.passed, self.due), ([4], [1]))


class IdleGroupTest(ReplicaTestCase):
    """Three replicas, with replica 0 as the leader."""

    def begin(self) -> tuple[Group, list[int]]:
        """Return an idle group, and a list that records the number of each replica whose timer fires."""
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

    def test_a_paused_group_keeps_its_leader(self) -> None:
        """All timers are overdue. A follower must wait for heartbeats before it presumes the leader dead."""
        group, _ = self.begin()
        leader = group.machines[0].replica
        for _ in range(5):
            group.clock.advance(60)
            self.assertEqual([machine.replica.core.leader for machine in group.machines], [leader.core.member] * 3)
            group.tick(ELECTION_TICKS_MAX)
        self.assertEqual((leader.leads, leader.core.term), (True, 1))

    def test_a_transfer_gets_its_full_timeout(self) -> None:
        """Ticks that elapsed before the transfer started do not count against it."""
        group, woken = self.begin()
        group.until(lambda: bool(woken))
        group.clock.advance((IDLE_HEARTBEAT_TICKS - 0.5) * TICK_SECONDS)
        leader = group.machines[0].replica
        group.isolated = {1, 2}
        self.assertTrue(leader.hand_over(Reason.SHUTDOWN))
        group.settle()
        self.assertEqual(leader.core.leading._transfer_elapsed, 0)

    def test_an_error_in_a_timer_stops_the_replica(self) -> None:
        """A CancelledError from the work must not be mistaken for the cancellation of the timer."""
        for error in AssertionError(), CancelledError():
            group, _ = self.begin()
            leader = group.machines[0]

            def fail(ticks, error=error):
                raise error

            leader.replica._ticks._due = fail
            group.clock.advance(IDLE_HEARTBEAT_TICKS * TICK_SECONDS)
            self.assertFalse(leader.replica.is_running)
            self.assertIs(leader.failures.pop(), error)
