"""The LMDB store: log, hard state, pairs and sessions. Each commit is one synced transaction.

Threading: `write`, `stage` and `install` block on the disk. They may run on any thread, one at a time, and no
transaction outlives its call. All other methods belong to the reactor thread and never wait for a commit. They reflect
a commit once `written` has been called for it. On PyPy they do wait, because py-lmdb's CFFI module holds one lock for
all calls, including the commit.

An LMDB reader sees the state either before or after a commit. Both are correct, since the overlay holds everything
newer, provided that a commit deletes nothing that the reactor thread may read before `written`. Compacted entries are
therefore deleted by later commits, and tables replaced by a snapshot are emptied by the next flush, snapshot or start.

Reader slots: applying an entry cannot fail for lack of one, so the replica's own reader always has a slot. While that
reader is closed, py-lmdb keeps the slot as a spare transaction. Backups and snapshots need further slots, and get Busy
if there is none. The methods that run on other threads read within a write transaction, which needs no slot.

Tables: `meta` holds the hard state, `Meta`, the directory's identity and any flush journal; `log.N` the entries by
index; `pairs.N` and `sessions.N` generation N of the replicated state. A snapshot is staged in the inactive generation
and activated by flipping the number in `Meta`. The log has a separate generation, since it may outlive a snapshot
installation.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import Any, TypeVar

import attrs
import lmdb

from madkv.errors import Busy, ProtocolError
from madkv.histogram import ENTRIES, Histogram
from madkv.levels import LEVEL_KEY, decode_level
from madkv.raft.configuration import Configuration
from madkv.raft.messages import Entry, HardState
from madkv.storage.batch import NO_CHANGES, Batch, Table
from madkv.storage.data_file import SIZE_CHECK_BYTES, DataFile, room, table_bytes
from madkv.storage.directory import DATA_FILE, IDENTITY_FILE, Directory, Identity, write_durably
from madkv.storage.environment import MANAGER_MAP_BYTES, Unavailable, is_system_error
from madkv.storage.files import is_disk_full, length
from madkv.storage.journal import JOURNAL_PREFIX, Journal, decode_journal, encode_journal
from madkv.storage.log_scan import scan_log
from madkv.storage.overlay import Changed, Lookup, Walk, with_changes
from madkv.storage.reader import Reader
from madkv.storage.records import (
    EXPIRY_KEY,
    INDEX_START,
    Damaged,
    DiskFull,
    Meta,
    StoreFailed,
    decode_entry,
    decode_hard_state,
    decode_meta,
    encode_entry,
    encode_hard_state,
    encode_meta,
    index_key,
    seal,
    unseal,
)
from madkv.storage.room import MANAGER_RESERVE_BYTES_MIN, RESERVE_BYTES_MIN, Room
from madkv.storage.scatter import rewritten_pages
from madkv.storage.snapshot import PAIRS, SESSIONS, SnapshotHead, SnapshotReader, records_of
from madkv.storage.state import StoredState

COMMIT_PAGES, RECORD_PAGES = 32, 8
"""Upper bounds on the pages that a commit adds: COMMIT_PAGES for the table roots and the free list, and RECORD_PAGES
per record, which exceeds the depth of any tree of this size. A page is 4 KiB on most systems and 16 KiB on Apple's.
"""
REMOVED_ENTRIES_MAX = 512
"""The maximum number of compacted entries that one commit deletes, or twice the number of its new entries if that is
more. Deleting a long log is thus spread over several short commits, and the table still does not grow.
"""
DIRECT_PAGES = 256
"""A flush that would rewrite at least this many pages is written as a journal, if its batch allows that. At 3,000 IOPS,
these pages take less than a tenth of a second.
"""
TABLES = (b"meta", b"log.0", b"log.1", b"pairs.0", b"sessions.0", b"pairs.1", b"sessions.1")
HARD_STATE_KEY, META_KEY, IDENTITY_KEY = b"hard_state", b"meta", b"identity"
"""The keys of the `meta` table."""

T = TypeVar("T")


class DurableStorage(StoredState):
    """One replica's store, in a locked directory. It also serves as the Raft log's LogReader."""

    def __init__(
        self,
        directory: Directory,
        configuration: Configuration,
        *,
        sync: bool = True,
        shares: int = 1,
        direct_pages: int = DIRECT_PAGES,
    ) -> None:
        """Open the store, or create it with `configuration` as the group's initial configuration.

        `shares` is the number of servers' stores that this process has yet to open, which share its address space.

        Raises Damaged if files are missing, truncated or corrupt, StoreFailed if the disk is full, and Unavailable if
        the system denies a resource. `sync=False` is for tests that measure the cost of syncing, and
        `direct_pages=0` for those that want every flush that may be a journal to be one.
        """
        self._direct_pages = direct_pages
        self._directory = directory
        self._path = directory.path / DATA_FILE
        if not directory.is_new and not length(self._path):
            raise Damaged(f"{self._path} is missing or empty: this replica's data is gone")
        self.batch_entries = Histogram(ENTRIES)
        """Log entries per commit, for commits that have any."""
        self.has_long_values = False
        """Whether any pairs (those above about 2 KB) are on overflow pages. With a cold cache, even looking up the key
        of such a pair costs a disk read.
        """
        self.stored_pairs = 0, 0
        """The number of pairs in the table, and the size of its pages."""
        self._meta = Meta()
        self._reader: Reader | None = None
        map_bytes = MANAGER_MAP_BYTES if directory.identity.node.partition(".")[0] == "m" else None
        self._reserve_min = MANAGER_RESERVE_BYTES_MIN if map_bytes else RESERVE_BYTES_MIN
        self.file = DataFile(directory.path, sync=sync, map_bytes=map_bytes, shares=shares)
        self._env = self.file.environment
        try:
            if not directory.is_new:
                self.file.check()
            self._open_tables()
            if directory.is_new:
                with self.file.commit() as txn:
                    self._put_meta(txn, Meta(configuration=configuration, applied_configuration=configuration))
                    txn.put(HARD_STATE_KEY, seal(HARD_STATE_KEY, encode_hard_state(HardState())), db=self._meta_table)
                    txn.put(IDENTITY_KEY, seal(IDENTITY_KEY, self._identity()), db=self._meta_table)
                directory.made()
            with closing(Reader(self._env)) as txn:
                if self._sealed(txn, IDENTITY_KEY) != self._identity():
                    raise Damaged(
                        f"{self._path} does not belong to this directory: it was created with a different IDENTITY"
                    )
                self._meta = decode_meta(self._sealed(txn, META_KEY))
                hard_state = decode_hard_state(self._sealed(txn, HARD_STATE_KEY))
                super().__init__(hard_state, self._meta, self._journal_in(txn))
                self._choose_tables()
                self._first_stored = self._decoded(scan_log, txn, self._log_table, self._meta, self)
            with suppress(DiskFull):
                self._drop_other_generation()
        except lmdb.Error as error:
            self._env.close()
            if directory.is_new:
                raise StoreFailed(f"{self._path} cannot be created: {error} ({room(self._path)})") from None
            if is_system_error(error):
                raise Unavailable(f"{self._path} cannot be read: {error}") from None
            raise Damaged(f"{self._path} is damaged: {error}") from None
        except BaseException:
            self._env.close()
            raise

    def close(self) -> None:
        """Close the environment and unlock the directory."""
        self.release_reader()
        self._env.close()
        self._directory.close()

    @property
    def identity(self) -> Identity:
        """The directory's identity."""
        return self._directory.identity

    def change_identity(self, identity: Identity) -> None:
        """Reassign the store to another member: first in the data file, then in the IDENTITY file."""
        self._directory.identity = identity
        with self.file.commit() as txn:
            txn.put(IDENTITY_KEY, seal(IDENTITY_KEY, self._identity()), db=self._meta_table)
        write_durably(self._directory.path / IDENTITY_FILE, identity.to_json())

    # --- LogReader ----------------------------------------------------------------------------------------------------

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries `first` to `last`, stopping after the one that reaches `bytes_max`. Raises Damaged."""
        found: list[Entry] = []
        size = 0
        with self._reading(), self._read().cursor(db=self._log_table) as cursor:
            for key, record in cursor.iternext() if cursor.set_key(index_key(first)) else ():
                entry = decode_entry(key, record)
                if entry.index != first + len(found):
                    break
                found.append(entry)
                size += entry.size_bytes
                if size >= bytes_max or entry.index == last:
                    return found
        raise Damaged(f"the log lacks entry {first + len(found)}, although its last index is {self.last_index}")

    # --- Pairs and sessions, as of applied_index or later -------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None. Raises Damaged."""
        try:
            record = self._read().get(key, db=self._pairs_table)
            return None if record is None else unseal(key, record)
        except lmdb.Error as error:  # `_reading`, inlined because this runs for every write
            raise Damaged(f"{self._path} cannot be read: {error}") from None
        except Damaged as error:
            raise Damaged(f"{self._path}: {error}") from None

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists, without reading or checking its value. Raises Damaged."""
        try:
            with self._read().cursor(db=self._pairs_table) as cursor:
                found: bool = cursor.set_key(key)
        except lmdb.Error as error:
            raise Damaged(f"{self._path} cannot be read: {error}") from None
        return found

    def walk(
        self, start: bytes = b"", before: bytes | None = None, reverse: bool = False, changed: Changed = ((), ())
    ) -> Walk:
        """Yield the keys with start <= key < before and their values, in ascending or descending order.

        A `before` of None means unbounded. The values of `changed` keys are not read, and are yielded as None. The
        generator is valid until `release_reader`. Raises Damaged.
        """
        if before is not None and before <= start:
            return
        newer, older = changed
        with self._reading(), self._read().cursor(db=self._pairs_table) as cursor:
            if reverse:
                found = cursor.prev() if before is not None and cursor.set_range(before) else cursor.last()
                keys = cursor.iterprev
            else:
                found = cursor.set_range(start) if start else cursor.first()
                keys = cursor.iternext
            for key in keys(values=False) if found else ():
                if key < start or (before is not None and key >= before):
                    return
                yield key, None if key in newer or key in older else unseal(key, cursor.value())

    @property
    def data_bytes(self) -> int:
        """Size of the pages that hold pairs and sessions, roughly the size of a snapshot."""
        return sum(table_bytes(self._read().stat(table)) for table in (self._pairs_table, self._sessions_table))

    def open_pairs(self, start: bytes = b"") -> tuple[Iterator[tuple[bytes, bytes]], Callable[[], None]]:
        """Return the pairs from `start` on as of `applied_index` or later, and a function that closes the transaction.

        Close the transaction promptly. The pairs come from the tables that the reactor thread uses, since the overlay
        is relative to those. If a snapshot has just replaced these tables and `installed` is still pending, this
        transaction can still read them. Raises Busy if no reader slot is free.
        """
        txn = self._open_reader()
        return self._records(txn, self._pairs_table, start), txn.close

    def sessions(self) -> list[tuple[bytes, bytes]]:
        """Return the sessions table without the expiry indexes, for start-up. Raises Damaged."""
        with self._latest() as txn:
            return self._sessions_in(txn, self._sessions_table, self.journal)

    def _sessions_in(self, txn: Any, table: Any, journal: Journal | None = None) -> list[tuple[bytes, bytes]]:
        with closing(self._records(txn, table)) as records:
            changed = with_changes(records, _changes_in(journal)[SESSIONS])
            rows = list(takewhile(lambda row: row[0] < INDEX_START, changed))
            if journal is None:  # Otherwise it is unknown how many rows of the indexes the table has.
                index_rows = 2 * int.from_bytes(rows[-1][1][:8]) if rows and rows[-1][0] == EXPIRY_KEY else 0
                self._check_count(txn, table, len(rows) + index_rows)
        return rows

    def _journal_in(self, txn: Any) -> Journal | None:
        with closing(self._records(txn, self._meta_table, JOURNAL_PREFIX)) as records:
            found = list(takewhile(lambda record: record[0].startswith(JOURNAL_PREFIX), records))
        return self._decoded(decode_journal, found)

    def row(self, key: bytes) -> bytes | None:
        """Return a row of the sessions table, or None. Raises Damaged."""
        return self._row(self._read(), self._sessions_table, key)

    def open_rows(self) -> Lookup:
        """Like `open_pairs`, for lookups in the sessions table."""
        txn = self._open_reader()
        return partial(self._row, txn, self._sessions_table), txn.close

    def _row(self, txn: Any, table: Any, key: bytes) -> bytes | None:
        try:
            record = txn.get(key, db=table)
            return None if record is None else unseal(key, record)
        except (lmdb.Error, Damaged):
            with self._reading():
                raise

    def rows(self, start: bytes) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the rows of the sessions table from `start` on. Valid until `release_reader`. Raises Damaged."""
        return self._records(self._read(), self._sessions_table, start)

    def _records(self, txn: Any, table: Any, start: bytes = b"") -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the records of a table from `start` on. Raises Damaged.

        A whole table with fewer records than LMDB's count is also damaged, because branch pages have no checksums.
        """
        count = 0
        with self._reading(), txn.cursor(db=table) as cursor:
            for key, record in cursor if not start or cursor.set_range(start) else ():
                count += 1
                yield key, unseal(key, record)
        if not start:
            self._check_count(txn, table, count)

    def _check_count(self, txn: Any, table: Any, count: int) -> None:
        if count != txn.stat(table)["entries"]:
            raise Damaged(f"{self._path} is damaged: a table has lost records")

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Convert LMDB errors to Damaged, and add the path to every Damaged error."""
        try:
            yield
        except lmdb.Error as error:
            raise Damaged(f"{self._path} cannot be read: {error}") from None
        except Damaged as error:
            raise Damaged(f"{self._path}: {error}") from None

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

    # --- Disk space ---------------------------------------------------------------------------------------------------

    def room(self) -> Room | None:
        """Measure the disk space. Return None if the file system does not tell. Raises Damaged."""
        file, used = self.file, self.file.used_bytes
        with self._reading(), self._latest() as txn:
            states = [sum(table_bytes(txn.stat(table)) for table in tables) for tables in self._state_tables]
            others = sum(table_bytes(txn.stat(table)) for table in (self._meta_table, *self._log_tables))
        # LMDB's own pages: the meta pages, the list of tables, and the free list with 8 bytes for each page.
        free_pages = max(0, used - sum(states) - others - COMMIT_PAGES * file.page_bytes - used // 256)
        data, inactive = states[self._meta.generation], states[1 - self._meta.generation]
        try:
            return Room(file.growth_bytes(used), free_pages, data, inactive, others, file.page_bytes, self._reserve_min)
        except OSError:
            return None

    def keep_allocated(self, size_bytes: int) -> None:
        """Have the next commit, or `allocate`, preallocate this much after the last page."""
        self.file.keep_allocated(size_bytes)

    @property
    def lacks_allocation(self) -> bool:
        """Whether `allocate` has anything to do."""
        return self.file.lacks_allocation

    def allocate(self) -> None:
        """Preallocate what is wanted, and make the last commit's free pages available. Blocks, like `write`.

        LMDB reuses a page only two commits after it was freed. A commit that has failed for lack of space may need such
        pages, so this then makes a small commit that changes nothing.
        """
        self.file.allocate()
        if self.file.was_full:
            with suppress(DiskFull), self.file.commit() as txn:
                txn.put(IDENTITY_KEY, seal(IDENTITY_KEY, self._identity()), db=self._meta_table)

    # --- Writing ------------------------------------------------------------------------------------------------------

    def write(self, batch: Batch) -> None:
        """Commit a batch, and block until it is durable.

        Raises StoreFull or StoreFailed, after which the replica must not send anything that depends on the batch.
        After DiskFull, it may write the same batch again.
        """
        if batch.applied_index is not None and self._staged_head is None:
            with suppress(DiskFull):
                self._drop_other_generation()
        try:
            self._write(batch)
        except DiskFull:
            if batch.totals is None:
                raise
            # A journal needs adjacent pages. The reserve is sure to hold only a flush that goes straight to the tables.
            self._write(attrs.evolve(batch, totals=None))

    def _write(self, batch: Batch) -> None:
        meta = self._prepare(batch)
        removed_max = max(REMOVED_ENTRIES_MAX, 2 * len(batch.entries))
        first_kept = min(self.snapshot_index + 1, self._first_stored + removed_max)
        if (layout := self._layout_for(batch)) > 1:
            self._raise_layout(layout)
        with self.file.commit(_growth_max(batch, first_kept - self._first_stored, self.file.page_bytes)) as txn:
            if batch.hard_state is not None:
                txn.put(HARD_STATE_KEY, seal(HARD_STATE_KEY, encode_hard_state(batch.hard_state)), db=self._meta_table)
            if first_kept > self._first_stored:
                self._remove_compacted(txn, first_kept)
            if batch.entries:
                self._replace_entries(txn, batch.entries)
            if batch.applied_index is not None:
                self._flush(txn, batch)
            elif batch.merged_rows:
                self._merge(txn, batch.merged_rows)
            if meta is not self._meta:
                self._put_meta(txn, meta)
        self._first_stored = first_kept
        if batch.entries:
            self.batch_entries.add(len(batch.entries))

    def written(self, batch: Batch) -> None:
        """Update the in-memory state for a batch. Call this on the reactor thread after `write`."""
        super().written(batch)
        if batch.is_part_of_flush and self.journal is None:
            self._measure_pairs()

    def trim_log(self, bytes_kept: int) -> None:
        """Complete the last flush, and delete the flushed entries except for about `bytes_kept`.

        No replica may be running. Raises like `write`.
        """
        while self.journal is not None:
            self.write(batch := Batch(merged_rows=DIRECT_PAGES))
            self.written(batch)
        batch = Batch(compact_to=self.compaction_target(self.compaction_point(self.last_index, bytes_kept)))
        while batch.compact_to is not None or self._first_stored <= self.snapshot_index:
            self.write(batch)
            self.written(batch)
            batch = Batch()

    def _raise_layout(self, level: int) -> None:
        """Raise the directory's layout before a commit that contains data of this format level. Raises StoreFailed."""
        try:
            self._directory.raise_layout(level)
        except OSError as error:
            why = f"{self._directory.path}: its layout cannot be raised: {error.strerror}"
            if is_disk_full(error):
                raise DiskFull(why) from error
            self.file.refuse_commits()
            raise StoreFailed(why) from error

    def _replace_entries(self, txn: Any, entries: tuple[Entry, ...]) -> None:
        with txn.cursor(db=self._log_table) as cursor:
            if entries[0].index <= self.last_index and cursor.set_range(index_key(entries[0].index)):
                while cursor.delete():
                    pass
            for entry in entries:
                appended = cursor.put(index_key(entry.index), encode_entry(entry), append=True)
                assert appended, "entries are written in index order"

    def _remove_compacted(self, txn: Any, first_kept: int) -> None:
        """Delete the entries before `first_kept`, which earlier commits have compacted."""
        with txn.cursor(db=self._log_table) as cursor:
            removed = cursor.set_key(index_key(self._first_stored))
            for _ in range(first_kept - self._first_stored):
                removed = removed and cursor.delete()
            assert removed, "the log has no gaps"

    def _flush(self, txn: Any, batch: Batch) -> None:
        """Write a flush to the tables, or as a journal if it is scattered over many of their pages."""
        changed = (self._pairs_table, batch.pairs), (self._sessions_table, batch.sessions)
        if batch.totals is not None and sum([rewritten_pages(txn, *each) for each in changed]) >= self._direct_pages:
            self._prepared_journal = Journal.of(batch.pairs, batch.sessions, batch.totals)
            for key, data in encode_journal(self._prepared_journal):
                txn.put(key, seal(key, data), db=self._meta_table)
            return
        for table, changes in changed:
            for key in sorted(changes):
                _change(txn, table, key, changes[key])

    def _merge(self, txn: Any, count: int) -> None:
        assert self.journal is not None
        tables = self._state_tables[self._meta.generation]
        for table, key, value in self.journal.next_rows(count):
            _change(txn, tables[table], key, value)
        if self._prepared_journal is None:
            self._delete_journal(txn)

    def _delete_journal(self, txn: Any) -> None:
        with txn.cursor(db=self._meta_table) as cursor:
            while cursor.set_range(JOURNAL_PREFIX) and cursor.key().startswith(JOURNAL_PREFIX):
                cursor.delete()

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def open_snapshot(self, chunk_bytes: int | None = None) -> SnapshotReader:
        """Open a snapshot at the durable applied index. Close it soon: until then LMDB cannot reuse free pages.

        Head and data come from one read transaction. An in-memory index could cover operations that are applied but not
        yet flushed, which the receiver would then never see. And between a commit and `written`, memory still holds the
        previous configuration, or refers to tables that a snapshot has replaced.

        Raises Busy if no reader slot is free.
        """
        txn = self._open_reader()
        try:
            return self._snapshot_in(txn, chunk_bytes)
        except BaseException:
            txn.close()
            raise

    def _snapshot_in(self, txn: Reader, chunk_bytes: int | None) -> SnapshotReader:
        meta = decode_meta(self._sealed(txn, META_KEY))
        tables = self._state_tables[meta.generation]
        term = meta.snapshot_term
        if meta.applied_index > meta.snapshot_index:
            key = index_key(meta.applied_index)
            record = txn.get(key, db=self._log_tables[meta.log_generation]) or b""
            term = self._decoded(decode_entry, key, record).term
        changes = _changes_in(self._journal_in(txn))
        try:
            level = decode_level(changes[SESSIONS].get(LEVEL_KEY) or self._row(txn, tables[SESSIONS], LEVEL_KEY))
        except ValueError as error:
            raise Damaged(f"{self._path}: {error}") from None
        head = SnapshotHead(meta.applied_index, term, meta.applied_configuration, level=level)
        records = [with_changes(self._records(txn, tables[each]), changes[each]) for each in (PAIRS, SESSIONS)]
        return SnapshotReader(head, records, chunk_bytes, txn.close)

    def stage(self, head: SnapshotHead, offset: int, chunk: bytes) -> int:
        """Write one chunk into the inactive generation. Return the number of bytes of this snapshot staged so far.

        An out-of-order chunk is ignored, but the first chunk of a new snapshot discards whatever was staged before.
        Raises ProtocolError for an invalid chunk, and StoreFull or StoreFailed like `write`.
        """
        if head != self._staged_head:
            if offset != 0:
                return 0
            self._drop_other_generation()
            self._staged_head, self._staged_bytes = head, 0
        if offset == self._staged_bytes:
            with self.file.commit() as txn:
                tables = self._state_tables[1 - self._meta.generation]
                for table, key, value in records_of(chunk):
                    if not txn.put(key, seal(key, value), db=tables[table], append=True):
                        raise ProtocolError("a snapshot's keys are not in order")
            self._staged_bytes += len(chunk)
        return self._staged_bytes

    def install(self, head: SnapshotHead) -> list[tuple[bytes, bytes]]:
        """Activate the staged snapshot, switching tables, log and metadata atomically. Call `installed` next.

        Return what `sessions` will; it may be large, so it is read here, off the reactor thread. If the log
        contains the snapshot's last entry, later entries are retained, since they may have been acknowledged (section
        7).
        """
        assert head == self._staged_head and head.last_index > self.applied_index
        self._raise_layout(head.level)
        with self.file.commit() as txn:
            self._put_meta(txn, self._meta_with(head))
            self._delete_journal(txn)
            return self._sessions_in(txn, self._state_tables[1 - self._meta.generation][SESSIONS])

    def installed(self, head: SnapshotHead) -> None:
        """Update the in-memory state after `install`, on the reactor thread. The old generation is deleted later."""
        self.release_reader()
        if not self._keeps_log(head):
            self._first_stored = head.last_index + 1
        super().installed(head)
        self._choose_tables()

    # --- Opening ------------------------------------------------------------------------------------------------------

    def _identity(self) -> bytes:
        """Return the record that ties the data to its IDENTITY file. The record always has layout 1, regardless of the
        layout in the file.
        """
        return attrs.evolve(self._directory.identity, layout=1).to_json().encode()

    def _open_tables(self) -> None:
        """Open all tables up front. Opening one takes a transaction, which the reactor must not wait for later."""
        try:
            tables = [self._env.open_db(name, create=self._directory.is_new) for name in TABLES]
        except lmdb.NotFoundError:
            raise Damaged(f"{self._path} lacks MadKV's tables, so MadKV did not create it") from None
        self._meta_table, *logs, pairs_0, sessions_0, pairs_1, sessions_1 = tables
        self._log_tables = logs
        self._state_tables = (pairs_0, sessions_0), (pairs_1, sessions_1)

    def _choose_tables(self) -> None:
        """Select the active tables according to `_meta`."""
        self._log_table = self._log_tables[self._meta.log_generation]
        tables = self._state_tables[self._meta.generation]
        self._pairs_table, self._sessions_table = tables[PAIRS], tables[SESSIONS]
        self._measure_pairs()

    def _measure_pairs(self) -> None:
        stat = self._read().stat(self._pairs_table)
        self.has_long_values, self.stored_pairs = bool(stat["overflow_pages"]), (stat["entries"], table_bytes(stat))
        if self.journal is not None:  # After a restart, it is unknown how much of it the table has.
            self.stored_pairs = self.journal.totals
        self.release_reader()

    def _decoded(self, decode: Callable[..., T], *arguments: Any) -> T:
        """Call a function that decodes records, adding the path to any Damaged error."""
        try:
            return decode(*arguments)
        except Damaged as error:
            raise Damaged(f"{self._path}: {error}") from None

    def _sealed(self, txn: Any, key: bytes) -> bytes:
        record = txn.get(key, db=self._meta_table)
        if record is None:
            raise Damaged(f"{self._path} has no record {key.decode()}: it is damaged or was never completed")
        return self._decoded(unseal, key, record)

    def _put_meta(self, txn: Any, meta: Meta) -> None:
        txn.put(META_KEY, seal(META_KEY, encode_meta(meta)), db=self._meta_table)

    def _drop_other_generation(self) -> None:
        """Empty the inactive tables, which hold either replaced data or an incomplete snapshot."""
        tables = (*self._state_tables[1 - self._meta.generation], self._log_tables[1 - self._meta.log_generation])
        with self._env.begin(write=True) as txn:
            filled = [table for table in tables if txn.stat(table)["entries"]]
        if filled:
            with self.file.commit() as txn:
                for table in filled:
                    txn.drop(table, delete=False)


def _change(txn: Any, table: Any, key: bytes, value: bytes | None) -> None:
    if value is None:
        txn.delete(key, db=table)
    else:
        txn.put(key, seal(key, value), db=table)


def _changes_in(journal: Journal | None) -> tuple[Table, Table]:
    return (NO_CHANGES, NO_CHANGES) if journal is None else journal.tables


def _growth_max(batch: Batch, removed: int, page_bytes: int) -> int:
    """Return an upper bound on the bytes that a commit adds to the file. For a flush, return a value that forces a size
    check instead.

    A commit copies every page on the path to each added or deleted record, and adds overflow pages for long values.
    """
    if batch.is_part_of_flush:
        return SIZE_CHECK_BYTES
    payload_bytes = 0
    for entry in batch.entries:
        payload_bytes += len(entry.payload)
    return (COMMIT_PAGES + (len(batch.entries) + removed) * RECORD_PAGES) * page_bytes + 2 * payload_bytes
