"""Rendered metrics."""

import re
import sys

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.limits import HTTP_CONNECTIONS_MAX, METRICS_SECONDS
from madkv.monitor.daemon import NodeInternals
from madkv.monitor.metrics import Metrics
from madkv.system import log_queue
from madkv.throttles import throttled
from tools.common.checkout import ROOT
from tools.fixtures.servers import server_factory


class MetricsTest(SynchronousTestCase):
    def test_scrapes_within_the_cache_period_get_the_same_text(self) -> None:
        clock = Clock()
        made: list[float] = []

        service = server_factory(clock, None, b"s0", b"")

        def internals() -> list[NodeInternals]:
            made.append(clock.seconds())
            return [NodeInternals(service)]

        metrics = Metrics("s0", internals, clock.seconds)
        for _ in range(3):
            texts = {metrics.text() for _ in range(HTTP_CONNECTIONS_MAX)}
            clock.advance(METRICS_SECONDS / 2)
            self.assertEqual({metrics.text()}, texts)
            if sys.platform == "linux":  # the figure comes from /proc
                self.assertIn(b"process_cpu_seconds_total", texts.pop())
            clock.advance(METRICS_SECONDS / 2)
        self.assertEqual(made, [0, METRICS_SECONDS, 2 * METRICS_SECONDS])

    def test_dropped_log_lines_are_counted(self) -> None:
        self.patch(log_queue, "_queues", [])
        self.patch(log_queue, "LINES_MAX", 1)
        log_queue.LogQueue(len, str).writelines(["a\n", "b\n", "c\n"])
        service = server_factory(Clock(), None, b"s0", b"")
        text = Metrics("s0", lambda: [NodeInternals(service)], float).text()
        self.assertIn(b"madkv_log_lines_dropped_total 2.0", text)

    def test_each_reason_for_throttling_is_exported_and_explained(self) -> None:
        service = server_factory(Clock(), None, b"s0", b"")
        throttled["flood"] += 1
        text = Metrics("s0", lambda: [NodeInternals(service)], float).text().decode()
        exported = dict(re.findall(r'madkv_throttled_total\{reason="(\w+)"\} (.*)', text))
        self.assertEqual(float(exported["flood"]), throttled["flood"])
        explained = (ROOT / "docs/operate/troubleshooting.md").read_text()
        self.assertEqual([reason for reason in exported if f"`{reason}`" not in explained], [])
