"""The first steps of opening a store: its tables are created or checked, and a failure gets its cause."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import lmdb

from madkv.raft.configuration import Configuration
from madkv.raft.messages import HardState
from madkv.storage.data_file import DataFile, room
from madkv.storage.directory.directory import DATA_FILE, Directory
from madkv.storage.environment import Unavailable, is_system_error
from madkv.storage.log_repair import check_log_pages
from madkv.storage.log_scan import discard_long_log
from madkv.storage.meta_table import MetaTable
from madkv.storage.reader import Reader
from madkv.storage.records import Damaged, DiskFull, Meta, StoreFailed, damage_in
from madkv.storage.tables import Tables
from madkv.system.os_errors import reason


def open_tables(
    file: DataFile, directory: Directory, configuration: Configuration, *, is_damaged: bool
) -> tuple[Tables, MetaTable]:
    """Return a file's tables. In a new directory, create them with the group's initial configuration."""
    path = directory.path / DATA_FILE
    if not directory.is_new:
        file.check()
    try:
        tables = Tables(file, create=directory.is_new)
    except lmdb.NotFoundError:
        raise Damaged(f"{path} lacks MadKV's tables, so MadKV did not create it") from None
    meta_table = MetaTable(file.environment, tables.meta, path)
    if directory.is_new:
        with file.commit() as txn:
            meta = Meta(configuration=configuration, applied_configuration=configuration)
            meta_table.put_meta(txn, meta)
            meta_table.put_hard_state(txn, HardState())
            meta_table.put_identity(txn, directory.identity)
        directory.made()
    with closing(Reader(file.environment)) as txn:
        meta_table.check_identity(txn, directory.identity)
        if is_damaged or not file.is_random_access:  # One page at a time, this could take minutes.
            check_log_pages(path, meta_table.meta(txn).log_generation)
    if file.is_random_access:
        with suppress(DiskFull):
            discard_long_log(file, tables, meta_table)
    return tables, meta_table


@contextmanager
def opening_errors(directory: Directory) -> Iterator[None]:
    """Convert a failure to open a store into Damaged, StoreFailed or Unavailable, according to its cause."""
    path = directory.path / DATA_FILE
    try:
        yield
    except lmdb.Error as error:
        if directory.is_new:
            raise StoreFailed(f"{path} cannot be created: {error} ({room(path)})") from None
        if is_system_error(error):
            raise Unavailable(f"{path} cannot be read: {error}") from None
        raise Damaged(f"{path} is damaged: {error}") from None
    except Damaged as error:
        raise damage_in(path, error) from None
    except OSError as error:
        raise Unavailable(f"{path} cannot be read: {reason(error, path)}") from None
