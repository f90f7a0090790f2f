"""Runs a tool in new Linux namespaces. Its mounts and network devices are removed when the tool ends."""

import os
import sys
from collections.abc import Sequence


def is_entered(mark: str) -> bool:
    """Return whether this program runs in namespaces that `enter` created with this mark."""
    return mark in os.environ


def enter(mark: str, kinds: Sequence[str], prepare: str = "true") -> None:
    """Restart this program in new namespaces, after the shell command `prepare`. There, this returns at once.

    `kinds` are options of `unshare`. `mark` is the name of an environment variable that marks the new process.
    """
    if is_entered(mark):
        return
    os.environ[mark] = "entered"
    words = ["unshare", *kinds, "sh", "-c", f'{prepare} && exec "$0" "$@"', *sys.orig_argv]
    os.execvp(words[0], words)
