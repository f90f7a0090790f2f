"""Ends a tool with a status and at most one line, even if it is interrupted or its stdout is closed."""

import os
import sys
from collections.abc import Callable
from typing import NoReturn

EXIT_INTERRUPTED = 130


def run_tool(name: str, main: Callable[[], int | None]) -> NoReturn:
    """Run a tool, and exit with its status. After an interrupt or an OSError, print a line that begins with `name`."""
    status: str | int | None = None
    try:
        try:
            status = main() or 0
        except SystemExit as ended:  # for example by argparse after its help
            status = ended.code or 0
        if sys.stdout:
            sys.stdout.flush()
    except KeyboardInterrupt:
        status = EXIT_INTERRUPTED
        complain(f"{name}: interrupted")
    except OSError as error:
        # If the status is a failure, the tool has printed the reason already. A broken pipe needs no explanation.
        if not status and not isinstance(error, BrokenPipeError):
            complain(f"{name}: {error}")
        status = status or 1
        discard_output()
    sys.exit(status)


def need_linux(program: str, what: str) -> None:
    """Exit with a message unless the system is Linux. `what` is the feature that only Linux has."""
    if sys.platform != "linux":
        sys.exit(f"{program}: this needs Linux, for {what}")


def complain(text: str) -> None:
    """Print a line to stderr. Ignore errors."""
    try:
        print(text, file=sys.stderr, flush=True)
    except OSError:
        pass


def discard_output() -> None:
    """Discard data that could not be written to stdout. Python would try again at its exit, and print a traceback."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.close(null)
