"""Starts the blocking client's threads, with support for processes that gevent has monkey-patched."""

import _thread
import signal
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any


class Thread(threading.Thread):
    """A thread that exits quietly after `threading` has lost track of it.

    That happens to a greenlet in a forked child, and to a thread that predates gevent's patching.
    """

    def _delete(self) -> None:
        with suppress(KeyError):
            super()._delete()  # type: ignore[misc]


def native(name: str) -> Any:
    """Return the original version of a `_thread` function, bypassing gevent's monkey-patching."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)


def start_daemon(function: Callable[[], object], name: str) -> None:
    """Start a daemon thread that keeps running even if the calling thread exits.

    Under gevent, the new thread is a greenlet. Only the main thread's hub is guaranteed to keep running, so when called
    from any other thread, this gives the greenlet its own native thread and hub.
    """
    thread = Thread(target=function, name=name, daemon=True)
    start_native = native("start_new_thread")
    if start_native is _thread.start_new_thread or sys.modules["gevent"].get_hub().main_hub:
        thread.start()
    else:
        start_native(_run_hub, (thread,))


def _run_hub(thread: Thread) -> None:
    gevent = sys.modules["gevent"]
    thread.start()
    gevent.wait()  # this also waits for any greenlets that it starts
    gevent.get_hub().destroy(destroy_loop=True)


def block_signals() -> Iterable[int] | None:
    """Block all signals in this thread, and return its previous mask; None on Windows.

    Signals are then delivered to the main thread, which runs the handlers and might otherwise not wake up.
    """
    if not hasattr(signal, "pthread_sigmask"):
        return None
    return signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
