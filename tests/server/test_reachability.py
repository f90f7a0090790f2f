"""A leader that clients cannot reach transfers its leadership."""

from twisted.internet.task import Clock
from twisted.logger import LogEvent, Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from madkv.server.reachability import CLIENTS_MIN, PROBE_SECONDS, ReachabilityCheck


class ReachabilityCheckTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.connections = 0
        self.targets: list[int] = []
        self.check = ReachabilityCheck(
            clock=self.clock,
            node="s0.1",
            is_on_machine=False,
            hand_over=self.hand_over,
            connections=lambda: self.connections,
        )

    def hand_over(self, reason, among) -> None:
        self.targets += among

    def register(self, missed: str = "", found: tuple[int, ...] = ()) -> bool:
        """Register once. Return whether a probe was requested."""
        is_probed = self.check.wants_probe()
        self.check.answered(missed, found)
        return is_probed

    def test_a_reachable_leader_is_probed_periodically(self) -> None:
        self.assertEqual([self.register(), self.register()], [True, False])
        self.clock.advance(PROBE_SECONDS)
        self.assertEqual([self.register(), self.register()], [True, False])
        self.check.reset()
        self.assertTrue(self.register(), "it was re-elected")
        self.assertEqual(self.targets, [])

    def test_a_leader_steps_down_after_two_failed_probes(self) -> None:
        self.register("old:1", (0, 2))
        self.assertEqual(self.targets, [])
        self.register("old:1", (0, 2))
        self.assertEqual(self.targets, [0, 2])

    def test_only_a_separate_server_is_advised_to_move(self) -> None:
        """A machine publishes its own address, and `madkv move` does nothing about a name that DNS has cached."""
        for is_on_machine in (False, True):
            events: list[LogEvent] = []
            self.check = ReachabilityCheck(
                clock=self.clock, node="s0.1", is_on_machine=is_on_machine, hand_over=self.hand_over, connections=int
            )
            self.check.log = Logger(observer=events.append)
            for _ in range(2):
                self.register("kv1:3777")
            (line,) = map(formatEvent, events)
            self.assertEqual(("madkv move" in line, "DNS" in line), (not is_on_machine, is_on_machine))

    def test_a_leader_with_many_clients_stays(self) -> None:
        """After an election, clients may reconnect so fast that no connection is left for the managers' probe."""
        self.register("new:1", (0, 2))
        self.connections = CLIENTS_MIN
        for _ in range(3):
            self.register("new:1", (0, 2))
        self.assertEqual(self.targets, [])

    def test_a_leader_stays_if_no_other_replica_is_reachable(self) -> None:
        for _ in range(5):
            self.assertTrue(self.register("old:1"))
        self.assertEqual(self.targets, [])
