"""An in-memory sorted key-value store with point-in-time read views, implemented with an undo log.

The pairs are in a dict, and their keys also in a sorted list. Opening a view copies nothing; it records the current
version. While any view is open, each write takes the next version and saves the value that it replaces as an undo
record. For each key, a view at version v reads the oldest undo record with a version above v, or the live value if
there is none. A key that already has a record newer than every open view therefore needs no further one. Records that
no open view needs are dropped. If the undo log exceeds its limit, the store closes the oldest view.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from functools import cached_property

from sortedcontainers import SortedDict, SortedList

from madkv.errors import ScanExpired
from madkv.limits import SCAN_PAGE_BYTES, SCAN_PAGE_KEYS_WALKED, SCAN_PAGE_PAIRS, SCAN_UNDO_BYTES_MAX
from madkv.storage.overlay import Lookup

Pair = tuple[bytes, bytes]

UNDO_DROPPED_PER_WRITE = 16
UNDO_OVERHEAD_BYTES = 300
"""Approximate memory overhead per undo record, on top of its key and value."""


def next_page(
    walk: Iterable[tuple[bytes, bytes | None]], bytes_max: int = SCAN_PAGE_BYTES, pairs_max: int = SCAN_PAGE_PAIRS
) -> tuple[list[Pair], bytes | None]:
    """Return a walk's next pairs, up to and including the one that reaches a limit, and the last key examined.

    That key is None once the walk is exhausted. A page may be short or empty even though more pairs follow: the limit
    on examined keys also counts keys that are deleted, or newer than the read view.
    """
    pairs: list[Pair] = []
    size = 0
    for walked, (key, value) in enumerate(walk, 1):
        if value is not None:
            pairs.append((key, value))
            size += len(key) + len(value)
        if size >= bytes_max or len(pairs) >= pairs_max or walked >= SCAN_PAGE_KEYS_WALKED:
            return pairs, key
    return pairs, None


class ReadView:
    """A point-in-time view of the pairs with start <= key <= end, read page by page. Close it when done."""

    def __init__(self, store: "MemoryStore", start: bytes, end: bytes, version: int) -> None:
        self._store = store
        self._next = start
        self._inclusive = True
        self._end = end
        self.version = version
        self.open = True
        self.done = start > end
        """Whether the last page has been read."""

    def page(self, bytes_max: int = SCAN_PAGE_BYTES, pairs_max: int = SCAN_PAGE_PAIRS) -> list[Pair]:
        """Return the next page. Raises ScanExpired if the store has closed this view to free memory."""
        self._check_open()
        if self.done:
            return []
        walk = self._store._walk(self._next, self._end, self._inclusive, self.version)
        pairs, last = next_page(walk, bytes_max, pairs_max)
        if last is None:
            self.done = True
        else:
            self._next, self._inclusive = last, False
        return pairs

    def get(self, key: bytes) -> bytes | None:
        """Return the value of any key as of this view, or None. Raises ScanExpired like `page`."""
        self._check_open()
        return self._store._value_at(key, self.version)

    def _check_open(self) -> None:
        if not self.open:
            raise ScanExpired("this scan was cancelled to free memory; scan again")

    def close(self) -> None:
        """Release this view's undo records. Idempotent."""
        if self.open:
            self.open = False
            self._store._closed(self)


