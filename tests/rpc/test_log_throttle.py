"""Deduplication, escalation and repetition of log lines."""

from typing import Any

from twisted.internet.task import Clock
from twisted.logger import Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from madkv.limits import TRANSIENT_SECONDS_MAX
from madkv.rpc.log_throttle import RepeatingWarning, TransientFailureLog


class LinesTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.events: list[Any] = []
        self.log = Logger("test", observer=self.events.append)

    def take(self) -> list[tuple[str, str]]:
        taken = [(event["log_level"].name, formatEvent(event)) for event in self.events]
        self.events.clear()
        return taken

    def test_a_persistent_failure_escalates_to_a_warning(self) -> None:
        failures = TransientFailureLog(self.clock, self.log)
        for _ in range(int(TRANSIENT_SECONDS_MAX)):
            failures.emit("a", "it starts")
            self.clock.advance(1)
        self.assertEqual(self.take(), [("info", "it starts")])
        for _ in range(3):
            failures.emit("a", "it starts")
            self.clock.advance(1)
        self.assertEqual(self.take(), [("warn", "it starts")])
        self.assertTrue(failures.recovered())
        self.assertFalse(failures.recovered())
        failures.emit("a", "it starts")
        self.assertEqual(self.take(), [("info", "it starts")])

    def test_alternating_reasons_are_each_logged_once(self) -> None:
        """A refusal may arrive before its connection closes, or be lost with it."""
        failures = TransientFailureLog(self.clock, self.log)
        for _ in range(3 * int(TRANSIENT_SECONDS_MAX)):
            for line in ("refused", "lost"):
                failures.emit("a", line)
            self.clock.advance(1)
        self.assertEqual(self.take(), [(level, line) for level in ("info", "warn") for line in ("refused", "lost")])

    def test_a_repeating_warning_backs_off(self) -> None:
        line = RepeatingWarning(self.clock, self.log, "no leader for {seconds:.0f} s")
        line.start()
        self.clock.advance(4.9)
        self.assertEqual(self.take(), [])
        self.clock.pump([0.1] * 360)
        self.assertEqual(self.take(), [("warn", f"no leader for {seconds} s") for seconds in (5, 10, 20, 40)])
        line.start()
        self.clock.advance(4.9)
        line.stop()
        self.clock.advance(100)
        self.assertEqual((self.take(), self.clock.getDelayedCalls()), ([], []))
