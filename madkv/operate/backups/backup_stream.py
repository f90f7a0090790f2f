"""Backups on stdout and stdin.

A pipe cannot seek, but a backup starts again when a leader fails, its version is known only at its end, and a restore
verifies all of it before the first write. Both therefore go through a temporary file, which has no name and so cannot
be left behind. It also keeps a slow consumer from holding the servers' read views open.
"""

import os
import select
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, BinaryIO, cast

from madkv.errors import InvalidArgument, MadKVError
from madkv.model.wording import size
from madkv.system.console import show_progress
from madkv.system.sync import sync

STDIN, STDOUT = 0, 1
CHUNK_BYTES = 1 << 20


@contextmanager
def temporary_file() -> Iterator[BinaryIO]:
    """Open an unnamed file that only its owner can read. Raises MadKVError."""
    with temporary_file_errors():
        file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115
    try:
        yield cast(BinaryIO, file)  # on Windows it is a wrapper with the same methods
    finally:
        with suppress(OSError):  # after a failed write, closing tries to flush the buffer again
            file.close()


@contextmanager
def temporary_file_errors() -> Iterator[None]:
    """Turn an OSError of a temporary file into a MadKVError that names the remedy."""
    try:
        yield
    except OSError as error:
        raise MadKVError(
            f"cannot use a temporary file: {error.strerror}; set $TMPDIR to a directory with room for the backup"
        ) from None


def check_stdout() -> None:
    """Raise InvalidArgument unless a backup can be written to stdout."""
    if sys.stdout is None or os.isatty(STDOUT):
        what = "closed" if sys.stdout is None else "a terminal"
        raise InvalidArgument(f"stdout is {what}: redirect it to a file or a pipe, or name a file")


def copy_to_stdout(file: BinaryIO) -> None:
    """Copy a whole file to stdout, and sync it there if stdout is a file too. Raises MadKVError."""
    done, total = 0, file.seek(0, os.SEEK_END)
    try:
        file.seek(0)
        while done < total:
            chunk = memoryview(file.read(CHUNK_BYTES))
            done += len(chunk)
            while chunk:
                try:
                    chunk = chunk[os.write(STDOUT, chunk) :]
                except BlockingIOError:  # another process that shares the pipe may have made it non-blocking
                    select.select([], [STDOUT], [])
            show_progress(f"wrote {size(done)} of {size(total)}", done, total)
        if stat.S_ISREG(os.fstat(STDOUT).st_mode):
            sync(STDOUT)
    except OSError as error:
        raise MadKVError(f"cannot write to stdout: {error.strerror}; the output is incomplete") from None


def stdin_reader(copy: BinaryIO | None = None) -> Callable[[int], bytes]:
    """Return a function that reads a number of bytes from stdin, or fewer at its end, and appends them to `copy`.

    Raises InvalidArgument if stdin cannot hold a backup.
    """
    if sys.stdin is None or os.isatty(STDIN):
        what = "closed" if sys.stdin is None else "a terminal"
        raise InvalidArgument(f"stdin is {what}: redirect it from a file or a pipe, or name a file")

    def read(count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            try:
                if not (chunk := os.read(STDIN, count - len(data))):
                    break
                data += chunk
            except BlockingIOError:
                select.select([STDIN], [], [])
        if copy is not None:
            with temporary_file_errors():
                copy.write(data)
                copy.flush()
        return bytes(data)

    return read
