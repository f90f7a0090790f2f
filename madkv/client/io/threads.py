"""Starts the blocking client's threads, with support for processes that gevent has monkey-patched."""

import _thread
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from weakref import ref

from madkv.client.io.pool import POLL_SECONDS
from madkv.client.io.system import native

_with_own_hub: set[threading.Thread] = set()
"""The greenlets whose native thread has not yet destroyed its hub."""


class Opener:
    """The thread that creates this object, and its current greenlet, which `threading` may not know about."""

    def __init__(self) -> None:
        self.thread = threading.current_thread()
        module = sys.modules.get("greenlet")
        # A weak reference, because a greenlet's result may be the lock that it has acquired.
        self._greenlet: Callable[[], object] = (lambda: None) if module is None else ref(module.getcurrent())

    def runs_beside(self, other: "Opener") -> bool:
        """Return whether this thread or greenlet is still running, and is not `other`."""
        if self.thread is not other.thread:
            return self.thread in threading.enumerate()
        greenlet = self._greenlet()
        return greenlet is not other._greenlet() and bool(greenlet)  # a finished greenlet is false


def start_daemon(function: Callable[[], object], name: str) -> None:
    """Start a daemon thread that keeps running even if the calling thread exits.

    Under gevent, the new thread is a greenlet. Only the main thread's hub is guaranteed to keep running, so when called
    from any other thread, this gives the greenlet its own native thread and hub.
    """
    thread = threading.Thread(target=function, name=name, daemon=True)
    start_native = native(_thread, "start_new_thread")
    if start_native is _thread.start_new_thread or sys.modules["gevent"].get_hub().main_hub:
        thread.start()
    else:
        start_native(_run_hub, (thread,))


def _run_hub(thread: threading.Thread) -> None:
    gevent = sys.modules["gevent"]
    _with_own_hub.add(thread)
    try:
        thread.start()
        gevent.wait()  # this also waits for any greenlets that it starts
        gevent.get_hub().destroy(destroy_loop=True)
    finally:
        _with_own_hub.discard(thread)


def join(thread: threading.Thread, seconds: float) -> None:
    """Wait for a thread to exit. The interpreter can crash if it exits while another thread's greenlets finish."""
    if native(_thread, "start_new_thread") is _thread.start_new_thread or thread.native_id == threading.get_native_id():
        thread.join(seconds)
        return
    deadline = time.monotonic() + seconds
    while thread in _with_own_hub and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)  # gevent cannot join a greenlet of another native thread.


def block_signals() -> Iterable[int] | None:
    """Block all signals in this thread, and return its previous mask; None on Windows.

    Signals are then delivered to the main thread, which runs the handlers and might otherwise not wake up.
    """
    if not hasattr(signal, "pthread_sigmask"):
        return None
    return signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
