"""Advice to the kernel about LMDB's memory map of a data file. Only Linux tells where that map is."""

import ctypes
import mmap
import os
from contextlib import suppress
from pathlib import Path

_MADV_POPULATE_READ = 22  # since Linux 5.14


class MemoryMap:
    """The map of a file that this process has open. If it is not found, the methods do nothing."""

    def __init__(self, path: Path) -> None:
        self._start = self._end = 0
        self._libc = ctypes.CDLL(None)
        ending = b" " + os.fsencode(os.path.realpath(path))
        with suppress(OSError):
            for line in Path("/proc/self/maps").read_bytes().splitlines():
                if line.endswith(ending):
                    self._start, self._end = (int(address, 16) for address in line.split()[0].split(b"-"))

    def use_random_access(self) -> None:
        """Have the kernel read single pages. LMDB can ask for that only when it opens the file."""
        self._advise(0, self._end - self._start, mmap.MADV_RANDOM)

    def use_read_ahead(self) -> None:
        """Have the kernel read the surroundings of each missing page too, as it does by default."""
        self._advise(0, self._end - self._start, mmap.MADV_NORMAL)

    def populate(self, offset: int, size_bytes: int) -> None:
        """Map these cached pages now. That saves page faults, and some hosts evict unmapped pages within seconds."""
        self._advise(offset, size_bytes, _MADV_POPULATE_READ)

    def _advise(self, offset: int, size_bytes: int, advice: int) -> None:
        if size_bytes and self._start + offset + size_bytes <= self._end:
            self._libc.madvise(ctypes.c_void_p(self._start + offset), ctypes.c_size_t(size_bytes), advice)
