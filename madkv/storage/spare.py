"""A spare file, which holds disk space for the small files in its directory. `write_durably` draws on it.

A machine's `tls` directory has one, because programs refuse a machine that cannot store the newest CA or renew its
certificate.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from madkv.storage.files import free_bytes, is_disk_full, length

SPARE_FILE = ".madkv-spare"
SPARE_BYTES = 128 * 1024
"""Twice the space that replacing the CA needs. The largest file that it writes is under 48 KiB, even with the longest
certificate chain.
"""
BLOCK_BYTES = 4096
FREE_BYTES_MIN = 8 * SPARE_BYTES


def create_spare(directory: Path) -> None:
    """Like `fill_spare`, unless the disk is so full that the machine's start may need the space."""
    with suppress(OSError):  # raised by a file system that does not report its size
        if free_bytes(directory) < FREE_BYTES_MIN:
            return
    fill_spare(directory)


def fill_spare(directory: Path) -> int:
    """Create or extend a directory's spare file as far as the disk allows, and return its size."""
    path = directory / SPARE_FILE
    with suppress(OSError), open(path, "ab", 0, opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        # Unlike preallocation, a write may succeed in part. Zeros would take no space on a file system that compresses.
        file.write(os.urandom(max(SPARE_BYTES - file.tell(), 0)))
    return length(path)


def refill_spare(directory: Path) -> None:
    """Take back the space that a write has drawn, if the directory has a spare file."""
    if (directory / SPARE_FILE).exists():
        fill_spare(directory)


def write_with_spare(directory: Path, size: int, write: Callable[[], None]) -> None:
    """Call `write`, which needs `size` bytes, shrinking the spare file while the disk is full. Raises OSError."""
    path = directory / SPARE_FILE
    while True:
        try:
            return write()
        except OSError as error:
            if not is_disk_full(error) or not (left := length(path)):
                raise
        # Release little at a time, since the process that filled the disk may take it first.
        os.truncate(path, max(left - size - BLOCK_BYTES, 0))
