"""The reading half of the LMDB store (`durable.py`). All its methods belong to the reactor thread.

An LMDB reader sees the state either before or after a commit. Both are correct, since the overlay holds everything
newer, provided that a commit deletes nothing that the reactor thread may read before `written`. Compacted entries are
therefore deleted by later commits, and so are the tables that a snapshot has replaced.

A node has 126 reader slots, which programs such as `mdb_stat` share. Applying an entry cannot fail for lack of one, so
the replica's own reader always has a slot. While that reader is closed, py-lmdb keeps the slot as a spare transaction.
Each step of a view needs a further slot, and gets Busy if there is none. The methods that run on other threads read
within a write transaction, which needs no slot.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import Any

import lmdb

from madkv.errors import Busy
from madkv.raft.messages import Entry
from madkv.storage.checked_table import CheckedTable
from madkv.storage.data_file import DataFile
from madkv.storage.live_file import LiveFile
from madkv.storage.log_table import read_entries
from madkv.storage.meta_table import MetaTable
from madkv.storage.overlay import Changed, Counted, IsLate, Lookup, Run, Walk
from madkv.storage.read_views import ReadViews
from madkv.storage.reader import Reader
from madkv.storage.records import INDEX_BY_KEY, Damaged, damage_in
from madkv.storage.snapshot import SnapshotReader
from madkv.storage.state import StoredState
from madkv.storage.stored_snapshots import records_in, sessions_in, snapshot_in
from madkv.storage.sums import Audit
from madkv.storage.tables import Tables
from madkv.storage.views import TransactionView, reading

STEP_SECONDS = 0.01
"""How long one step of emptying a table may take. In a file that is opened for random access, the same holds for
reading and for trimming the log.
"""


class DurableReads(StoredState):
    """Reads a store's log, pairs and sessions. `DurableStorage` opens the store, and sets these attributes."""

    file: DataFile
    read_views: ReadViews
    _path: Path
    _env: lmdb.Environment
    _live_file: LiveFile
    _tables: Tables
    _meta_table: MetaTable
    _log_table: Any
    _pairs: CheckedTable
    _sessions: CheckedTable
    _held: Sequence[Entry]
    """The end of the log, which is in the front log. It is read from memory."""
    _reader: Reader | None = None
    _on_miss: Callable[[bytes], None] | None = None

    # --- LogReader ----------------------------------------------------------------------------------------------------

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries `first` to `last`, stopping after the one that reaches `bytes_max`. Raises Damaged.

        The old entries that a lagging peer needs may not be cached. In a file that is read one page at a time, this
        therefore stops early once it has taken STEP_SECONDS.
        """
        found: list[Entry] = []
        stored_last = min(last, self._held[0].index - 1) if self._held else last
        if first <= stored_last:
            with reading(self._path), self._read().cursor(db=self._log_table) as cursor:
                found = read_entries(cursor, first, stored_last, bytes_max, self._step_deadline())
        if stored_last < (index := first + len(found)) <= last:
            size = sum([entry.size_bytes for entry in found])
            for entry in self._held[index - stored_last - 1 : last - stored_last]:
                if found and size >= bytes_max:
                    break
                found.append(entry)
                size += entry.size_bytes
        return found

    # --- Pairs and sessions, as of applied_index or later -------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None. Raises Damaged."""
        try:
            return self._pairs.get(self._read(), key)
        except (lmdb.Error, Damaged) as error:  # `reading`, inlined because this runs for every write
            raise damage_in(self._path, error) from None

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists, without reading a long value. Raises Damaged."""
        try:
            return self._pairs.exists(self._read(), key)
        except (lmdb.Error, Damaged) as error:
            raise damage_in(self._path, error) from None

    def watch_misses(self, on_miss: Callable[[bytes], None] | None) -> None:
        """Have `get` and `exists` report the next key that they do not find, and some later ones. None ends that."""
        self._on_miss = self._pairs.on_miss = on_miss
        self._pairs.changed()  # A miss in the remembered gap would not be reported.

    def walk(
        self, start: bytes = b"", before: bytes | None = None, reverse: bool = False, changed: Changed = ((), ())
    ) -> Walk:
        """Yield the keys with start <= key < before and their values, in ascending or descending order.

        A `before` of None means unbounded. The values of `changed` keys are not read, and are yielded as None. The
        generator is valid until `release_reader`. Raises Damaged.
        """
        with reading(self._path):
            yield from self._pairs.walk(self._read(), start, before, reverse, *changed)

    def run(self, start: bytes, before: bytes | None, count: int) -> Run | None:
        """Return the first `count` keys and values of an ascending `walk`, or None if the caller must use `walk`."""
        try:
            return self._pairs.run(self._read(), start, before, count)
        except lmdb.Error, Damaged:  # Only the walk can tell whether the damaged record is needed.
            return None

    def count_keys(self, start: bytes, before: bytes | None, keys_max: int, is_late: IsLate) -> Counted | None:
        """Implement `PairStore.count_keys`. Raises Damaged."""
        with reading(self._path):
            return None if self._pairs.holes else self._pairs.count_keys(self._read(), start, before, keys_max, is_late)

    def open_view(self) -> TransactionView:
        """Open a view for reading ahead on another thread. Close it on this one. Raises Busy."""
        generation = self._meta.generation
        was_reading, has_pieces = self._reader is not None, self._tables.pieces[generation].size_bytes > 0
        try:
            txn = self._open_reader()
            return TransactionView(txn, self._pairs, self._sessions, self._live_file, has_pieces, generation)
        finally:
            if not was_reading:
                self.release_reader()

    @property
    def data_bytes(self) -> int:
        """Size of the pages that hold pairs and sessions, roughly the size of a snapshot."""
        with reading(self._path):
            return self._tables.state_bytes(self._read(), self._meta.generation)

    def open_pairs(self, start: bytes = b"") -> tuple[Iterator[tuple[bytes, bytes]], Callable[[], None]]:
        """Return the pairs from `start` on as of `applied_index` or later, and a function that closes their view.

        The pairs come from the tables that the reactor thread uses, since the overlay is relative to those. Raises Busy
        if no reader slot is free. Reading them raises like a ReadView.
        """
        with self.read_views.opening(self._open_reader) as (view, _):
            return view.records(self._pairs, start), view.close

    def sessions(self) -> list[tuple[bytes, bytes]]:
        """Return the sessions table without the expiry indexes, for start-up. Raises Damaged."""
        with reading(self._path), self._latest() as txn:
            return sessions_in(txn, self._sessions, self._path, self.journal)

    def row(self, key: bytes) -> bytes | None:
        """Return a row of the sessions table, or None. Raises Damaged."""
        try:
            return self._sessions.get(self._read(), key)
        except (lmdb.Error, Damaged) as error:
            raise damage_in(self._path, error) from None

    def open_rows(self) -> Lookup:
        """Like `open_pairs`, for lookups in the index of deadlines by key."""
        with self.read_views.opening(self._open_reader) as (view, _):
            return view.lookup(self._sessions, INDEX_BY_KEY), view.close

    def rows(self, start: bytes) -> Generator[tuple[bytes, bytes]]:
        """Yield the rows of the sessions table from `start` on. Valid until `release_reader`. Raises Damaged."""
        return records_in(self._read(), self._sessions, self._path, start)

    def has_sums(self) -> bool:
        """Return whether both tables have complete sums, or get them with the next flush. Raises Damaged."""
        with reading(self._path), self._latest() as txn:
            sums = self._tables.sums[self._meta.generation]
            return all(each.adopted is not None or each.get(txn).is_complete for each in sums)

    def audit(self, table: int) -> Audit:
        """Begin to verify the sum of the table PAIRS or SESSIONS. Views that are opened later take the steps."""
        return Audit(table, self._tables.sums[self._meta.generation][table])

    def open_snapshot(self, chunk_bytes: int | None = None) -> SnapshotReader:
        """Open a snapshot at the durable applied index.

        Head and data are those of one commit. An in-memory index could cover operations that are applied but not
        yet flushed, which the receiver would then never see. And between a commit and `written`, memory still holds the
        previous configuration, or refers to tables that a snapshot has replaced.

        Raises Busy if no reader slot is free.
        """
        with self.read_views.opening(self._open_reader) as (view, txn):
            meta = self._meta_table.meta(txn)
            # A journal that is not in memory yet has just been written, so its pages are cached.
            journal = self.journal if meta.applied_index == self.applied_index else None
            journal = journal or self._meta_table.journal(txn)
            head, tables = snapshot_in(view, txn, self._tables, meta, journal)
        try:
            return SnapshotReader(head, tables, chunk_bytes, view.close)
        except BaseException:
            view.close()
            raise

    # --- Read transactions --------------------------------------------------------------------------------------------

    def release_reader(self) -> None:
        """Close the current read transaction, so that the next read sees later commits."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _read(self) -> Reader:
        if self._reader is None:
            self._reader = Reader(self._env)
        return self._reader

    def _open_reader(self) -> Reader:
        """Open a read transaction that outlives the call. Raises Busy."""
        # One reader slot is reserved for the replica's own reader. Open that first, so the new one cannot take it.
        self._read()
        return Reader(self._env)

    @contextmanager
    def _latest(self) -> Iterator[Reader]:
        """Yield a transaction that sees the latest commit or, if no slot is free, the replica's own reader."""
        try:
            txn = Reader(self._env)
        except Busy:
            txn = self._read()
        try:
            yield txn
        finally:
            if txn is not self._reader:
                txn.close()

    def _step_deadline(self) -> float | None:
        return monotonic() + STEP_SECONDS if self.file.is_random_access else None
