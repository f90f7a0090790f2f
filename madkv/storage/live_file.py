"""Reads single pages of a running store's data file, without LMDB."""

import os
import sys
from pathlib import Path

from madkv.storage.trees import PageFile


class LiveFile(PageFile):
    """A PageFile that stays open while commits extend the file. Threads may share it."""

    def __init__(self, path: Path, page_bytes: int) -> None:
        super().__init__(path, page_bytes)
        self.path = path
        if sys.platform != "darwin" and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._file, 0, 0, os.POSIX_FADV_RANDOM)  # The kernel must not add to a read.

    @property
    def takes_requests(self) -> bool:
        """Whether `request` has an effect. On macOS it has none."""
        return hasattr(os, "posix_fadvise")

    def request(self, number: int, count: int) -> None:
        """Have the kernel begin to read adjacent pages into the page cache."""
        self._check_bounds(number, count)
        if sys.platform != "darwin" and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._file, number * self.page_bytes, count * self.page_bytes, os.POSIX_FADV_WILLNEED)

    def _check_bounds(self, number: int, count: int) -> None:
        if number + count > self.page_count:
            self.page_count = os.fstat(self._file).st_size // self.page_bytes
            super()._check_bounds(number, count)
