"""A store's disk space: what is left, and how much of that is its reserve. No I/O.

The *reserve* is for the commits that must succeed on a full disk: the next flush, deletes, elections and lease
renewals. It consists of the data file's free pages, and of blocks that are preallocated after its last page, so that
no other process can take it.
"""

import attrs

from madkv.limits import MIB

RESERVE_BYTES_MIN = 8 * MIB
MANAGER_RESERVE_BYTES_MIN = 1 * MIB
RESERVE_SHARE, RESERVE_GROWTH_MAX = 8, 64 * MIB
"""The reserve grows by an eighth of the data, up to this limit, since a commit copies more pages in a larger tree."""
ROW_PAGES = 2
"""How many pages a flush copies for a row: its leaf, and a branch page or a split."""


@attrs.frozen
class Room:
    """A measurement of a store's disk space. All numbers are bytes."""

    growth: int
    """How much the data file can still grow, into preallocated blocks and the file system's free space."""
    free_pages: int = 0
    data: int = 0
    """The active pairs and sessions tables."""
    inactive: int = 0
    """The inactive pairs and sessions tables. Staging the next snapshot empties them, so their space is available to
    it.
    """
    log: int = 0
    """The log and the metadata."""
    page: int = 4096
    reserve_min: int = RESERVE_BYTES_MIN

    def reserve(self, unflushed_rows: int, unflushed_bytes: int) -> int:
        """Return the size of the reserve, given the changes that await a flush. Pages may end up half empty."""
        flush = 2 * unflushed_bytes + min(self.data, unflushed_rows * ROW_PAGES * self.page)
        return self.reserve_min + min(self.data // RESERVE_SHARE, RESERVE_GROWTH_MAX) + flush

    def snapshot_growth(self, reserve: int) -> int:
        """Return how much the file would grow to stage a snapshot of the same size as its data."""
        reusable = self.inactive + max(0, self.free_pages - reserve)
        return max(0, self.data - reusable)

    def to_preallocate(self, reserve: int) -> int:
        """Return how much to keep allocated after the last page.

        The margin covers the writes that are under way when another process fills the disk.
        """
        return max(self.reserve_min, reserve - self.free_pages) + self.reserve_min // 2
