"""Runs the clients' exit handlers in a `multiprocessing` child, which does not run inherited `atexit` handlers."""

import sys
import threading
from collections.abc import Callable

from madkv.client.io.system import process_mark

Handler = Callable[[], None]

_registered: set[tuple[object, Handler]] = set()
"""The handlers that are registered with multiprocessing, each with its process."""


def at_child_exit(handler: Handler) -> None:
    """If this process is a `multiprocessing` child, call `handler` at its exit. Registering it again does nothing."""
    util = sys.modules.get("multiprocessing.util")  # every child has imported it
    entry = process_mark(), handler
    if util and sys.modules["multiprocessing"].parent_process() is not None and entry not in _registered:
        _registered.add(entry)
        util.Finalize(None, handler, exitpriority=0)  # runs after the child has joined its threads, before its children


def other_threads() -> list[threading.Thread]:
    """Return all running threads but the current one."""
    while True:
        listed = threading.enumerate()
        alive = [each for each in listed if each is not threading.current_thread() and _may_be_alive(each)]
        # A listed thread may have started another one and then exited. If a new thread has appeared, list them again.
        if set(threading.enumerate()) <= set(listed):
            return alive


def _may_be_alive(thread: threading.Thread) -> bool:
    try:
        return thread.is_alive()
    except RuntimeError:  # for a greenlet or another thread that `threading` did not start
        return True
