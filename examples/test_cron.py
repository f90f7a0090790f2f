"""Tests the service in cron.py, on a Clock: `PYTHONPATH=examples trial test_cron`."""

from cron import Cron
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.contrib.twisted_testing import InMemoryStore


class CronTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.store = InMemoryStore(self.clock)
        self.addCleanup(self.store.close)
        self.runs: list[tuple[str, int]] = []

    def start(self, name: str) -> Cron:
        cron = Cron(self.store.client(), self.clock, name, lambda job, token: self.runs.append((name, token)))
        cron.startService()
        self.store.advance()
        return cron

    def test_another_copy_takes_over_when_the_leader_is_cut_off(self) -> None:
        first, second = self.start("first"), self.start("second")
        first.store.put("cron/jobs/report", "1")
        self.store.advance(3)
        self.assertEqual([name for name, _ in self.runs], ["first"] * 3)

        self.store.disconnect(first.store)
        self.store.advance(7)
        name, token = self.runs[-1]
        self.assertEqual(name, "second")
        self.assertGreater(token, self.runs[0][1])

        self.store.reconnect(first.store)
        self.store.advance(2)
        self.assertIsNone(first.election.lock)
        workers = second.store.keys(prefix="cron/workers/").collect()
        self.store.advance()
        self.assertEqual(self.successResultOf(workers), [b"cron/workers/first", b"cron/workers/second"])
