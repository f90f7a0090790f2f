"""The file that LMDB keeps its pages in: synced transactions, and always enough space for them."""

import logging
import os
from pathlib import Path
from time import monotonic
from typing import Any, NoReturn

import lmdb

from madkv.errors import MadKVError
from madkv.histogram import Histogram
from madkv.os_errors import reason
from madkv.storage.directory import DATA_FILE, READERS_FILE
from madkv.storage.environment import MAP_BYTES, MAP_BYTES_MIN, Unavailable, largest_map, open_environment
from madkv.storage.files import reserve
from madkv.storage.records import Damaged

FULL_FRACTION = 0.9
"""Above this fraction of the map, nothing more is written, since LMDB needs space to free space."""
FILE_AHEAD_BYTES = 256 << 20
"""The file is kept longer than LMDB may need next, by a hole. So a file that is too short was cut short."""
SIZE_CHECK_BYTES = 32 << 20
"""How much the file may grow before its size is checked again. It is always kept further ahead than this."""
READERS_MAX = 126
READERS_BYTES = 8192
"""The size of LMDB's table for READERS_MAX readers."""

_log = logging.getLogger(__name__)


class StoreFull(MadKVError):
    """The store has nearly reached the size of its map. Nothing was written."""


class StoreFailed(MadKVError):
    """A commit failed, and it is unknown what of it is on disk.

    Stop without an answer to any caller. Further commits are refused.
    """


class DataFile:
    """The data file in a directory, as an LMDB environment."""

    def __init__(self, directory: Path, *, sync: bool) -> None:
        """Open the file, or make it. Then call `check`.

        Raises Damaged if it is not as LMDB left it, StoreFailed if the disk is full, and Unavailable if the system
        refuses something.
        """
        self._path = directory / DATA_FILE
        self._failed = False
        self.commit_times, self.sync_times = Histogram(), Histogram()
        """The duration of commits, and of LMDB's part in it, which writes and syncs pages."""
        self._growth_bytes = SIZE_CHECK_BYTES  # the most that the file may have grown since its size was last checked
        # The transaction under way.
        self._transaction: Any = None
        self._began = 0.0
        _reserve(directory / READERS_FILE, READERS_BYTES)
        self.environment = open_environment(
            directory, self._map_bytes(), max_readers=READERS_MAX, sync=sync, metasync=sync
        )
        self.map_bytes: int = self.environment.info()["map_size"]
        """The largest size that the file can have."""
        self.page_bytes: int = self.environment.stat()["psize"]

    def _map_bytes(self) -> int:
        """Return the size of the largest map that this process can have. Raises Unavailable if that is too little."""
        map_bytes = largest_map()
        if map_bytes < MAP_BYTES_MIN:
            raise Unavailable(
                f"{self._path} cannot be opened: this process has too little address space, see ulimit -v"
            )
        if map_bytes < MAP_BYTES:
            _log.warning(
                "%s can hold %s GiB at most, since this process has little address space: see ulimit -v",
                self._path,
                f"{FULL_FRACTION * map_bytes / (1 << 30):,.1f}",
            )
        return map_bytes

    def check(self) -> None:
        """Raise Damaged if the file was cut short. Reading a missing page would end the process by a signal."""
        used = self.used_bytes
        if os.path.getsize(self._path) < used:
            raise Damaged(f"{self._path} was cut short: it should have at least {used:,} bytes")
        self.environment.reader_check()

    @property
    def used_bytes(self) -> int:
        """The size of the pages that are in use, or free to be used again."""
        return int((self.environment.info()["last_pgno"] + 1) * self.page_bytes)

    def commit(self, growth_max: int = SIZE_CHECK_BYTES) -> "DataFile":
        """Prepare a synced transaction for a `with` statement. It adds at most `growth_max` bytes to the file.

        After a failure there are no further commits. LMDB may have written the page that makes a transaction valid,
        without knowing whether this page is on disk. The size of the file is not checked each time, since that takes
        about as long as a small commit.
        """
        if self._failed:
            raise StoreFailed(f"{self._path}: an earlier commit failed")
        self._growth_bytes += growth_max
        return self

    def __enter__(self) -> Any:
        """Begin the transaction, and return it."""
        self._began = monotonic()
        try:
            if self._growth_bytes >= SIZE_CHECK_BYTES:
                self._look(self.used_bytes)
            self._transaction = self.environment.begin(write=True)
        except (lmdb.Error, OSError) as error:
            self._fail(error)
        return self._transaction

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Commit the transaction, or abort it after an error."""
        filled = monotonic()
        try:
            if error is not None:
                self._transaction.abort()
                if isinstance(error, (lmdb.Error, OSError)):
                    self._fail(error)
                return
            self._transaction.commit()
            ended = monotonic()
            self.sync_times.add(ended - filled)
            self.commit_times.add(ended - self._began)
            if self._growth_bytes >= SIZE_CHECK_BYTES:
                self._lengthen(self.used_bytes)
                self._growth_bytes = 0
        except (lmdb.Error, OSError) as failure:
            self._fail(failure)

    def _fail(self, error: Exception) -> NoReturn:
        """Refuse all further commits, and say why this one failed."""
        self.refuse_commits()
        if isinstance(error, lmdb.MapFullError):
            raise StoreFull(self._full(self.used_bytes)) from None
        raise StoreFailed(f"{self._path}: a commit failed: {error} ({room(self._path)})") from error

    def refuse_commits(self) -> None:
        """Refuse all further commits, because one failed, or something that it depends on."""
        self._failed = True

    def _look(self, used: int) -> None:
        """Make sure that the file has space until the next check. Raises StoreFull if the map has too little."""
        if used > FULL_FRACTION * self.map_bytes:
            raise StoreFull(self._full(used))
        self._lengthen(used)

    def _full(self, used: int) -> str:
        more = "" if self.map_bytes >= MAP_BYTES else "; this process needs more address space, see ulimit -v"
        return f"{self._path} holds {used:,} bytes, near the limit of {self.map_bytes:,}{more}"

    def _lengthen(self, used: int) -> None:
        """Keep the file longer than what LMDB uses.

        LMDB may leave it shorter, since pages that a transaction takes and gives back are never written. The next
        commit's sync covers the length, too.
        """
        if os.path.getsize(self._path) < used + FILE_AHEAD_BYTES // 2:
            os.truncate(self._path, used + FILE_AHEAD_BYTES)


def _reserve(path: Path, size: int) -> None:
    """Reserve disk space for a file that is written through a map. A full disk would end the process by a signal."""
    try:
        reserve(path, size)
    except PermissionError as error:
        raise Unavailable(f"{path} cannot be opened: {reason(error, path)}") from None
    except OSError as error:
        raise StoreFailed(f"{path} cannot be made: {error.strerror} ({room(path.parent)})") from None


def room(path: Path) -> str:
    """Return how full the disk is, for an error. If a page only partly fits, LMDB reports an input/output error."""
    try:
        disk = os.statvfs(path)
    except OSError as error:
        return str(error)
    free_bytes = disk.f_bavail * disk.f_frsize
    return f"its disk has {free_bytes:,} bytes free" if free_bytes else "its disk is full"
