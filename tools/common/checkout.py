"""Finds the checkout, for tools that do not work with an installed MadKV."""

import subprocess
import sys
from pathlib import Path

import madkv

ROOT = Path(__file__).resolve().parents[2]
"""The checkout. If MadKV was installed, this is the directory of all installed packages."""


def checkout() -> Path:
    """Return the root of the checkout. Without one, exit with a message, because the files there are not MadKV's."""
    if not (ROOT / "Justfile").is_file():
        sys.exit(f"madkv: {ROOT} is not a checkout of MadKV (it has no Justfile), so there is nothing to do here")
    return ROOT


def revision() -> str:
    """Return the commit of the checkout. With uncommitted changes, it ends with `-dirty`."""
    command = ["git", "describe", "--always", "--dirty"]
    try:
        described = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return described.stdout.strip()


def origin() -> str:
    """Return a line that identifies the checkout in a log, because all checkouts write logs to the same directory."""
    return f"# MadKV {madkv.__version__}, revision {revision()}, checkout {ROOT}"
