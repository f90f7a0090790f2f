"""Sorted pairs in memory, with cuts: readers that keep seeing the pairs as they were when the cut was taken.

The pairs are in a dict, and their keys also in a sorted list. Taking a cut copies nothing: it remembers the current
version. While any cut is open, each write gets the next version, and notes the value that it replaces under its key. A
cut of version v reads for each key the oldest value noted with a version above v, or the live value if there is no such
note. So a key that has a note above every open cut needs no further note. Notes that no open cut needs are dropped. If
the notes exceed their limit, the store closes the oldest cut.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator

from sortedcontainers import SortedDict, SortedList

from madkv.errors import ScanExpired
from madkv.limits import SCAN_PAGE_BYTES, SCAN_PAGE_KEYS_WALKED, SCAN_PAGE_PAIRS, SCAN_UNDO_BYTES_MAX

Pair = tuple[bytes, bytes]

UNDO_DROPPED_PER_WRITE = 16
UNDO_OVERHEAD_BYTES = 300
"""The approximate memory for one note, in addition to its key and value."""


def next_page(
    walk: Iterable[tuple[bytes, bytes | None]], bytes_max: int = SCAN_PAGE_BYTES, pairs_max: int = SCAN_PAGE_PAIRS
) -> tuple[list[Pair], bytes | None]:
    """Return the next pairs of a walk, up to and including the one that reaches a limit, and the last key examined.

    The latter is None at the end of the walk. A page may be short or empty although more follow: the limit of examined
    keys includes those without a value, which were removed, or added after a cut.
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
    """The pairs with start <= key <= end at the moment when it was taken, read page by page. Close it when done."""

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
        """Return the `next_page`. Raises ScanExpired if the store closed this cut to free memory."""
        if not self.open:
            raise ScanExpired("this scan was ended to free memory; scan again")
        if self.done:
            return []
        walk = self._store._walk(self._next, self._end, self._inclusive, self.version)
        pairs, last = next_page(walk, bytes_max, pairs_max)
        if last is None:
            self.done = True
        else:
            self._next, self._inclusive = last, False
        return pairs

    def close(self) -> None:
        """Let the store drop what it keeps for this cut. Closing it twice is allowed."""
        if self.open:
            self.open = False
            self._store._closed(self)


class MemoryStore:
    """The pairs of a replica that keeps them only in memory."""

    waiting_bytes = waiting_pairs = 0
    """Changes that are not on disk yet: always 0, since there is no disk."""

    def __init__(self, undo_bytes_max: int = SCAN_UNDO_BYTES_MAX) -> None:
        self._live: dict[bytes, bytes] = {}
        self._keys: SortedList = SortedList()
        self._version = 0
        self._views: deque[ReadView] = deque()  # oldest first, so by version
        self._replaced: SortedDict = SortedDict()  # key -> [(version, old value or None), ...], versions rising
        self._undo_log: deque[tuple[int, bytes, int]] = deque()  # (version, key, bytes), versions rising
        self._undo_bytes = 0
        self._undo_bytes_max = undo_bytes_max

    def __len__(self) -> int:
        return len(self._live)

    def count(self, start: bytes, end: bytes) -> int:
        """Return the number of keys from `start` to `end`, both included."""
        return int(self._keys.bisect_right(end) - self._keys.bisect_left(start))

    def freeze(self) -> dict[bytes, bytes | None]:
        """Return the changes for the next commit, as `OverlaidPairs` does: none, since there is no store on disk."""
        return {}

    def thaw(self) -> None:
        """Do nothing at the end of a commit."""

    def forget(self) -> None:
        """Fail: a replica in memory has no peer that could send it a snapshot."""
        raise AssertionError("a replica in memory cannot install a snapshot")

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
        """Remove `key` if it exists. Return whether it existed."""
        old = self._live.pop(key, None)
        if old is None:
            return False
        if self._views:
            self._record_undo(key, old)
        self._keys.remove(key)
        return True

    def walk(
        self, start: bytes = b"", before: bytes | None = None, reverse: bool = False
    ) -> Generator[Pair, None, None]:
        """Return the pairs with start <= key < before, in order or in reverse order. None as `before` is no limit.

        Nothing may be applied until the reader has closed this generator.
        """
        live = self._live
        return ((key, live[key]) for key in self._keys.irange(start, before, (True, False), reverse))

    pairs = walk
    """The same here. `OverlaidPairs.walk` differs: it also returns removed keys."""

    def read_view(self, start: bytes, end: bytes) -> ReadView:
        """Return all pairs with start <= key <= end, as they are now."""
        view = ReadView(self, start, end, self._version)
        self._views.append(view)
        return view

    def _record_undo(self, key: bytes, old: bytes | None) -> None:
        records = self._replaced.setdefault(key, [])
        if records and records[-1][0] > self._views[-1].version:
            return  # every open cut reads that note or an older one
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
        """Drop up to `count` notes that no open cut needs. Return whether there were any.

        Each write drops a few. Closing a cut does not drop them all at once, since there may be hundreds of thousands.
        """
        oldest = self._views[0].version if self._views else self._version
        dropped = False
        while count and self._undo_log and self._undo_log[0][0] <= oldest:
            version, key, size = self._undo_log.popleft()
            records = self._replaced[key]
            assert records[0][0] == version, "notes of a key are dropped in the order in which they were made"
            del records[0]
            if not records:
                del self._replaced[key]
            self._undo_bytes -= size
            count -= 1
            dropped = True
        return dropped

    def _walk(self, start: bytes, end: bytes, inclusive: bool, version: int) -> Iterator[tuple[bytes, bytes | None]]:
        """Return the keys from `start` (`start` itself only if `inclusive`) to `end`, with their values at `version`.

        The value is None for a key that did not exist then. The store must not change during the iteration.
        """
        bounds = (inclusive, True)
        live, replaced = self._live, self._replaced
        if not replaced:
            for key in self._keys.irange(start, end, bounds):
                yield key, live[key]
            return
        for key in _merged(self._keys.irange(start, end, bounds), replaced.irange(start, end, bounds)):
            value = live.get(key)
            for undo_version, old in replaced.get(key, ()):
                if undo_version > version:
                    value = old
                    break
            yield key, value


def _merged(left: Iterator[bytes], right: Iterator[bytes]) -> Iterator[bytes]:
    """Merge two ascending sequences into one that contains each key once."""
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
