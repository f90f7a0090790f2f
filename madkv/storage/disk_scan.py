"""The scrub's steps through the meta table and the log, which otherwise only a start reads in full.

They read the pages without LMDB. Commits may truncate, compact or replace the log between two steps, so a step takes
all its expectations from its own view. It returns the key to go on from, or None at the end, and the bytes of the
records that it has checked. It raises Damaged.
"""

from madkv.storage.log_table import joined
from madkv.storage.meta_table import HARD_STATE_KEY, IDENTITY_KEY, META_KEY
from madkv.storage.overlay import Step
from madkv.storage.records import Damaged, decode_entry, decode_meta, index_key, index_of, unseal
from madkv.storage.trees import PageFile
from madkv.storage.views import TransactionView


def check_meta_table(view: TransactionView, start: bytes, bytes_max: int, file: PageFile) -> Step:
    """Verify the records from `start` on, including those of a journal."""
    if not start:
        for key in HARD_STATE_KEY, IDENTITY_KEY, META_KEY:
            _required(view, file, key)
    size_bytes = 0
    for key, record in file.records(view.tree(b"meta"), start):
        unseal(key, record)
        size_bytes += len(key) + len(record)
        if size_bytes >= bytes_max:
            return key + b"\0", size_bytes
    return None, size_bytes


def check_log(view: TransactionView, start: bytes, bytes_max: int, file: PageFile) -> Step:
    """Verify that the entries from the key `start` on are intact and consecutive. Compacted ones are skipped."""
    meta = decode_meta(_required(view, file, META_KEY))
    start = max(start, index_key(meta.snapshot_index + 1))
    index = index_of(start)
    size_bytes = 0
    for key, record in joined(file.records(view.tree(b"log.%d" % meta.log_generation), start)):
        if decode_entry(key, record).index != index:
            raise Damaged(f"the log lacks entry {index}")
        index += 1
        size_bytes += len(key) + len(record)
        if size_bytes >= bytes_max:
            return index_key(index), size_bytes
    if index <= meta.applied_index:
        raise Damaged(f"the log lacks entry {index}")
    return None, size_bytes


def _required(view: TransactionView, file: PageFile, key: bytes) -> bytes:
    for _, record in file.records(view.tree(b"meta"), key, key + b"\0"):
        return unseal(key, record)
    raise Damaged(f"the record {key.decode()} is missing")
