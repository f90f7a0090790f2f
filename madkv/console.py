"""The output and the end of commands. A command's work is done even if its output cannot be written."""

import os
import sys
import time
from collections.abc import Callable
from typing import TextIO

from madkv.errors import InvalidArgument, MadKVError, NotSeen
from madkv.os_errors import explain

PROGRESS_SECONDS = 3.0


def run(command: str, work: Callable[[], str], *others: type[MadKVError]) -> int:
    """Print the text that `work` returns, or its error. Return the exit status.

    That is 0, 1 after an error, or 2 after one of the `others`. By default these are wrong arguments, and managers that
    do not answer.
    """
    try:
        done = work()
    except (MadKVError, OSError) as error:
        return fail(command, error, 2 if isinstance(error, others or (NotSeen, InvalidArgument)) else 1)
    say(done)
    return 0


def fail(command: str, why: object, status: int) -> int:
    """Print an error in one line on stderr, and return the exit status."""
    tell(f"madkv {command}: {explain(why) if isinstance(why, OSError) else why}")
    return status


def say(text: str) -> bool:
    """Print a result. Return False, after a line on stderr, if it could not be written. A closed pipe is not an
    error."""
    error = _print(text, sys.stdout)
    if error is None or isinstance(error, BrokenPipeError):
        return True
    tell(f"madkv: cannot write the output: {error.strerror}")
    return False


def tell(text: str) -> None:
    """Print a line on stderr, if possible."""
    _print(text, sys.stderr)


class Progress:
    """Says when to print a line about progress: every PROGRESS_SECONDS."""

    def __init__(self) -> None:
        self._told = time.monotonic()

    def is_due(self) -> bool:
        """Return whether it is time for a line, which the caller then prints."""
        now = time.monotonic()
        is_due = now - self._told >= PROGRESS_SECONDS
        if is_due:
            self._told = now
        return is_due


def _print(text: str, stream: TextIO | None) -> OSError | None:
    if stream is None:  # it was closed when the process started
        return None
    encoding = stream.encoding or "utf-8"
    try:  # file names may contain any bytes
        print(text.encode(encoding, "backslashreplace").decode(encoding), file=stream, flush=True)
    except OSError as error:
        # Otherwise Python would try again at its end, and print a traceback.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)
        return error
    return None
