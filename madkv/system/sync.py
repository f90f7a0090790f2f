"""Flushes files to stable storage, on every system that the commands run on."""

import os
import sys
from contextlib import suppress


def sync(file: int) -> None:
    """Flush an open file or directory. On macOS, `fsync` would leave the data in the drive's volatile cache."""
    if sys.platform == "darwin":
        import fcntl

        with suppress(OSError):  # not supported by every file system
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
            return
    os.fsync(file)
