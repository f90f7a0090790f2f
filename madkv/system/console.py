"""Output and exit statuses of commands. A command completes its work even if its output cannot be written."""

import atexit
import os
import sys
import time
from collections.abc import Callable

from madkv.errors import ClusterUnreachable, InvalidArgument, MadKVError
from madkv.system.os_errors import explain

TYPE_CHECKING = False
if TYPE_CHECKING:  # `madkv get` starts faster without these imports
    from typing import TextIO

PROGRESS_SECONDS = 3.0
REDRAW_SECONDS = 0.5
"""The interval at which the progress line is redrawn. A command that finishes sooner shows none."""


def run(
    command: str, work: Callable[[], str], *others: type[MadKVError], report: Callable[[str], object] | None = None
) -> int:
    """Run `work`, print its result or its error, and return the exit status.

    The status is 0 on success, 2 for the error classes in `others`, and 1 for any other error. `others` defaults to
    invalid arguments and unreachable managers. `report` prints the result; the default is `say`.
    """
    try:
        done = work()
    except (MadKVError, OSError) as error:
        return fail(command, error, 2 if isinstance(error, others or (ClusterUnreachable, InvalidArgument)) else 1)
    (report or say)(done)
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


class _ProgressLine:
    """The last line of the terminal, which is redrawn in place.

    tqdm would replace only the redrawing, and it shows nothing on a terminal that reports no size.
    """

    def __init__(self) -> None:
        self._drawn_at: float | None = None
        self._width = 0

    def show(self, text: str, done: int = 0, total: int = 0) -> None:
        """Show a line on stderr if it is a terminal, with a percentage if `total` is given. Other output erases it."""
        now = time.monotonic()
        if self._drawn_at is None:
            self._drawn_at = now
        if now - self._drawn_at < REDRAW_SECONDS:
            return
        self._drawn_at = now
        if sys.stderr is None or not sys.stderr.isatty():  # a system call, so only after the time check
            return
        try:
            columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
        except OSError:  # the terminal has hung up
            return
        line = (f"{text} ({100 * done // total}%)" if total else text).ljust(self._width)
        line = line[: columns - 1]  # a line that wraps cannot be redrawn
        self._width = len(line)
        _write(f"\r{line}", sys.stderr)

    def clear(self) -> None:
        """Erase the line, if it is shown."""
        if self._width:
            _write(f"\r{' ' * self._width}\r", sys.stderr)
            self._width = 0


_line = _ProgressLine()
show_progress, clear_progress = _line.show, _line.clear
atexit.register(clear_progress)


def _print(text: str, stream: TextIO | None) -> OSError | None:
    clear_progress()
    return _write(f"{text}\n", stream)


def _write(text: str, stream: TextIO | None) -> OSError | None:
    if stream is None:  # the descriptor was already closed when the process started
        return None
    encoding = stream.encoding or "utf-8"
    try:  # file names may contain any bytes
        print(text.encode(encoding, "backslashreplace").decode(encoding), end="", file=stream, flush=True)
    except OSError as error:
        # Otherwise Python would flush again at exit, and print a traceback.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)
        return error
    return None
