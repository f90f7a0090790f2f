"""Directories that may be a container's volumes.

A mount point exists before anything is written to it, may contain `lost+found`, and can be neither removed nor replaced
by a rename. Its parent may be read-only, and a supervisor may open up the permissions of everything in it.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from madkv.storage.directory.directory import LOST_AND_FOUND, sync_directory
from madkv.system.sync import sync


def names_in(directory: Path) -> list[str]:
    """Return the sorted names in a directory, without `lost+found`."""
    return sorted(set(os.listdir(directory)) - {LOST_AND_FOUND})


def is_vacant(path: Path) -> bool:
    """Return whether nothing is at this path, or an empty directory."""
    return not path.exists() or (path.is_dir() and not names_in(path))


def move_files(staging: Path, directory: Path) -> None:
    """Move the files of `staging` into a directory, which may be on another file system, and remove `staging`."""
    for name in names_in(staging):
        shutil.move(staging / name, directory / name)
        with open(directory / name, "r+b" if os.name == "nt" else "rb") as file:
            sync(file.fileno())
    sync_directory(directory)
    staging.rmdir()


def remove_directory(directory: Path) -> None:
    """Remove a directory with its contents. A mount point is left empty."""
    for path in (directory / name for name in names_in(directory)):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    with suppress(OSError):
        directory.rmdir()


def make_private(directory: Path) -> None:
    """Deny other users access to a directory tree. Links, and paths that this user cannot change, are skipped."""
    for path in (directory, *(each for each in directory.rglob("*") if not each.is_symlink())):
        with suppress(OSError):
            path.chmod(path.stat().st_mode & 0o700)
