"""The Raft log: a durable prefix on disk, followed by an unstable suffix in memory.

`LogReader` reads the durable part from storage. `RaftLog` adds an in-memory tail, which holds all unpersisted entries
and caches recent persisted ones for replication.
"""

from typing import Protocol

from madkv.errors import MadKVError
from madkv.raft.messages import ENTRY_OVERHEAD_BYTES, Entry


class OldCopy(MadKVError):
    """The leader's log lacks a committed entry. Some replica has lost it, and then helped to elect that leader."""


CAUSES_OF_LOSS = (
    "a replica of this group was started on an old copy of its directory, or has voted with a damaged front file"
)


class LogReader(Protocol):
    """The log on disk. Entries up to and including `snapshot_index` have been compacted."""

    @property
    def snapshot_index(self) -> int:
        """Index of the last entry that the snapshot covers; 0 if there is no snapshot."""

    @property
    def snapshot_term(self) -> int:
        """Term of the entry at `snapshot_index`."""

    @property
    def last_index(self) -> int:
        """Index of the last entry on disk, or `snapshot_index` if there is none."""

    def term_of(self, index: int) -> int | None:
        """Return the term at `index`, which may be `snapshot_index`, or None if the entry is not on disk."""

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return at least one of the entries `first` to `last`, and none after the one that reaches `bytes_max`."""


class RaftLog:
    """The contiguous entries from `first_index` to `last_index`.

    Entries up to `taken_index` have been handed to the disk, and those up to `stable_index` are durable: stable_index
    <= taken_index <= last_index. These decrease only when a conflicting suffix is truncated.
    """

    def __init__(self, reader: LogReader) -> None:
        self._reader = reader
        self._tail: list[Entry] = []
        self._tail_first = reader.last_index + 1
        self._tail_bytes = 0
        self._note_end()
        self.stable_index = reader.last_index
        self.taken_index = reader.last_index

    @property
    def first_index(self) -> int:
        """The first index after the compacted prefix. That entry may not exist yet."""
        return self._reader.snapshot_index + 1

    def _note_end(self) -> None:
        """Recompute `last_index` and `last_term` after the tail has changed. `append` updates them directly."""
        self.last_index = self._tail_first + len(self._tail) - 1
        """Index of the last entry, or `first_index` - 1 if the log is empty."""
        last_term = self.term_of(self.last_index)
        assert last_term is not None
        self.last_term = last_term
        """Term of the last entry; 0 if there are neither entries nor a snapshot."""

    def term_of(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is compacted or beyond the end of the log.

        Two logs with the same term at an index are identical up to that index (Log Matching, section 5.3).
        """
        if index >= self._tail_first:
            at = index - self._tail_first
            return self._tail[at].term if at < len(self._tail) else None
        if index == 0 and self._reader.snapshot_index == 0:
            return 0
        return self._reader.term_of(index)

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up-to-date as this log (section 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    @property
    def last_on_disk_only(self) -> int:
        """The index up to which entries must be read from the disk."""
        return self._tail_first - 1

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries `first` to `last` inclusive, stopping after the one that reaches `bytes_max`; at least one."""
        assert first <= last <= self.last_index
        if first < self._tail_first:
            assert self.first_index <= first
            return self._reader.entries(first, min(last, self._tail_first - 1), bytes_max)
        begin = first - self._tail_first
        if first == last:
            return [self._tail[begin]]
        end = begin
        size = 0
        while size < bytes_max and end <= last - self._tail_first:
            size += self._tail[end].size_bytes
            end += 1
        return self._tail[begin:end]

    def append(self, entry: Entry) -> None:
        """Append an entry."""
        assert entry.index == self.last_index + 1
        assert entry.term >= self.last_term
        self._tail.append(entry)
        self._tail_bytes += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self.last_index, self.last_term = entry.index, entry.term

    def truncate(self, first: int) -> None:
        """Remove entry `first` and its successors, which conflict with the leader's log (section 5.3)."""
        assert self.first_index <= first <= self.last_index
        if first <= self.taken_index:
            self.taken_index = first - 1
            self.stable_index = min(self.stable_index, first - 1)
        if first < self._tail_first:
            self._tail.clear()
            self._tail_first = first
            self._tail_bytes = 0
        else:
            removed = self._tail[first - self._tail_first :]
            del self._tail[first - self._tail_first :]
            self._tail_bytes -= sum(entry.size_bytes for entry in removed)
        self._note_end()

    def take_unpersisted(self, last: int) -> list[Entry]:
        """Return the entries up to `last` that have not been handed to the disk, and advance `taken_index`.

        On disk they replace the suffix that starts at their first index.
        """
        assert self.taken_index >= self._tail_first - 1
        last = max(last, self.taken_index)
        taken = self._tail[self.taken_index + 1 - self._tail_first : last + 1 - self._tail_first]
        self.taken_index = last
        return taken

    def persisted(self, last_index: int, term: int) -> None:
        """Advance `stable_index` to `last_index`, provided that the entry there still has this term.

        Suppose entries 5 to 7 of term 1 are being written when a new leader replaces them with 5 and 6 of term 2.
        Without the check, the completion of the first write would acknowledge entries of term 2 that are not on disk.
        """
        if self.stable_index < last_index <= self.taken_index and self.term_of(last_index) == term:
            self.stable_index = last_index

    def snapshot_installed(self, snapshot_index: int, *, keeps_suffix: bool) -> None:
        """Adopt a snapshot that the disk has installed.

        `keeps_suffix` means that this log contained the snapshot's last entry, so later entries are retained. Entries
        that were already handed to the disk are still there. But if the snapshot's last entry had not been handed over,
        the disk has discarded its log, and the later entries must still be written: acknowledgements may be waiting for
        them.
        """
        assert self._reader.snapshot_index == snapshot_index
        if not keeps_suffix or self.taken_index < snapshot_index:
            assert self._reader.last_index == snapshot_index
            kept = self._tail[max(0, snapshot_index + 1 - self._tail_first) :] if keeps_suffix else []
            self._tail = kept
            self._tail_first = snapshot_index + 1
            self._tail_bytes = sum(entry.size_bytes for entry in kept)
            self._note_end()
            self.taken_index = snapshot_index
        self.stable_index = max(min(self.stable_index, self.taken_index), snapshot_index)

    def forget(self, applied_index: int, bytes_kept: int) -> None:
        """Evict the oldest entries that are both durable and applied, until about `bytes_kept` remain in memory."""
        if self._tail_bytes <= bytes_kept * 5 // 4:
            return  # Evict in bulk, since each eviction shifts all remaining entries.
        last = min(self.stable_index, applied_index)
        count = 0
        while self._tail_bytes > bytes_kept and self._tail_first + count <= last:
            self._tail_bytes -= self._tail[count].size_bytes
            count += 1
        if count:
            del self._tail[:count]
            self._tail_first += count
