"""Fills the store of a real machine, and damages one of its pairs."""

import mmap
import re
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

import lmdb

from madkv import BlockingClient
from madkv.server.digests import RANGE_PAIRS
from madkv.state.versions import HEAD_BYTES
from madkv.storage.journal import JOURNAL_PREFIX
from madkv.storage.meta_table import META_KEY
from madkv.storage.records import CHECKSUM_BYTES, TABLES, decode_meta, seal, unseal
from madkv.storage.sums import TableSum, summand
from tests.waiting import wait_until

PAIRS = {b"stock/%05d" % number: b"1000" for number in range(2 * RANGE_PAIRS)}
KEY = b"stock/12345"
PAIR_TABLES = b"pairs.0", b"pairs.1"


def fill(address, root):
    """Write the pairs. Then overwrite other keys until the machine in `root` has moved KEY into its table.

    When that happens depends on the machine's batches, and on whether it has caught up from a snapshot.
    """
    with BlockingClient(address) as client:
        keys = list(PAIRS)
        batches = [dict.fromkeys(keys[first : first + 1000], b"1000") for first in range(0, len(keys), 1000)]
        for batch in batches:
            client.put_many(batch)
        client.put("ttl", "v", 3600)
        others = cycle(batch for batch in batches if KEY not in batch)

        def write_more():
            client.put_many(next(others))
            return False

        wait_until(lambda: is_flushed(root) or write_more())


def is_flushed(root):
    with lmdb.open(str(data_of(root).parent), max_dbs=8, readonly=True) as environment:
        meta, *tables = (environment.open_db(name, create=False) for name in (b"meta", *PAIR_TABLES))
        with environment.begin() as txn:
            has_journal = any(key.startswith(JOURNAL_PREFIX) for key, _ in txn.cursor(meta))
            return not has_journal and any(txn.get(KEY, db=table) for table in tables)


def data_of(root: Path) -> Path:
    (path,) = root.glob("s0*/data.mdb")
    return path


def flip_key(root):
    with data_of(root).open("r+b") as file, mmap.mmap(file.fileno(), 1 << 24) as data:
        found = re.finditer(KEY + b".?(.{%d}1000)" % (CHECKSUM_BYTES + HEAD_BYTES), data, re.DOTALL)
        places = [each.start() for each in found if each[1] == seal(KEY, each[1][CHECKSUM_BYTES:])]
        assert places
        for place in places:
            data[place + len(KEY) - 1] ^= 0x40


@contextmanager
def active_table(directory, table, *, write=False):
    """Yield a transaction on a node's file, and the handle and the sum of its table "pairs" or "sessions"."""
    with lmdb.open(str(directory), max_dbs=8, map_size=1 << 30, readonly=not write) as environment:
        handles = {name: environment.open_db(name, create=False) for name in TABLES}
        with environment.begin(write=write) as txn:
            meta = decode_meta(unseal(META_KEY, txn.get(META_KEY, db=handles[b"meta"])))
            name = f"{table}.{meta.generation}".encode()
            yield txn, handles[name], TableSum(handles[b"meta"], handles[name], name)


def change_value(root):
    """Store another value with a valid checksum and a matching sum, as a bug or faulty memory could."""
    with active_table(data_of(root).parent, "pairs", write=True) as (txn, handle, table_sum):
        new = seal(KEY, unseal(KEY, txn.get(KEY, db=handle))[:HEAD_BYTES] + b"1")
        old = txn.replace(KEY, new, db=handle)
        table_sum.add(txn, table_sum.get(txn), {KEY: summand(new) - summand(old)})
