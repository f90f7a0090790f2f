"""Gives a process its own namespaces or scratch directory, and checks what it leaves there."""

import os
import subprocess
from pathlib import Path

import psutil

from tests import leftovers
from tests.needs import find_program, unmet


def unshare(*options):
    """Return the start of a command line that runs in new namespaces."""
    words = ["unshare", *options]
    if not find_program("unshare") or subprocess.run([*words, "true"], capture_output=True, check=False).returncode:
        unmet(f"this machine refuses `{' '.join(words)}` (it needs root)")
    return words


def environment(directory: Path) -> dict[str, str]:
    """Return a minimal environment with `directory` as TMPDIR."""
    kept = {name: value for name, value in os.environ.items() if name.startswith(("PYTHONPATH", leftovers.MARK))}
    return {"PATH": os.defpath, "TMPDIR": str(directory), **kept}


def nothing_is_left(directory: Path) -> bool:
    """Return whether no process or scratch file associated with `directory` remains."""
    processes = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    files = [path.name for path in directory.iterdir() if path.name.startswith("madkv-")]
    return not files and not any(str(directory) in " ".join(words) for words in processes)
