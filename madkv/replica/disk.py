"""Executors that run a store's blocking calls sequentially."""

import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

Work = Callable[[], Any]
Done = Callable[[Any], None]
"""Receives the job's result, or the exception that it raised."""


class Disk(Protocol):
    """Runs disk jobs sequentially."""

    @property
    def is_immediate(self) -> bool:
        """Whether `run` calls `done` before it returns."""

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Run `work`, then call `done` on the reactor thread, possibly before this returns.

        `is_short` means that, on a healthy disk, the job is no slower than a round trip to another thread.
        """

    def close(self) -> None:
        """Wait for the current job. Its `done` might never be called."""


def outcome_of(work: Work) -> Any:
    """Return what `work` returns or raises."""
    try:
        return work()
    except Exception as error:
        return error


class InlineDisk:
    """The executor for in-memory stores, whose calls do not block."""

    is_immediate = True

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Run the job synchronously."""
        done(outcome_of(work))

    def close(self) -> None:
        """Do nothing: no job is ever pending."""


INLINE_SECONDS_MAX = 0.002
"""Short jobs run on the reactor thread while their moving average, over about 16 jobs, stays below this."""
STALL_SECONDS = 0.1
OFFLOADED_JOBS_AFTER_STALL = 10_000
"""After a short job has exceeded STALL_SECONDS, this many further ones run on the disk thread."""
_WEIGHT = 1 / 16


class DiskThread:
    """Runs a store's blocking calls on a thread, so that a slow disk does not delay the reactor's timers.

    While the disk is fast, short jobs run inline on the reactor thread. A hand-off would cost two thread switches and
    contention for the GIL, about as much as a small commit. If the disk stalls during an inline job, the whole process
    freezes as if by SIGSTOP. All jobs then move to the disk thread, so that this does not recur soon.
    """

    is_immediate = False

    def __init__(self, call_from_thread: Callable[..., None]) -> None:
        """`call_from_thread(function, *arguments)` schedules a call on the reactor thread."""
        self._call_from_thread = call_from_thread
        self._average_seconds = 0.0
        self._offloaded_left = 0
        self._work: queue.SimpleQueue[tuple[Work, Done] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="madkv-disk", daemon=True)
        self._thread.start()

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Run a short job inline if the disk is fast; otherwise queue it for the disk thread."""
        if is_short and not self._offloaded_left and self._average_seconds < INLINE_SECONDS_MAX:
            done(self._timed(work))
        else:
            self._work.put((partial(self._timed, work) if is_short else work, done))

    def close(self) -> None:
        """Stop the thread once it has finished all queued jobs."""
        self._work.put(None)
        self._thread.join()

    def _timed(self, work: Work) -> Any:
        """Run a short job and measure its latency. Either thread may call this, but never both concurrently."""
        started = time.monotonic()
        result = outcome_of(work)
        took = time.monotonic() - started
        self._average_seconds += (took - self._average_seconds) * _WEIGHT
        if took > STALL_SECONDS:
            self._offloaded_left = OFFLOADED_JOBS_AFTER_STALL
        elif self._offloaded_left:
            self._offloaded_left -= 1
        return result

    def _run(self) -> None:
        while (given := self._work.get()) is not None:
            work, done = given
            self._call_from_thread(done, outcome_of(work))
