"""What readers see: the pairs without the hidden keys (`madkv.state.expiry`), now or as of an earlier moment."""

from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from itertools import repeat
from typing import Any

from madkv.limits import SCAN_PAGE_BYTES, SCAN_PAGE_PAIRS
from madkv.state.executor import Executor
from madkv.state.expiry import deadline_in, is_expired
from madkv.wire.transactions import Pair
from madkv.wire.ttls import LEASED, NO_TTL

HIDDEN_STEPS, EXAMINED_BYTES = 4, 256
"""A page of a scan examines a limited number of keys, but a hidden key also costs an index lookup and a read of its
value. So that the limit covers this work, a walk yields a hidden key HIDDEN_STEPS times, and once more for every
EXAMINED_BYTES of its value.
"""
Walked = tuple[bytes, bytes | None]


class VisiblePairs:
    """The read methods of an OverlaidPairs or a MemoryStore, for which hidden keys do not exist."""

    def __init__(self, pairs: Any, executor: Executor) -> None:
        self._pairs = pairs
        self._executor = executor
        self._is_hidden = executor.expiry.is_hidden

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        return None if self._is_hidden(key) else self._pairs.get(key)

    def exists(self, key: bytes) -> bool:
        """Return whether `key` exists."""
        return not self._is_hidden(key) and self._pairs.exists(key)

    def walk(self, start: bytes = b"", before: bytes | None = None, reverse: bool = False) -> Generator[Walked]:
        """Like `OverlaidPairs.walk`. Hidden keys have the value None."""
        with closing(self._pairs.walk(start, before, reverse)) as walk:
            yield from _masked(walk, self._is_hidden)

    def pairs(self, start: bytes = b"", before: bytes | None = None) -> Generator[Pair]:
        """Return the pairs with start <= key < before. One step may skip any number of keys, so servers use `walk`."""
        with closing(self.walk(start, before)) as walk:
            yield from ((key, value) for key, value in walk if value is not None)

    def count(self, start: bytes, end: bytes) -> int:
        """Return an upper bound on the number of keys from `start` to `end` inclusive. Only in memory."""
        return int(self._pairs.count(start, end))

    def read_view(self, start: bytes, end: bytes) -> "ScanView":
        """Open a view of the current pairs with start <= key <= end. Only in memory."""
        return ScanView(self._pairs, self._executor, self._pairs.read_view(start, end), {})


class _View:
    """A store's read view, together with the deadlines, the watermark and the pins of the same moment."""

    def __init__(self, pairs: Any, executor: Executor, view: Any, attached: dict[bytes, int]) -> None:
        """`attached` is the result of `Leases.deadlines`. It may be empty if nobody calls `deadline_of`."""
        expiry = executor.expiry
        self._view = view
        self._attached = attached
        self._has_deadlines = bool(attached or expiry.count)
        try:
            self._get_row, self._close_index = pairs.open_index() if expiry.count else ({}.get, lambda: None)
        except BaseException:  # such as Busy, if no reader slot is free
            view.close()
            raise
        self._watermark_ms = expiry.watermark_ms
        self._pins = executor.prepared.copy_before(expiry.watermark_ms) if expiry.has_hidden else None

    def _is_hidden(self, key: bytes) -> bool:
        pins = self._pins
        return pins is not None and is_expired(key, deadline_in(self._get_row, key), self._watermark_ms, pins)

    def deadline_of(self, key: bytes) -> int:
        """Return the deadline that a visible key had, or NO_TTL, or LEASED."""
        return self._attached.get(key) or deadline_in(self._get_row, key)

    def deadlines_of(self, page: list[Pair]) -> list[int]:
        """Return `deadline_of` for each key of a page. This is fast if no key of the group had a deadline."""
        return [self.deadline_of(key) for key, _ in page] if self._has_deadlines else [NO_TTL] * len(page)

    def close(self) -> None:
        """Release the view."""
        self._view.close()
        self._close_index()


class ScanView(_View):
    """A `storage.memory.ReadView` without hidden keys."""

    @property
    def done(self) -> bool:
        """Whether the last page has been read."""
        return bool(self._view.done)

    def page(self, bytes_max: int = SCAN_PAGE_BYTES, pairs_max: int = SCAN_PAGE_PAIRS) -> list[Pair]:
        """Return the next page, which may be empty. Raises ScanExpired."""
        return [pair for pair in self._view.page(bytes_max, pairs_max) if not self._is_hidden(pair[0])]


class BackupView(_View):
    """The pairs on disk as of one applied entry. Use it on one thread at a time, and finish before calling `close`."""

    def __iter__(self) -> Iterator[Walked]:
        """Yield the keys in order. The value is None if the key is hidden or attached to a lease. Iterate only once."""
        attached = self._attached
        if self._pins is None and not attached:
            return iter(self._view)
        return _masked(self._view, lambda key: attached.get(key) == LEASED or self._is_hidden(key))


def _masked(walk: Iterable[Walked], is_hidden: Callable[[bytes], bool]) -> Iterator[Walked]:
    for key, value in walk:
        if value is not None and is_hidden(key):
            yield from repeat((key, None), HIDDEN_STEPS + len(value) // EXAMINED_BYTES)
        else:
            yield key, value
