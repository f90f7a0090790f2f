"""Reads a stopped manager's store without creating or modifying any file, since a refused start must change nothing."""

from contextlib import closing
from pathlib import Path

import lmdb

from madkv.raft.messages import Entry
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.environment import MANAGER_MAP_BYTES, open_environment
from madkv.storage.files import length
from madkv.storage.journal import JOURNAL_PREFIX, decode_journal
from madkv.storage.log_table import joined
from madkv.storage.meta_table import META_KEY
from madkv.storage.overlay import with_changes
from madkv.storage.records import Damaged, Meta, decode_entry, decode_meta, index_key, unseal
from madkv.storage.snapshot import SESSIONS
from madkv.storage.trees import used_bytes


def read_stopped_manager(directory: Path) -> tuple[Meta, list[tuple[bytes, bytes]], list[Entry]]:
    """Return the metadata, the sessions table and the unapplied log entries. Raises Damaged, Unavailable or OSError."""
    path = directory / DATA_FILE
    with closing(open_environment(directory, MANAGER_MAP_BYTES, readonly=True, lock=False, create=False)) as env:

        def records(table: str, start: bytes = b"") -> list[tuple[bytes, bytes]]:
            handle = env.open_db(table.encode(), create=False)
            with env.begin() as txn, txn.cursor(db=handle) as cursor:
                return list(cursor) if cursor.set_range(start) else []

        if length(path) < used_bytes(path):  # Reading a missing page would kill the process with a signal.
            raise Damaged(f"{path} is truncated")
        try:
            meta = decode_meta(unseal(META_KEY, dict(records("meta")).get(META_KEY, b"")))
            sessions = [(key, unseal(key, record)) for key, record in records(f"sessions.{meta.generation}")]
            journal = decode_journal(
                (key, unseal(key, record)) for key, record in records("meta") if key.startswith(JOURNAL_PREFIX)
            )
            if journal is not None:
                sessions = list(with_changes(sessions, journal.tables[SESSIONS]))
            log = records(f"log.{meta.log_generation}", index_key(meta.applied_index + 1))
        except lmdb.Error as error:
            raise Damaged(f"{path} cannot be read: {error}") from None
    return meta, sessions, [decode_entry(*each) for each in joined(log)]
