"""Shrinks a stopped node's data file, by replacing it with LMDB's compacting copy.

The copy is synced before it is renamed over the data file, so a crash at any step leaves one of the two intact. The
store's identity, term, vote and last entries are unchanged, and its peers notice nothing.
"""

import os
import stat
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import lmdb

from madkv.errors import MadKVError
from madkv.limits import KIB, MIB
from madkv.storage.directory.directory import COMPACTING_FILE, DATA_FILE, sync_directory
from madkv.storage.durable import DurableStorage
from madkv.storage.records import DiskFull
from madkv.system.sync import sync

LOG_BYTES_KEPT = 256 * KIB
"""How much of the flushed log remains, for peers that lag slightly when this replica becomes their leader."""
HEADER_PAGES = 3
"""LMDB's two meta pages and its list of tables. The free list is not copied."""
BLOCK_BYTES = 1 * MIB

Progress = Callable[[int, int], None]


class NoRoom(MadKVError):
    """The disk cannot hold the copy next to the data file."""


def disk_bytes(directory: Path) -> int:
    """Return the disk space that a node's data file takes, including its reserve."""
    return 512 * (directory / DATA_FILE).stat().st_blocks


def compact(
    store: DurableStorage, directory: Path, progress: Progress, trimmed: Progress = lambda done, total: None
) -> None:
    """Compact the open store in `directory`. Even after a failure, reopen it next and call `restore_reserve`.

    `progress` receives the bytes copied, and an estimate of their total. Before that, `trimmed` receives the same for
    the deleted log entries. Raises MadKVError or OSError.
    """
    path, temporary = directory / DATA_FILE, directory / COMPACTING_FILE
    needed, free = _trimmed_bytes(store, LOG_BYTES_KEPT, trimmed), store.file.free_bytes
    if free is not None and needed > free:
        # Keep no log at all. If its keys were deleted, the copy of a store then fits even into the space that the
        # reserve leaves free for small files.
        needed = _trimmed_bytes(store, 0, trimmed)
        if needed > (available := free + max(0, disk_bytes(directory) - store.file.used_bytes)):
            raise NoRoom(
                f"the copy of {path} needs {needed / MIB:,.1f} MiB, and its disk has {available / MIB:,.1f} MiB: free "
                "some space, or start the node and delete keys first"
            )
        os.truncate(path, store.file.used_bytes)  # This releases the reserve, until `restore_reserve`.
    old = path.stat()
    try:
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags | os.O_EXCL, 0o600)) as copy:
            os.fchown(copy.fileno(), old.st_uid, old.st_gid)  # root may be compacting a service's directory
            os.fchmod(copy.fileno(), stat.S_IMODE(old.st_mode))
            _copy(store.file.environment, copy.write, lambda done: progress(done, max(done, needed)))
            copy.flush()
            sync(copy.fileno())
        os.replace(temporary, path)
    except lmdb.Error as error:
        raise MadKVError(f"{path} cannot be copied: {error}. Run `madkv check`") from None
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(directory)


def _trimmed_bytes(store: DurableStorage, log_bytes_kept: int, progress: Progress) -> int:
    """Trim the log, and return the size of the copy."""
    with suppress(DiskFull):
        store.trim_log(log_bytes_kept, progress)
    room = store.room()
    return store.file.used_bytes if room is None else room.data + room.inactive + room.log + HEADER_PAGES * room.page


def restore_reserve(store: DurableStorage) -> bool:
    """Preallocate a stopped node's reserve, so that no other process takes it. Return whether the disk had room."""
    if (room := store.room()) is None:
        return True
    reserve = room.reserve(0, 0)
    store.keep_allocated(room.to_preallocate(reserve))
    store.allocate()
    return room.growth + room.free_pages >= reserve


def _copy(environment: Any, write: Callable[[bytes], object], progress: Callable[[int], None]) -> None:
    """Pass the compacting copy to `write`. It goes through a pipe, since LMDB neither reports progress nor stops."""
    reading, writing = os.pipe()

    def produce() -> None:
        try:
            environment.copyfd(writing, compact=True)
        finally:
            os.close(writing)

    with ThreadPoolExecutor(1) as pool, open(reading, "rb") as pipe:
        copying, done = pool.submit(produce), 0
        while block := pipe.read(BLOCK_BYTES):
            write(block)
            progress(done := done + len(block))
        copying.result()
