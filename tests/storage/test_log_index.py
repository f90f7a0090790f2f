"""LogIndex tracks the log's size in bytes without reading the disk."""

from random import Random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.configuration import Configuration
from madkv.raft.messages import Entry, EntryKind
from madkv.storage.index import LogIndex

NO_MEMBERS = Configuration(frozenset())
ERROR_BYTES_MAX = 64 * 1024 + 2000
"""The largest distance between two marks: the limit, plus the entry that reaches it."""


def index_with(sizes: list[int], term: int = 1) -> LogIndex:
    index = LogIndex(0, 0, NO_MEMBERS)
    for at, size in enumerate(sizes, 1):
        index.append(Entry(at, term, EntryKind.OPERATION, bytes(size)))
    return index


class SizesTest(SynchronousTestCase):
    def test_compaction_keeps_the_given_number_of_entries(self) -> None:
        index = index_with([10] * 1000)
        self.assertEqual(index.compaction_point(100, 1 << 30), 900)
        self.assertEqual(index.compaction_point(5000, 1 << 30), 0, "all of it fits")

    def test_compaction_keeps_about_the_given_number_of_bytes(self) -> None:
        index = index_with([872] * 1000)
        point = index.compaction_point(5000, 100_000)
        self.assertGreaterEqual(point, 900)
        self.assertLess(point, 900 + 64)
        self.assertEqual(index.compaction_point(5000, 2_000_000), 0)

    def test_the_compaction_point_is_exact_for_large_entries(self) -> None:
        index = index_with([1_000_000] * 20)
        self.assertEqual(index.compaction_point(5000, 5_500_000), 15)

    def test_replaced_entries_are_not_counted_twice(self) -> None:
        """Successive leaders overwrite the same suffix repeatedly."""
        index = index_with([872] * 500)
        for term in range(2, 40):
            for at in range(301, 501):
                index.append(Entry(at, term, EntryKind.OPERATION, bytes(872)))
        self.assertEqual(index.compaction_point(5000, 520_000), 0)
        self.assertGreater(index.compaction_point(5000, 480_000), 0)

    @pytest.mark.gate
    def test_estimates_track_the_exact_size(self) -> None:
        """A random mix of appends, truncations and compactions."""
        for seed in range(60):
            random = Random(seed)
            index, log, first, term = LogIndex(0, 0, NO_MEMBERS), [], 1, 1
            for _ in range(600):
                what = random.random()
                if what < 0.9 or not log:
                    entry = Entry(first + len(log), term, EntryKind.OPERATION, bytes(random.choice((5, 300, 1500))))
                    log.append(entry)
                    index.append(entry)
                elif what < 0.95:
                    term += 1
                    del log[random.randrange(len(log)) :]
                    entry = Entry(first + len(log), term, EntryKind.OPERATION, bytes(20))
                    log.append(entry)
                    index.append(entry)
                elif random.random() < 0.3:
                    gone = random.randrange(len(log))
                    del log[:gone]
                    first += gone
                    index.compact(first - 1)
                bytes_kept = random.choice((1000, 30_000, 200_000))
                point = index.compaction_point(1 << 30, bytes_kept)
                self.assertGreaterEqual(point, first - 1)
                self.assertLessEqual(point, index.last_index)
                kept = sum(entry.size_bytes for entry in log[point - first + 1 :])
                one_less = sum(entry.size_bytes for entry in log[max(0, point - first - 63) :])
                self.assertLess(kept, bytes_kept + ERROR_BYTES_MAX)
                if point > first - 1:
                    self.assertGreater(one_less, bytes_kept - ERROR_BYTES_MAX)
