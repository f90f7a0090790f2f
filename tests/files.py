"""Compares, copies and unpacks data directories, whose files are large and sparse."""

import errno
import os
import subprocess
import tarfile
from pathlib import Path

from tests.needs import need

BLOCK_BYTES = 4096


def contents(root: Path) -> dict[Path, object]:
    """Return a comparable value for everything below a directory."""
    return {path: (path.stat().st_size, _blocks(path)) if path.is_file() else None for path in root.rglob("*")}


def _blocks(path: Path) -> dict[int, bytes]:
    """Return the blocks that are not zero, by offset. This skips the holes."""
    blocks, offset = {}, 0
    with path.open("rb", buffering=0) as file:
        while True:
            try:
                offset = file.seek(offset, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return blocks  # Only a hole follows.
            if (block := file.read(BLOCK_BYTES)).strip(b"\0"):
                blocks[offset] = block
            offset += BLOCK_BYTES


def copy_directory(source: Path, target: Path) -> Path:
    """Copy a data directory to a new path, and return that. `shutil` would fill the holes of its files."""
    subprocess.run(["cp", "-Rp", source, target], check=True)
    return target


def unpack(archive: Path, directory: Path) -> Path:
    need("xz")
    with tarfile.open(archive) as packed:  # `tar` would need `xz` installed
        packed.extractall(directory)
    return directory
