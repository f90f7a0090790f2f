"""Output and exit statuses of commands. A command completes its work even if its output cannot be written."""

import os
import sys
import time
from collections.abc import Callable
from typing import TextIO

from madkv.errors import ClusterUnreachable, InvalidArgument, MadKVError
from madkv.os_errors import explain

PROGRESS_SECONDS = 3.0


def run(command: str, work: Callable[[], str], *others: type[MadKVError]) -> int:
    """Run `work`, print its result or its error, and return the exit status.

    The status is 0 on success, 2 for the error classes in `others`, and 1 for any other error. `others` defaults to
    invalid arguments and unreachable managers.
    """
    try:
        done = work()
    except (MadKVError, OSError) as error:
        return fail(command, error, 2 if isinstance(error, others or (ClusterUnreachable, InvalidArgument)) else 1)
    say(done)
    return 0


def fail(command: str, why: object, status: int) -> int:
    """Print a one-line error on stderr, and return the exit status."""
    tell(f"madkv {command}: {explain(why) if isinstance(why, OSError) else why}")
    return status


def say(text: str) -> bool:
    """Print a result. If that fails, report it on stderr and return False. A closed pipe is not an error."""
    error = _print(text, sys.stdout)
    if error is None or isinstance(error, BrokenPipeError):
        return True
    tell(f"madkv: cannot write the output: {error.strerror}")
    return False


def tell(text: str) -> None:
    """Print a line on stderr, if possible."""
    _print(text, sys.stderr)


class Progress:
    """Limits progress messages to one every PROGRESS_SECONDS."""

    def __init__(self) -> None:
        self._last_printed = time.monotonic()

    def is_due(self) -> bool:
        """Return whether the caller should print a progress message now."""
        now = time.monotonic()
        is_due = now - self._last_printed >= PROGRESS_SECONDS
        if is_due:
            self._last_printed = now
        return is_due


def _print(text: str, stream: TextIO | None) -> OSError | None:
    if stream is None:  # the descriptor was already closed when the process started
        return None
    encoding = stream.encoding or "utf-8"
    try:  # file names may contain any bytes
        print(text.encode(encoding, "backslashreplace").decode(encoding), file=stream, flush=True)
    except OSError as error:
        # Otherwise Python would flush again at exit, and print a traceback.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)
        return error
    return None
