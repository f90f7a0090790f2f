"""Development tools that are not part of the installed package: the simulator, fuzzers, fault injection, benchmarks."""

import sys
from types import TracebackType


def _exit_on_interrupt(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    """Exit silently on a Ctrl-C that arrives while a tool is still importing, before `run_tool` can handle it."""
    if isinstance(error, KeyboardInterrupt):
        sys.exit(130)
    sys.__excepthook__(kind, error, traceback)


if sys.argv[:1] == ["-m"]:  # `python -m tools.NAME` imports this package before any other code of the tool
    sys.excepthook = _exit_on_interrupt
