"""Measures the disk space that a store's tables take, and bounds what a commit adds to it."""

from typing import NamedTuple

from madkv.raft.messages import Entry
from madkv.storage.batch import Batch
from madkv.storage.data_file import SIZE_CHECK_BYTES, table_bytes
from madkv.storage.reader import Reader
from madkv.storage.tables import Tables

COMMIT_PAGES, RECORD_PAGES = 32, 8
"""Upper bounds on the pages that a commit adds: COMMIT_PAGES for the table roots and the free list, and RECORD_PAGES
per record, which exceeds the depth of any tree of this size. A page is 4 KiB on most systems and 16 KiB on Apple's.
"""


class DiskUse(NamedTuple):
    """What the used part of a data file holds, in bytes. `Room` describes the fields."""

    free_pages: int
    data: int
    inactive: int
    log: int


def measure_use(txn: Reader, tables: Tables, generation: int, used: int, page_bytes: int) -> DiskUse:
    """Divide the `used` bytes of a file whose active tables are those of `generation`."""
    states = [tables.state_bytes(txn, each) for each in (0, 1)]
    others = sum(table_bytes(txn.stat(table)) for table in (tables.meta, *tables.logs))
    # LMDB's own pages: the meta pages, the list of tables, and the free list with 8 bytes for each page.
    free_pages = max(0, used - sum(states) - others - COMMIT_PAGES * page_bytes - used // 256)
    return DiskUse(free_pages, states[generation], states[1 - generation], others)


def growth_max(batch: Batch, appended: list[Entry], removed: int, page_bytes: int) -> int:
    """Return an upper bound on the bytes that a commit adds to the file. For a flush, return a value that forces a size
    check instead.

    A commit copies every page on the path to each added or deleted record, and adds overflow pages for long values.
    """
    if batch.is_part_of_flush:
        return SIZE_CHECK_BYTES
    payload_bytes = 0
    for entry in appended:
        payload_bytes += len(entry.payload)
    return (COMMIT_PAGES + (len(appended) + removed) * RECORD_PAGES) * page_bytes + 2 * payload_bytes
