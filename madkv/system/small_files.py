"""Reads files that are small by nature, such as certificates and the records in a data directory, in bounded memory.

A mistyped path may name a disk image or `/dev/zero`. Such a file raises OSError, like any other unreadable one.
"""

import errno
import io
import os
from collections.abc import Iterable

from madkv.errors import InvalidArgument
from madkv.limits import MIB

BYTES_MAX = 4 * MIB
"""Many times the size of a bundle of all public CAs."""


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    """Return the content of a file. Raises OSError."""
    data = bytearray()
    with open(path, "rb") as file:
        # `read` allocates all that it is asked for.
        while len(data) <= BYTES_MAX and (chunk := file.read(io.DEFAULT_BUFFER_SIZE)):
            data += chunk
    if len(data) > BYTES_MAX:
        raise OSError(errno.EMSGSIZE, f"it is larger than {BYTES_MAX // MIB} MiB", os.fspath(path))
    return bytes(data)


def read_text(path: str | os.PathLike[str], errors: str = "strict") -> str:
    """Return the text of a file in UTF-8, with any line ends as `\\n`. Raises OSError and UnicodeDecodeError."""
    return read_bytes(path).decode("utf-8", errors).replace("\r\n", "\n").replace("\r", "\n")


def versions_of(paths: Iterable[str | os.PathLike[str]]) -> list[object]:
    """Return a value that changes when a file is rewritten, replaced or removed, or a link to it leads elsewhere."""
    try:
        return [(each.st_dev, each.st_ino, each.st_size, each.st_ctime_ns) for each in map(os.stat, paths)]
    except OSError:
        return []


def refuse_zeroed(path: str | os.PathLike[str], secret: bytes) -> None:
    """Raise InvalidArgument if a file's secret has only zero bytes. Anyone could guess that secret."""
    if secret and not any(secret):
        raise InvalidArgument(f"{path} has only zero bytes, as a power cut may leave them: write the secret again")
