"""The old records that a read view still needs: in memory while they are few, and otherwise in a temporary file.

That file is an LMDB environment on the data's disk. It has no name and is never synced, so a crash leaves nothing.
"""

import errno
import os
from bisect import bisect_left, insort
from contextlib import ExitStack
from itertools import takewhile
from tempfile import TemporaryFile
from typing import Any

import lmdb

from madkv.limits import KIB, MIB
from madkv.storage.checked_table import Rows, take_rows
from madkv.storage.data_file import DataFile
from madkv.storage.environment import LIBRARY
from madkv.storage.overlay import PAIR_OVERHEAD_BYTES

ABSENT = b""
"""What is saved for a key that did not exist. A real record has at least its checksum."""
FREE_BYTES_MIN = 16 * MIB
"""The file leaves this much of the disk to clients' writes, in addition to the store's preallocated reserve."""
MAP_AHEAD_BYTES = 64 * MIB
"""More than one transaction adds to the file."""
SPILL_STEP_BYTES = 128 * KIB
"""A spill checks the free space this often, so that a large one cannot fill the disk."""


class SavedRecords:
    """A sorted map of one table's records, for one thread at a time. Its methods raise OSError or lmdb.Error."""

    def __init__(self, data_file: DataFile) -> None:
        self._data_file = data_file
        self._records: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []  # sorted
        self.memory_bytes = 0
        self._spilled: Any = None  # the environment, which holds all records once it exists
        self._files = ExitStack()

    def lacking(self, keys: list[bytes]) -> list[bytes]:
        """Return those of the keys for which nothing is saved."""
        if self._spilled is None:
            return [key for key in keys if key not in self._records]
        with self._spilled.begin() as txn, txn.cursor() as cursor:
            return [key for key in keys if not cursor.set_key(key)]

    def add(self, rows: Rows) -> None:
        """Save records whose keys are `lacking`."""
        if self._spilled is None:
            for key, record in rows:
                self._records[key] = record
                insort(self._keys, key)
                self.memory_bytes += PAIR_OVERHEAD_BYTES + len(key) + len(record)
            return
        self.check_room()
        info = self._spilled.info()
        if info["map_size"] - info["last_pgno"] * self._spilled.stat()["psize"] < MAP_AHEAD_BYTES:
            self._spilled.set_mapsize(info["map_size"] + MAP_AHEAD_BYTES)
        with self._spilled.begin(write=True) as txn, txn.cursor() as cursor:
            cursor.putmulti(rows)

    def spill(self) -> None:
        """Move the records from memory to the file."""
        rows = sorted(self._records.items())
        self.clear()
        file = self._files.enter_context(TemporaryFile(dir=self._data_file.path.parent))  # noqa: SIM115
        self._spilled = lmdb.open(
            f"/dev/fd/{file.fileno()}",
            map_size=2 * MAP_AHEAD_BYTES,
            lib_version=LIBRARY,
            subdir=False,
            sync=False,
            lock=False,
            readahead=False,
            max_spare_txns=0,
        )
        self._files.callback(self._spilled.close)
        while rows:
            step, _ = take_rows(rows, SPILL_STEP_BYTES)
            self.add(step)
            del rows[: len(step)]

    def check_room(self) -> None:
        """Raise OSError if there is a file, and clients' writes may soon need its space."""
        free_bytes = None if self._spilled is None else self._data_file.free_bytes
        if free_bytes is not None and free_bytes < FREE_BYTES_MIN:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def step(self, start: bytes, before: bytes, bytes_max: int) -> tuple[Rows, bytes]:
        """Return `take_rows` of the records with start <= key < before."""
        if self._spilled is None:
            keys = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, before)]
            return take_rows(((key, self._records[key]) for key in keys), bytes_max)
        with self._spilled.begin() as txn, txn.cursor() as cursor:
            following = cursor.iternext(values=False) if cursor.set_range(start) else ()
            return take_rows(((key, cursor.value()) for key in takewhile(before.__gt__, following)), bytes_max)

    def forget_before(self, position: bytes) -> None:
        """Free the memory of the records before a key. Deleting them from the file would not shrink it."""
        count = bisect_left(self._keys, position)
        for key in self._keys[:count]:
            self.memory_bytes -= PAIR_OVERHEAD_BYTES + len(key) + len(self._records.pop(key))
        del self._keys[:count]

    def clear(self) -> None:
        """Free all memory, and the file."""
        self._records.clear()
        self._keys.clear()
        self.memory_bytes = 0
        self._spilled = None
        self._files.close()
