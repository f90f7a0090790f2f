"""Locates the source checkout, for tools that cannot run from an installed package."""

import shutil
import subprocess
import sys
from pathlib import Path

import madkv

ROOT = Path(__file__).resolve().parents[2]
"""The checkout root, or site-packages if MadKV was installed."""


def checkout() -> Path:
    """Return the checkout root. Outside a checkout, exit with a message, since the files there are not MadKV's."""
    if not (ROOT / "Justfile").is_file():
        sys.exit(f"madkv: {ROOT} is not a checkout of MadKV (it has no Justfile), so there is nothing to do here")
    return ROOT


def copy_checkout(clone: Path) -> None:
    """Copy the files that a clone would contain if the working tree were committed."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, clone / name)


def revision() -> str:
    """Return the checkout's commit, with `-dirty` appended if there are uncommitted changes."""
    command = ["git", "describe", "--always", "--dirty"]
    try:
        described = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return described.stdout.strip()


def origin() -> str:
    """Return a log line that identifies the checkout, since all checkouts share one log directory."""
    return f"# MadKV {madkv.__version__}, revision {revision()}, checkout {ROOT}"
