"""Signals for a command that runs as process 1, as it does in a container.

The kernel discards a signal to that process unless it has a handler. `docker stop` would then wait for its timeout.
"""

import os
import signal
from types import FrameType

TERMINATING = signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT
"""Python itself handles SIGINT."""


def exit_on_signals() -> None:
    """Imitate the default action of the terminating signals, until a command installs handlers of its own."""
    for number in TERMINATING:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, _exit)
    os.register_at_fork(after_in_child=_restore_defaults)


def _exit(number: int, frame: FrameType | None) -> None:
    os._exit(128 + number)  # the status that a shell reports for a process that this signal has killed


def _restore_defaults() -> None:
    for number in TERMINATING:
        if signal.getsignal(number) is _exit:
            signal.signal(number, signal.SIG_DFL)
