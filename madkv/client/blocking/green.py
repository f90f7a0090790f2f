"""The blocking client's support for processes that gevent has monkey-patched: sockets, polling and threads.

Nothing here imports gevent. It is looked up at each use, because a program may patch after it has created a client.
"""

import _thread
import select
import socket
import sys
import threading
import time
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any
from weakref import ref

from madkv.client.blocking.pool import POLL_SECONDS
from madkv.client.io.system import native

if TYPE_CHECKING:
    from madkv.client.io.system import Poll

_with_own_hub: set[threading.Thread] = set()
"""The greenlets whose native thread has not yet destroyed its hub."""


def socket_class() -> type[socket.socket]:
    """Return the original socket class, bypassing gevent's monkey-patching.

    A gevent socket belongs to the hub of its creator's thread, and cannot be closed once that thread has exited. The
    client waits only in `poll`, so other greenlets still run.
    """
    return native(socket, "socket")


def polls_with_gevent() -> bool:
    """Return whether gevent has replaced the function `select.poll` with its class."""
    return isinstance(getattr(select, "poll", None), type)


def blocking_function(module: ModuleType, name: str) -> Any:
    """Return the version of a module's blocking function that suits the current thread.

    gevent's version creates a hub if the thread has none, and two threads that create their first hubs at the same time
    can deadlock on the monkey-patched import lock. A thread without a hub has no greenlets to yield to anyway, so it
    gets the original function. Only the main thread always gets gevent's.
    """
    function = getattr(module, name)
    if (getattr(function, "__module__", None) or "").startswith("gevent."):
        hub = sys.modules["gevent.hub"]
        if hub._get_hub() is None and hub.get_thread_ident() != hub.MAIN_THREAD_IDENT:  # `get_hub` would create one
            return native(module, name)
    return function


class GreenPoll:
    """A substitute for gevent's poll object, which crashes if a thread other than its creator uses it."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fd: int, events: int) -> None:
        """Register interest in events on a file."""
        self._events[fd] = events

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        """Return the ready files, each with its events."""
        poll: Poll = blocking_function(select, "poll")()
        for fd, events in self._events.items():
            poll.register(fd, events)
        return poll.poll(milliseconds)


class Opener:
    """Identifies who has acquired a lock or started a live copy: the thread and greenlet that create this object.

    The greenlet is needed too, because `threading` does not know about greenlets unless gevent has patched it.
    """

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


def has_own_hub(thread: threading.Thread | None) -> bool:
    """Return whether a thread of `start_daemon` is a greenlet in a native thread of its own."""
    return thread in _with_own_hub


def join(thread: threading.Thread, seconds: float) -> None:
    """Wait up to `seconds` for a thread of `start_daemon` to exit.

    If the thread is a greenlet with its own hub, also wait until that hub is destroyed. The interpreter can crash if it
    exits in the middle of that.
    """
    if native(_thread, "start_new_thread") is _thread.start_new_thread or thread.native_id == threading.get_native_id():
        thread.join(seconds)
        return
    deadline = time.monotonic() + seconds
    while thread in _with_own_hub and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)  # gevent cannot join a greenlet of another native thread.