class MemoryStore:
    """The pairs of an in-memory replica."""

    waiting_bytes = waiting_pairs = freed_bytes = 0
    """Unflushed changes: always 0, since there is no disk."""
    totals = 0, 0
    """The number and size of the pairs on disk."""

    def __init__(self, undo_bytes_max: int = SCAN_UNDO_BYTES_MAX) -> None:
        self._live: dict[bytes, bytes] = {}
        self._keys: SortedList = SortedList()
        self._version = 0
        self._views: deque[ReadView] = deque()  # oldest first, hence ordered by version
        self._replaced: SortedDict = SortedDict()  # key -> [(version, old value or None), ...], by version
        self._undo_log: deque[tuple[int, bytes, int]] = deque()  # (version, key, bytes), by version
        self._undo_bytes = 0
        self._undo_bytes_max = undo_bytes_max

    def __len__(self) -> int:
        return len(self._live)

    @cached_property
    def index(self) -> "MemoryStore":
        """The rows of the expiry indexes."""
        return MemoryStore(self._undo_bytes_max)

    def open_index(self) -> Lookup:
        """Like `read_view`, for lookups in the index."""
        view = self.index.read_view(b"", b"")
        return view.get, view.close

    def count(self, start: bytes, end: bytes) -> int:
        """Return the number of keys from `start` to `end` inclusive."""
        return int(self._keys.bisect_right(end) - self._keys.bisect_left(start))

    def freeze(self) -> dict[bytes, bytes | None]:
        """Return the changes for the next flush, like `OverlaidPairs.freeze`: none, since there is no disk."""
        return {}

    def thaw(self) -> None:
        """Do nothing: nothing was frozen."""

    def forget(self) -> None:
        """Fail: an in-memory replica has no peer that could send it a snapshot."""
        raise AssertionError("an in-memory replica cannot install a snapshot")

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        return self._live.get(key)

    def exists(self, key: bytes) -> bool:
        """Return whether `key` exists."""
        return key in self._live

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of `key`."""
        old = self._live.get(key)
        if self._views:
            self._record_undo(key, old)
        if old is None:
            self._keys.add(key)
        self._live[key] = value

    def delete(self, key: bytes) -> bool:
        """Delete `key`. Return whether it existed."""
        old = self._live.pop(key, None)
        if old is None:
            return False
        if self._views:
            self._record_undo(key, old)
        self._keys.remove(key)
        return True

    def walk(self, start: bytes = b"", before: bytes | None = None, reverse: bool = False) -> Generator[Pair]:
        """Yield the pairs with start <= key < before, in ascending or descending order. A `before` of None is
        unbounded.

        Nothing may be applied until the generator is closed.
        """
        live = self._live
        return ((key, live[key]) for key in self._keys.irange(start, before, (True, False), reverse))

    def pairs(self, start: bytes = b"", before: bytes | None = None, keys_only: bool = False) -> Generator[Pair]:
        """Like `walk`. With `keys_only`, the values are empty."""
        pairs = self.walk(start, before)
        return ((key, b"") for key, _ in pairs) if keys_only else pairs

    def read_view(self, start: bytes, end: bytes) -> ReadView:
        """Open a view of the current pairs with start <= key <= end."""
        view = ReadView(self, start, end, self._version)
        self._views.append(view)
        return view

    def _record_undo(self, key: bytes, old: bytes | None) -> None:
        records = self._replaced.setdefault(key, [])
        if records and records[-1][0] > self._views[-1].version:
            return  # Every open view reads that record or an older one.
        self._version += 1
        size = UNDO_OVERHEAD_BYTES + len(key) + len(old or b"")
        records.append((self._version, old))
        self._undo_log.append((self._version, key, size))
        self._undo_bytes += size
        self._drop_undo(UNDO_DROPPED_PER_WRITE)
        while self._undo_bytes > self._undo_bytes_max and self._views:
            if not self._drop_undo(UNDO_DROPPED_PER_WRITE):
                self._views[0].close()

    def _closed(self, view: ReadView) -> None:
        self._views.remove(view)
        if not self._views:
            self._replaced, self._undo_log, self._undo_bytes = SortedDict(), deque(), 0

    def _drop_undo(self, count: int) -> bool:
        """Drop up to `count` undo records that no open view needs. Return whether any were dropped.

        The work is amortised over writes rather than done when a view closes, since there may be hundreds of thousands.
        """
        oldest = self._views[0].version if self._views else self._version
        dropped = False
        while count and self._undo_log and self._undo_log[0][0] <= oldest:
            version, key, size = self._undo_log.popleft()
            records = self._replaced[key]
            assert records[0][0] == version, "a key's undo records are dropped oldest first"
            del records[0]
            if not records:
                del self._replaced[key]
            self._undo_bytes -= size
            count -= 1
            dropped = True
        return dropped

    def _walk(self, start: bytes, end: bytes, inclusive: bool, version: int) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the keys from `start` (only if `inclusive`) to `end`, with their values at `version`.

        The value is None for a key that did not exist then. The store must not change during the iteration.
        """
        bounds = (inclusive, True)
        live, replaced = self._live, self._replaced
        if not replaced:
            for key in self._keys.irange(start, end, bounds):
                yield key, live[key]
            return
        for key in _merged(self._keys.irange(start, end, bounds), replaced.irange(start, end, bounds)):
            yield key, self._value_at(key, version)

    def _value_at(self, key: bytes, version: int) -> bytes | None:
        records: Iterable[tuple[int, bytes | None]] = self._replaced.get(key, ())
        for undo_version, old in records:
            if undo_version > version:
                return old
        return self._live.get(key)


def _merged(left: Iterator[bytes], right: Iterator[bytes]) -> Iterator[bytes]:
    """Merge two ascending sequences, without duplicates."""
    a, b = next(left, None), next(right, None)
    while a is not None and b is not None:
        if a < b:
            yield a
            a = next(left, None)
        elif b < a:
            yield b
            b = next(right, None)
        else:
            yield a
            a, b = next(left, None), next(right, None)
    while a is not None:
        yield a
        a = next(left, None)
    while b is not None:
        yield b
        b = next(right, None)
