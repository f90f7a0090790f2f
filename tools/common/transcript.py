"""Tool output: results go to stdout and a log, progress to stderr."""

import sys
import time
from pathlib import Path
from typing import Self, TextIO

TERMINAL_PAUSE_NS = 10**9
OTHER_PAUSE_NS = 10 * 10**9


def print_result(text: str) -> None:
    """Print to stdout and flush. Any OSError names stdout as its file."""
    try:
        print(text, flush=True)
    except OSError as error:
        raise OSError(error.errno, error.strerror, "stdout") from error


def duration(seconds: float) -> str:
    """Format a duration in seconds or minutes."""
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"


class Progress:
    """Prints progress to stderr: updated in place on a terminal, and less often otherwise."""

    def __init__(self) -> None:
        self._terminal = sys.stderr.isatty()
        self._pause_ns = TERMINAL_PAUSE_NS if self._terminal else OTHER_PAUSE_NS
        self.due_ns = time.monotonic_ns() + self._pause_ns
        """When the next line is due, on the monotonic clock. Callers may ignore it."""

    def show(self, text: str) -> None:
        """Print a progress line."""
        self.due_ns = time.monotonic_ns() + self._pause_ns
        sys.stderr.write(f"\r{text}\x1b[K" if self._terminal else text + "\n")
        sys.stderr.flush()

    def clear(self) -> None:
        """Clear the terminal's progress line before printing permanent output."""
        if self._terminal:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()


class Transcript:
    """A context manager that prints results and progress, and copies the results to a log."""

    def __init__(self, log: Path | None) -> None:
        self._log: TextIO | None = None
        if log:
            log.parent.mkdir(parents=True, exist_ok=True)
            self._log = log.open("w")
        self._progress = Progress()
        self._prints_details = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._log:
            self._log.close()

    def say(self, text: str) -> None:
        """Print a result, and write it to the log."""
        self._progress.clear()
        print_result(text)
        if self._log:
            print(text, file=self._log, flush=True)

    def detail(self, text: str) -> None:
        """Like `say`, for a line that a newcomer does not need."""
        if self._prints_details:
            self.say(text)
        elif self._log:
            print(text, file=self._log, flush=True)

    def hide_details(self) -> None:
        """Write further details only to the log."""
        self._prints_details = False

    def progress(self, text: str) -> None:
        """Print a progress line if one is due."""
        if time.monotonic_ns() >= self._progress.due_ns:
            self._progress.show(text)
