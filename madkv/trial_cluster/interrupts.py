"""Turns termination signals into KeyboardInterrupt, so that a command can stop what it has started."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager


def interrupt_on_terminate() -> None:
    """Make SIGTERM and SIGHUP raise KeyboardInterrupt, as Ctrl-C does."""

    def interrupt(number: int, frame: object) -> None:
        # Ignore further signals. One can arrive twice: through the process group, and forwarded by a recipe.
        for each in handled:
            signal.signal(each, lambda number, frame: None)
        raise KeyboardInterrupt

    handled = [signal.SIGTERM]
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # unless a shell has set it to be ignored
        handled.append(signal.SIGINT)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # unless running under nohup
        handled.append(signal.SIGHUP)
    for each in handled:
        signal.signal(each, interrupt)


@contextmanager
def hold_interrupts() -> Iterator[None]:
    """Defer SIGTERM, SIGHUP and Ctrl-C until the `with` block exits. Main thread only."""
    held: list[int] = []
    handlers = {each: signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    for each, handler in handlers.items():
        if callable(handler):
            signal.signal(each, lambda number, frame: held.append(number))
    try:
        yield
    finally:
        for each, handler in handlers.items():
            signal.signal(each, handler)
        for number in held:
            signal.raise_signal(number)
