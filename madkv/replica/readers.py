"""The threads that read ahead for a replica."""

import queue
import resource
import threading
from collections.abc import Callable
from contextlib import suppress

from madkv.limits import KIB
from madkv.replica.disk import Done, Work, outcome_of
from madkv.replica.interfaces import READER_THREADS

STACK_BYTES = 512 * KIB
"""A reader's calls are shallow. The usual 8 MiB for each would use up the address space under `ulimit -v`."""


class ReaderThreads:
    """A pool whose threads are started when they are needed."""

    def __init__(self, call_from_thread: Callable[..., None]) -> None:
        """`call_from_thread(function, *arguments)` schedules a call on the reactor thread."""
        self._call_from_thread = call_from_thread
        self._work: queue.SimpleQueue[tuple[Work, Done] | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._pending = 0
        self._is_closed = False

    def run(self, work: Work, done: Done) -> None:
        """Queue a job. If there can be no thread for it, it runs here."""
        self._pending += 1
        if len(self._threads) < min(self._pending, READER_THREADS) and not self._is_closed:
            usual_bytes = threading.stack_size(STACK_BYTES)
            with suppress(RuntimeError):  # The process has reached its limit of threads.
                thread = threading.Thread(target=self._run, name="madkv-reader", daemon=True)
                thread.start()
                self._threads.append(thread)
            threading.stack_size(usual_bytes)
        if self._threads and not self._is_closed:
            self._work.put((work, done))
        else:
            self._call_from_thread(self._finish, done, outcome_of(work))

    def major_faults(self) -> int:
        """Return the count for all threads of this process."""
        return resource.getrusage(resource.RUSAGE_SELF).ru_majflt

    def close(self) -> None:
        """Wait for the queued jobs, and stop the threads. This blocks."""
        self._is_closed = True
        for _ in self._threads:
            self._work.put(None)
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        while (given := self._work.get()) is not None:
            work, done = given
            self._call_from_thread(self._finish, done, outcome_of(work))
            del given, work, done  # An idle thread must not keep a view or a chunk alive.

    def _finish(self, done: Done, result: object) -> None:
        self._pending -= 1
        done(result)
