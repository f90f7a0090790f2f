"""The directories for the recipes' logs: `/tmp/madkv-p1`, `-p2` and `-p3`, or others if another user owns these.

Every user can create files in `/tmp`. So a directory, or a link to one, is used only if it belongs to this user or to
root. Then no other user can replace it, or create links in it that make a tool overwrite other files.
"""

import os
import stat
from pathlib import Path

from tools.common.entry_point import complain

SHARED = Path("/tmp")
"""This does not depend on TMPDIR, because other programs look for the logs here."""


def logs_of(module: str, under: Path = SHARED) -> Path:
    """Return the directory for a module's logs, and create it if it is missing.

    Print a line if it is not the usual one. Raises OSError if no directory can be used.
    """
    usual = under / f"madkv-{module}"
    if _is_usable(usual):
        return usual
    own = under / f"madkv-{module}-{os.getuid()}"
    if not _is_usable(own):
        raise OSError(
            f"{usual} and {own} belong to other users or are no directories: choose another with log= or logs="
        )
    complain(f"madkv: {usual} belongs to another user: the logs are in {own}")
    return own


def log_path(text: str, under: Path = SHARED) -> Path:
    """Return the path of a log. If it is in a usual directory, use this user's directory instead."""
    path = Path(text)
    for module in ("p1", "p2", "p3"):
        usual = under / f"madkv-{module}"
        if path.is_relative_to(usual):
            return logs_of(module, under) / path.relative_to(usual)
    return path


def _is_usable(directory: Path) -> bool:
    """Return whether this user can write logs to a directory. Create it if it is missing."""
    try:
        directory.mkdir(mode=0o755, exist_ok=True)
        named, found = directory.lstat(), directory.stat()
    except OSError:
        return False
    trusted = {0, os.getuid()}
    return stat.S_ISDIR(found.st_mode) and {named.st_uid, found.st_uid} <= trusted and os.access(directory, os.W_OK)
