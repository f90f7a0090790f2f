"""Counts, changes and checks the raw records of a store's tables."""

from pathlib import Path

import lmdb

from madkv.operate.rows import rows_of
from madkv.storage.offline.check import check_data, identify


def change_table(path: Path, table: bytes, changes: dict[bytes, bytes | None]) -> None:
    """Write raw records, as a bug might."""
    with lmdb.open(str(path), map_size=1 << 30, max_dbs=8, sync=False, lib_version=0) as env:
        database = env.open_db(table)
        with env.begin(write=True) as txn:
            for key, record in changes.items():
                if record is None:
                    assert txn.delete(key, db=database)
                else:
                    txn.put(key, record, db=database)


def report_of(path):
    report = identify(path)
    check_data(path, report, rows_of, lambda *_: None)
    return report


def rows_in(store, *names):
    environment: lmdb.Environment = store.file.environment
    tables = [environment.open_db(name, create=False) for name in names]
    with environment.begin() as txn:
        return sum(txn.stat(table)["entries"] for table in tables)
