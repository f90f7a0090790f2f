"""An in-memory index of the on-disk log's terms, configurations and sizes, which saves disk reads."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from madkv.limits import KIB
from madkv.raft.configuration import Configuration
from madkv.raft.messages import ENTRY_OVERHEAD_BYTES, Entry, EntryKind


class LogIndex:
    """Metadata of the entries from `snapshot_index` to `last_index` inclusive.

    Terms are run-length encoded, since they rarely change.
    """

    RUN_ENTRIES = 64

    def __init__(self, snapshot_index: int, snapshot_term: int, configuration: Configuration) -> None:
        self.snapshot_index = snapshot_index
        self.last_index = snapshot_index
        self._starts = [snapshot_index]
        self._terms = [snapshot_term]
        self._sizes = _Sizes(snapshot_index)
        self.configurations: list[tuple[int, Configuration]] = [(snapshot_index, configuration)]
        """(index, configuration): first the one in effect at `snapshot_index`, then those in the log."""

    @property
    def snapshot_term(self) -> int:
        """The term of the entry at `snapshot_index`."""
        return self._terms[0]

    @property
    def log_bytes(self) -> int:
        """The approximate size of the entries after `snapshot_index`."""
        return self._sizes.size_bytes

    def bytes_between(self, after: int, last: int) -> int:
        """Return the approximate size of the entries after `after`, up to `last`. Only those in the log count."""
        return self._sizes.total_at(last) - self._sizes.total_at(after)

    def term_of(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is outside the log."""
        if not self.snapshot_index <= index <= self.last_index:
            return None
        if index >= self._starts[-1]:
            return self._terms[-1]  # the common case
        return self._terms[bisect_right(self._starts, index) - 1]

    def configuration_at(self, index: int) -> Configuration:
        """Return the latest configuration at or before `index`."""
        return next(configuration for at, configuration in reversed(self.configurations) if at <= index)

    def append(self, entry: Entry) -> None:
        """Append an entry, first truncating the log at its index."""
        self.extend((entry,))

    def extend(self, entries: Sequence[Entry]) -> None:
        """Append one or more consecutive entries, first truncating the log at the first one's index."""
        if entries[0].index <= self.last_index:
            self._truncate(entries[0].index)
        last_index, last_term, size = self.last_index, self._terms[-1], 0
        for entry in entries:
            last_index += 1
            assert entry.index == last_index, "the log has no gaps"
            size += len(entry.payload)
            if entry.term != last_term:
                last_term = entry.term
                self._starts.append(last_index)
                self._terms.append(last_term)
            if entry.kind is EntryKind.CONFIGURATION:
                self.configurations.append((last_index, Configuration.decode(entry.payload)))
        self.last_index = last_index
        self._sizes.append(last_index, size + len(entries) * ENTRY_OVERHEAD_BYTES)

    def append_run(self, count: int, payload_bytes: int) -> None:
        """Append up to RUN_ENTRIES operations of the last entry's term, whose payloads total `payload_bytes`."""
        self.last_index += count
        self._sizes.append(self.last_index, payload_bytes + count * ENTRY_OVERHEAD_BYTES)

    def compaction_point(self, entries_kept: int, bytes_kept: int) -> int:
        """Return the index up to which to compact so that at most about this many entries and bytes remain."""
        return max(self.snapshot_index, self.last_index - entries_kept, self._sizes.compaction_point(bytes_kept))

    def compact(self, index: int) -> None:
        """Discard the entries up to `index`, which becomes the snapshot's last entry."""
        term, configuration = self.term_of(index), self.configuration_at(index)
        assert term is not None
        runs = [(at, other) for at, other in zip(self._starts, self._terms, strict=True) if at > index]
        self._starts = [index, *(at for at, _ in runs)]
        self._terms = [term, *(other for _, other in runs)]
        self.configurations = [(index, configuration), *(each for each in self.configurations if each[0] > index)]
        self.snapshot_index = index
        self._sizes.compact(index)

    def _truncate(self, first: int) -> None:
        assert first > self.snapshot_index
        self.last_index = first - 1
        self._sizes.truncate(self.last_index)
        while self._starts[-1] >= first:
            self._starts.pop()
            self._terms.pop()
        while self.configurations[-1][0] >= first:
            self.configurations.pop()


class _Sizes:
    """Cumulative entry sizes, sampled at certain indexes (*marks*) and interpolated in between."""

    MARK_ENTRIES = 64
    MARK_BYTES = 64 * KIB
    """A new mark is set after this many entries or bytes, whichever comes first."""

    def __init__(self, index: int) -> None:
        # Totals have an arbitrary origin. The first mark is at or before the start of the log.
        self._indexes = [index]
        self._totals = [0]
        self._last_index = index
        self._total = 0

    @property
    def size_bytes(self) -> int:
        """Total size since the first mark."""
        return self._total - self._totals[0]

    def append(self, index: int, size_bytes: int) -> None:
        """Account for new entries up to `index`."""
        self._last_index = index
        self._total += size_bytes
        if index - self._indexes[-1] >= self.MARK_ENTRIES or self._total - self._totals[-1] >= self.MARK_BYTES:
            self._indexes.append(index)
            self._totals.append(self._total)

    def truncate(self, last_index: int) -> None:
        """Discard everything after `last_index`."""
        self._total = self.total_at(last_index)
        self._last_index = last_index
        kept = max(1, bisect_right(self._indexes, last_index))
        del self._indexes[kept:], self._totals[kept:]

    def compact(self, index: int) -> None:
        """Discard everything before `index`."""
        total = self.total_at(index)
        gone = bisect_right(self._indexes, index)
        self._indexes[:gone], self._totals[:gone] = [index], [total]

    def compaction_point(self, bytes_kept: int) -> int:
        """Return the first mark that is followed by at most `bytes_kept` bytes, or else the last mark."""
        return self._indexes[min(bisect_left(self._totals, self._total - bytes_kept), len(self._indexes) - 1)]

    def total_at(self, index: int) -> int:
        """Return the cumulative size at `index`, or at the nearer end of the log if it is outside."""
        after = bisect_left(self._indexes, index)
        if after == len(self._indexes):
            next_index, next_total = self._last_index, self._total
        else:
            next_index, next_total = self._indexes[after], self._totals[after]
        if next_index <= index or after == 0:
            return next_total
        index_before, total_before = self._indexes[after - 1], self._totals[after - 1]
        share = (index - index_before) / (next_index - index_before)
        return total_before + int((next_total - total_before) * share)
