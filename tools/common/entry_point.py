"""Gives tools a clean exit, with at most a one-line error, even on an interrupt or a closed stdout."""

import os
import sys
from collections.abc import Callable
from typing import NoReturn

EXIT_INTERRUPTED = 130


def run_tool(name: str, main: Callable[[], int | None]) -> NoReturn:
    """Run a tool and exit with its status. Report an interrupt or OSError in one line, prefixed with `name`."""
    status: str | int | None = None
    try:
        try:
            status = main() or 0
        except SystemExit as stop:  # for example, from argparse after --help
            status = stop.code or 0
        if sys.stdout:
            sys.stdout.flush()
    except KeyboardInterrupt:
        status = EXIT_INTERRUPTED
        complain(f"{name}: interrupted")
    except OSError as error:
        # A tool that failed has already printed the reason, and a broken pipe needs no explanation.
        if not status and not isinstance(error, BrokenPipeError):
            complain(f"{name}: {error}")
        status = status or 1
        discard_output()
    sys.exit(status)


def need_linux(program: str, what: str) -> None:
    """Exit with a message unless running on Linux. `what` names the Linux-only feature."""
    if sys.platform != "linux":
        sys.exit(f"{program}: this needs Linux, for {what}")


def complain(text: str) -> None:
    """Print a line to stderr, ignoring write errors."""
    try:
        print(text, file=sys.stderr, flush=True)
    except OSError:
        pass


def discard_output() -> None:
    """Discard unwritten stdout data, which Python would otherwise retry at exit, printing a traceback."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.close(null)
