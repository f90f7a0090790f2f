"""Reads single pages of a running store's data file, without LMDB."""

import os
import sys
from pathlib import Path

from madkv.storage.trees import PageFile


class LiveFile(PageFile):
    """A PageFile that stays open while commits extend the file. Threads may share it."""

    def __init__(self, path: Path, page_bytes: int) -> None:
        super().__init__(path, page_bytes)
        if sys.platform == "linux":
            os.posix_fadvise(self._file, 0, 0, os.POSIX_FADV_RANDOM)  # The kernel must not add to a read.

    def _check_bounds(self, number: int, count: int) -> None:
        if number + count > self.page_count:
            self.page_count = os.fstat(self._file).st_size // self.page_bytes
            super()._check_bounds(number, count)
