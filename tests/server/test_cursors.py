"""Scan cursors: ownership, limits and expiry."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, ScanExpired
from madkv.limits import (
    SCAN_CURSOR_SECONDS_MAX,
    SCAN_CURSOR_SECONDS_MIN,
    SCAN_CURSORS_MAX,
    SCAN_CURSORS_PER_CONNECTION_MAX,
)
from madkv.server.cursors import Cursors
from madkv.storage.memory import MemoryStore, ReadView


class CursorsTest(SynchronousTestCase):
    """Cursors in isolation, with arbitrary objects as owners."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.cursors: Cursors[ReadView] = Cursors(self.clock)
        self.store = MemoryStore()
        for number in range(100):
            self.store.put(b"%02d" % number, b"v")

    def tearDown(self) -> None:
        self.assertEqual(len(self.clock.getDelayedCalls()), len(self.cursors))

    def view(self) -> ReadView:
        return self.store.read_view(b"", b"99")

    def test_a_cursor_is_valid_for_one_page(self) -> None:
        view, owner = self.view(), object()
        cursor = self.cursors.keep(view, owner)
        self.assertIs(self.cursors.take(cursor, owner), view)
        self.assertTrue(view.open)
        with self.assertRaises(ScanExpired):
            self.cursors.take(cursor, owner)
        self.assertEqual(len(self.cursors), 0)

    def test_a_cursor_of_another_connection_is_rejected_and_kept(self) -> None:
        view, owner = self.view(), object()
        cursor = self.cursors.keep(view, owner)
        for wrong_cursor, wrong_owner in ((cursor, object()), (cursor + 1, owner), (0, owner)):
            with self.assertRaises(ScanExpired):
                self.cursors.take(wrong_cursor, wrong_owner)
        self.assertIs(self.cursors.take(cursor, owner), view)

    def test_cursors_are_limited_per_connection(self) -> None:
        owner, other = object(), object()
        others = self.view()
        kept_for_other = self.cursors.keep(others, other)
        kept = [self.cursors.keep(self.view(), owner) for _ in range(SCAN_CURSORS_PER_CONNECTION_MAX)]
        with self.assertRaises(Busy):  # otherwise two scans could evict each other's views forever
            self.cursors.keep(self.view(), owner)
        self.clock.advance(SCAN_CURSOR_SECONDS_MIN)
        one_more = self.cursors.keep(self.view(), owner)
        self.assertEqual(len(self.cursors), SCAN_CURSORS_PER_CONNECTION_MAX + 1)
        with self.assertRaises(ScanExpired):
            self.cursors.take(kept[0], owner)
        for cursor in (*kept[1:], one_more):
            self.assertTrue(self.cursors.take(cursor, owner).open)
        self.assertIs(self.cursors.take(kept_for_other, other), others)
        self.assertTrue(others.open)

    def test_cursors_are_limited_per_server(self) -> None:
        owners = [object() for _ in range(SCAN_CURSORS_MAX)]
        kept = [(self.cursors.keep(self.view(), owner), owner) for owner in owners]
        newest_owner, refused = object(), self.view()
        with self.assertRaises(Busy):
            self.cursors.keep(refused, newest_owner)
        refused.close()
        self.clock.advance(SCAN_CURSOR_SECONDS_MIN)
        newest = self.cursors.keep(self.view(), newest_owner)
        self.assertEqual(len(self.cursors), SCAN_CURSORS_MAX)
        with self.assertRaises(ScanExpired):
            self.cursors.take(*kept[0])
        self.assertEqual(len(self.store._views), SCAN_CURSORS_MAX, "an evicted view is closed")
        for cursor, owner in kept[1:]:
            self.assertTrue(self.cursors.take(cursor, owner).open)
        self.assertTrue(self.cursors.take(newest, newest_owner).open)

    def test_an_idle_cursor_expires(self) -> None:
        owner = object()
        first, second = self.view(), self.view()
        first_cursor = self.cursors.keep(first, owner)
        self.clock.advance(SCAN_CURSOR_SECONDS_MAX / 2)
        second_cursor = self.cursors.keep(second, owner)
        self.clock.advance(SCAN_CURSOR_SECONDS_MAX / 2 - 0.1)
        self.assertTrue(first.open)
        self.clock.advance(0.2)
        self.assertFalse(first.open)
        self.assertTrue(second.open)
        with self.assertRaises(ScanExpired):
            self.cursors.take(first_cursor, owner)
        self.clock.advance(SCAN_CURSOR_SECONDS_MAX / 2)
        self.assertFalse(second.open)
        with self.assertRaises(ScanExpired):
            self.cursors.take(second_cursor, owner)
        self.assertEqual((len(self.cursors), self.store._undo_bytes), (0, 0))

    def test_each_page_restarts_the_timeout(self) -> None:
        owner, view = object(), self.view()
        cursor = self.cursors.keep(view, owner)
        for _ in range(5):
            self.clock.advance(SCAN_CURSOR_SECONDS_MAX - 1)
            cursor = self.cursors.keep(self.cursors.take(cursor, owner), owner)
        self.assertTrue(view.open)

    def test_a_lost_connection_closes_only_its_own_views(self) -> None:
        owner, other = object(), object()
        mine, others = [self.view(), self.view()], self.view()
        for view in mine:
            self.cursors.keep(view, owner)
        cursor = self.cursors.keep(others, other)
        self.cursors.close_all_of(owner)
        self.cursors.close_all_of(owner)
        self.assertEqual([view.open for view in (*mine, others)], [False, False, True])
        self.assertIs(self.cursors.take(cursor, other), others)
