"""Runs a tool in new Linux namespaces, so that its mounts and network devices disappear when it exits."""

import os
import sys
from collections.abc import Sequence


def is_entered(mark: str) -> bool:
    """Return whether this program runs in namespaces that `enter` created with this mark."""
    return mark in os.environ


def enter(mark: str, kinds: Sequence[str], prepare: str = "true") -> None:
    """Re-execute this program in new namespaces, after the shell command `prepare`. Do nothing if already inside.

    `kinds` are `unshare` options. `mark` names the environment variable that identifies the new process.
    """
    if is_entered(mark):
        return
    os.environ[mark] = "entered"
    words = ["unshare", *kinds, "sh", "-c", f'{prepare} && exec "$0" "$@"', *sys.orig_argv]
    os.execvp(words[0], words)
