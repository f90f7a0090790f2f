"""Log directories for the recipes: `/tmp/madkv-p1`, `-p2` and `-p3`, with per-user fallbacks.

`/tmp` is world-writable, so a directory, or a link to one, is used only if it belongs to this user or to root. Other
users then cannot replace it or plant links in it that make a tool overwrite unrelated files.
"""

import os
import stat
from pathlib import Path

from tools.common.entry_point import complain

SHARED = Path("/tmp")
"""Independent of TMPDIR, because other programs expect the logs here."""


def logs_of(module: str, under: Path = SHARED) -> Path:
    """Return a module's log directory, creating it if necessary.

    Print a notice when using the per-user fallback. Raises OSError if neither directory is usable.
    """
    usual = under / f"madkv-{module}"
    if _is_usable(usual):
        return usual
    own = under / f"madkv-{module}-{os.getuid()}"
    if not _is_usable(own):
        raise OSError(
            f"{usual} and {own} belong to other users or are not directories: choose another with log= or logs="
        )
    complain(f"madkv: {usual} belongs to another user: the logs are in {own}")
    return own


def log_path(text: str, under: Path = SHARED) -> Path:
    """Return a log's path, redirected to the per-user fallback if its default directory is unusable."""
    path = Path(text)
    for module in ("p1", "p2", "p3"):
        usual = under / f"madkv-{module}"
        if path.is_relative_to(usual):
            return logs_of(module, under) / path.relative_to(usual)
    return path


def _is_usable(directory: Path) -> bool:
    """Create the directory if necessary, and return whether this user can safely write logs to it."""
    try:
        directory.mkdir(mode=0o755, exist_ok=True)
        named, found = directory.lstat(), directory.stat()
    except OSError:
        return False
    trusted = {0, os.getuid()}
    return stat.S_ISDIR(found.st_mode) and {named.st_uid, found.st_uid} <= trusted and os.access(directory, os.W_OK)
