"""The latest changes of a group's pairs, in log order. Each replica keeps them in memory for watchers. Pure."""

from bisect import bisect_right
from collections.abc import Callable

from madkv.limits import CHANGE_OVERHEAD_BYTES, CHANGES_BYTES_MAX, CHANGES_RESPONSE_BYTES_MAX, CHANGES_SCANNED_MAX
from madkv.wire.changes import OVERHEAD_BYTES, Change, Entry


class WatchHistory:
    """Changes by the log entries that made them. The oldest entries are dropped when the size exceeds `bytes_max`."""

    def __init__(self, horizon: int = 0) -> None:
        self.horizon = horizon
        """All changes after this index are here."""
        self.added: Callable[[list[Change] | None], None] = _ignore
        """Called with the changes of each entry; with None after a snapshot, and when the group owns other keys."""
        # Parallel lists, oldest first. Items before `_first` no longer count, and are removed many at a time.
        self._indexes: list[int] = []
        self._changed: list[list[Change]] = []
        self._sizes: list[int] = []
        self._first = 0
        self.bytes_max = CHANGES_BYTES_MAX
        self.scanned_max = CHANGES_SCANNED_MAX
        """The number of changes that are examined for one answer. A single entry may have more."""
        self.count = 0
        """The number of changes."""
        self.size_bytes = 0
        """The approximate memory for them."""

    def add(self, index: int, changed: list[Change]) -> None:
        """Add the changes that the entry at `index` made. The list must not change afterwards."""
        size = OVERHEAD_BYTES * len(changed)
        for key, value in changed:
            size += len(key) if value is None else len(key) + len(value)
        if size > CHANGES_RESPONSE_BYTES_MAX:
            self._forget_all(index)  # They do not fit into an answer, and no answer ends inside an entry.
        else:
            size += CHANGE_OVERHEAD_BYTES * len(changed)
            self._indexes.append(index)
            self._changed.append(changed)
            self._sizes.append(size)
            self.size_bytes += size
            self.count += len(changed)
            if self.size_bytes > self.bytes_max:
                self._forget_oldest()
        self.added(changed)

    def clear(self, horizon: int) -> None:
        """Drop everything, since the pairs now come from a snapshot that covers the log up to `horizon`."""
        self._forget_all(horizon)
        self.added(None)

    def _forget_all(self, horizon: int) -> None:
        self.horizon = horizon
        self._indexes, self._changed, self._sizes = [], [], []
        self._first = self.count = self.size_bytes = 0

    def after(self, index: int, start: bytes, before: bytes | None, bytes_max: int) -> tuple[list[Entry], int | None]:
        """Return the changes with start <= key < before of entries after `index`, which must not be less than
        `horizon`.

        The second value is the last entry that was examined, or None if there are no later ones. An answer ends with
        the entry that reaches `bytes_max`, or before one that would not fit into the largest answer.
        """
        found: list[Entry] = []
        size = looked_at = 0
        at = bisect_right(self._indexes, index, self._first)
        while at < len(self._indexes):
            if size >= bytes_max or looked_at >= self.scanned_max:
                return found, self._indexes[at - 1]
            changed = self._changed[at]
            looked_at += len(changed)
            wanted = [each for each in changed if start <= each[0] and (before is None or each[0] < before)]
            if wanted:
                size += sum(OVERHEAD_BYTES + len(key) + len(value or b"") for key, value in wanted)
                if found and size > CHANGES_RESPONSE_BYTES_MAX:
                    return found, self._indexes[at - 1]
                found.append((self._indexes[at], wanted))
            at += 1
        return found, None

    def _forget_oldest(self) -> None:
        while self.size_bytes > self.bytes_max:
            self.size_bytes -= self._sizes[self._first]
            self.horizon = self._indexes[self._first]
            self.count -= len(self._changed[self._first])
            self._changed[self._first] = []
            self._first += 1
        if self._first > len(self._indexes) // 2:
            for each in (self._indexes, self._changed, self._sizes):
                del each[: self._first]
            self._first = 0


def _ignore(changed: list[Change] | None) -> None:
    """Do nothing: there are no watches."""
