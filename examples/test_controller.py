"""Tests the program in controller.py, on a Clock: `PYTHONPATH=examples trial test_controller`."""

from controller import LOG, TOTAL, follow_volumes
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.contrib.twisted_testing import InMemoryStore


class ControllerTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = InMemoryStore(Clock())
        self.addCleanup(self.store.close)
        self.user = self.store.client()
        self.controller = follow_volumes(self.store.client())
        self.complete(self.user.put("volumes/a", "10"))

    def complete[T](self, call: Deferred[T]) -> T:
        self.store.advance(1)
        return self.successResultOf(call)

    def assert_usage(self, total: bytes, log: list[bytes]) -> None:
        self.assertEqual(self.complete(self.user.get(TOTAL)), total)
        self.assertEqual([entry for _, entry in self.complete(self.user.scan(prefix=LOG))], log)

    def miss_changes(self) -> None:
        self.controller.cancel()
        self.store.advance()
        self.failureResultOf(self.controller, CancelledError)
        self.complete(self.user.delete("volumes/a"))
        self.complete(self.user.put("volumes/b", "5"))
        self.complete(self.user.put("volumes/b", "7"))

    def test_two_copies_count_each_change_once(self) -> None:
        follow_volumes(self.store.client())
        self.complete(self.user.put("volumes/a", "30"))
        self.assert_usage(b"30", [b"recount", b"a +10", b"a +20"])

    def test_an_invalid_size_counts_as_nothing(self) -> None:
        self.complete(self.user.put("volumes/b", "large"))
        self.complete(self.user.put("volumes/c", "1"))
        self.assert_usage(b"11", [b"recount", b"a +10", b"c +1"])

    def test_a_restart_misses_no_change(self) -> None:
        self.miss_changes()
        follow_volumes(self.store.client())
        self.store.advance(1)
        self.assert_usage(b"7", [b"recount", b"a +10", b"a -10", b"b +5", b"b +2"])

    def test_a_gap_merges_the_changes_of_each_key(self) -> None:
        self.miss_changes()
        self.store.force_gap()
        follow_volumes(self.store.client())
        self.store.advance(1)
        self.assert_usage(b"7", [b"recount", b"a +10", b"a -10", b"b +7"])

    def test_a_start_marker_causes_a_recount(self) -> None:
        self.miss_changes()
        self.store.force_gap(forget_deletions=True)
        follow_volumes(self.store.client())
        self.store.advance(1)
        self.assert_usage(b"7", [b"recount", b"a +10", b"recount", b"b +7"])
