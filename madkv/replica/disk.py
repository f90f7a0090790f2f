"""Runs the blocking calls of a store, one after another."""

import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

Work = Callable[[], Any]
Done = Callable[[Any], None]
"""Called with the result of the work, or with the exception that it raised."""


class Disk(Protocol):
    """Runs pieces of work one after another."""

    @property
    def is_immediate(self) -> bool:
        """Whether `run` calls `done` before it returns."""

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Do `work`, then call `done` on the reactor's thread, possibly before this returns.

        `is_short`: on a healthy disk, the work takes no longer than handing it to another thread and back.
        """

    def close(self) -> None:
        """Wait for the current work. Its `done` may not be called."""


def outcome_of(work: Work) -> Any:
    """Return what `work` returns or raises."""
    try:
        return work()
    except Exception as error:
        return error


class InlineDisk:
    """For stores in memory, whose calls do not block."""

    is_immediate = True

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Do the work now."""
        done(outcome_of(work))

    def close(self) -> None:
        """Do nothing: no work is left."""


QUICK_SECONDS = 0.002
"""The reactor's thread does short work itself if this work took less time on average, over about the last 16 pieces."""
STALL_SECONDS = 0.1
OFFLOADED_JOBS_AFTER_STALL = 10_000
"""After a piece of short work that took longer than STALL_SECONDS, the disk's thread does so many others."""
_WEIGHT = 1 / 16


class DiskThread:
    """A thread for a store's blocking calls, so that the reactor's timers never wait long for a disk.

    As long as the disk is quick, the reactor's thread does short work itself. Handing it over would cost two switches
    of threads, which also compete for the interpreter: about as much as a small commit. If the disk stalls during such
    work, the whole process stops, as if a signal had stopped it. After that the disk's thread does all work, so this
    does not happen again soon.
    """

    is_immediate = False

    def __init__(self, call_from_thread: Callable[..., None]) -> None:
        """`call_from_thread(function, *arguments)` makes the reactor call a function on its thread."""
        self._call_from_thread = call_from_thread
        self._average_seconds = 0.0
        self._careful_left = 0
        self._work: queue.SimpleQueue[tuple[Work, Done] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="madkv-disk", daemon=True)
        self._thread.start()

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Do short work now if the disk is quick. Otherwise hand the work to the thread."""
        if is_short and not self._careful_left and self._average_seconds < QUICK_SECONDS:
            done(self._watched(work))
        else:
            self._work.put((partial(self._watched, work) if is_short else work, done))

    def close(self) -> None:
        """End the thread when it has done all work."""
        self._work.put(None)
        self._thread.join()

    def _watched(self, work: Work) -> Any:
        """Do short work and measure its time. Either thread may call this, but never both at the same time."""
        began = time.monotonic()
        result = outcome_of(work)
        took = time.monotonic() - began
        self._average_seconds += (took - self._average_seconds) * _WEIGHT
        if took > STALL_SECONDS:
            self._careful_left = OFFLOADED_JOBS_AFTER_STALL
        elif self._careful_left:
            self._careful_left -= 1
        return result

    def _run(self) -> None:
        while (given := self._work.get()) is not None:
            work, done = given
            self._call_from_thread(done, outcome_of(work))
