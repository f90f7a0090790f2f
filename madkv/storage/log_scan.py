"""The scan of the on-disk log at start-up."""

from typing import Any
from zlib import crc32

from madkv.storage.index import LogIndex
from madkv.storage.log_table import is_further_piece, joined
from madkv.storage.records import CHECKSUM_BYTES, Damaged, Meta, decode_entry, index_key, index_of, operation_prefix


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
