"""The scan of the on-disk log at start-up."""

from contextlib import closing
from typing import Any

import attrs

from madkv.limits import LOG_BYTES_KEPT, REPLAY_BYTES
from madkv.storage.checksum import crc32
from madkv.storage.data_file import DataFile, table_bytes
from madkv.storage.index import LogIndex
from madkv.storage.log_table import KEY_BYTES, is_further_piece, joined, read_entries
from madkv.storage.meta_table import MetaTable
from madkv.storage.reader import Reader
from madkv.storage.records import CHECKSUM_BYTES, Damaged, Meta, decode_entry, index_key, index_of, operation_prefix
from madkv.storage.tables import Tables
from madkv.storage.views import read_numbered

LONG_LOG_BYTES = 2 * (LOG_BYTES_KEPT + REPLAY_BYTES)
"""A log grows this long while a leader holds entries for a lagging peer. At 3,000 IOPS, reading it takes 22 s."""


def read_log_ahead(file: DataFile, txn: Reader, table: Any, first: int) -> None:
    """Read the entries from `first` on into the page cache, several pages at a time."""
    with txn.cursor(db=table) as cursor:  # The table may have many pieces for each entry.
        last = int.from_bytes(cursor.key()[:KEY_BYTES]) if cursor.last() else 0
    count = min(max(0, last + 1 - first), txn.stat(table)["entries"])  # The last key may be damaged.
    read_numbered(file.environment, table, index_key(first), count, values=True)


def discard_long_log(file: DataFile, tables: Tables, meta_table: MetaTable) -> None:
    """If the log is long, and most of it is flushed, replace it with its remainder. Raises Damaged or DiskFull.

    A replica starts as a follower, which holds no entries for its peers. The remainder moves to the other generation's
    table, so that the old one can be emptied in steps, as after a snapshot.
    """
    with closing(Reader(file.environment)) as txn:
        meta = meta_table.meta(txn)
        old, new = tables.logs[meta.log_generation], tables.logs[1 - meta.log_generation]
        is_long = table_bytes(txn.stat(old)) >= LONG_LOG_BYTES
        if not is_long or txn.stat(new)["entries"] or meta.applied_index == meta.snapshot_index:
            return
        read_log_ahead(file, txn, old, meta.applied_index)
        with txn.cursor(db=old) as cursor:
            (last_flushed,) = read_entries(cursor, meta.applied_index, meta.applied_index, 0, None)
            # The rows are copied as they are, from that intact entry on, so that `scan_log` still finds any damage.
            rows, size = [], 0
            cursor.set_key(index_key(last_flushed.index))
            for key, record in cursor.iternext():
                rows.append((key, record))
                size += len(record)
                if size > LONG_LOG_BYTES // 2:  # REPLAY_BYTES, and as much again during a flush
                    return
    shortened = attrs.evolve(
        meta,
        snapshot_index=last_flushed.index,
        snapshot_term=last_flushed.term,
        configuration=meta.applied_configuration,
        log_generation=1 - meta.log_generation,
    )
    with file.commit() as txn:
        if not all(txn.put(key, record, db=new, append=True) for key, record in rows):
            raise Damaged(f"the log's keys are not in order after entry {last_flushed.index}")
        meta_table.put_meta(txn, shortened)


def scan_log(txn: Any, table: Any, meta: Meta, log: LogIndex) -> int:
    """Append the stored entries to `log`, verifying each one's checksum and position. Raises Damaged.

    Return the index of the first stored entry, which may already have been compacted.
    """
    first_stored = meta.snapshot_index + 1
    with txn.cursor(db=table) as cursor:
        if cursor.first():
            first_stored = min(first_stored, index_of(cursor.key()))
        # Fast path: nearly every entry is an operation with the same term as its predecessor. These are checked
        # inline, since there may be a hundred thousand of them and they dominate start-up time.
        last, run_entries, run_bytes, prefix = meta.snapshot_index, 0, 0, b""
        for key, record in joined(cursor.iternext() if cursor.set_range(index_key(meta.snapshot_index + 1)) else ()):
            data = record[CHECKSUM_BYTES:]
            if (
                data.startswith(prefix)
                and prefix
                and key == index_key(last + 1)
                and record[:CHECKSUM_BYTES] == crc32(data, crc32(key)).to_bytes(CHECKSUM_BYTES)
            ):
                last += 1
                run_entries += 1
                run_bytes += len(data) - len(prefix)
                if run_entries == log.RUN_ENTRIES:
                    log.append_run(run_entries, run_bytes)
                    run_entries = run_bytes = 0
                continue
            if run_entries:
                log.append_run(run_entries, run_bytes)
                run_entries = run_bytes = 0
            entry = decode_entry(key, record)
            if entry.index != log.last_index + 1:
                raise Damaged(f"the log jumps from entry {log.last_index} to {entry.index}")
            if entry.term < (log.term_of(log.last_index) or 0):
                raise Damaged(f"the log's terms decrease at entry {entry.index}")
            log.append(entry)
            last = entry.index
            prefix = operation_prefix(entry.term)
        if run_entries:
            log.append_run(run_entries, run_bytes)
        surplus = txn.stat(table)["entries"] - (log.last_index - first_stored + 1)
        if surplus and not (cursor.first() and surplus == sum(map(is_further_piece, cursor.iternext(values=False)))):
            raise Damaged(f"the log has lost entries: it ends at entry {log.last_index}")
    if not meta.snapshot_index <= meta.applied_index <= log.last_index:
        raise Damaged(
            f"the data goes up to entry {meta.applied_index}, the log from {meta.snapshot_index} to {log.last_index}"
        )
    return first_stored
