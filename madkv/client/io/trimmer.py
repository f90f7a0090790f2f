"""Closes the blocking client's surplus connections after a burst of concurrent calls."""

import _thread
import time
from contextlib import suppress
from weakref import ref

from madkv.client.io.pool import POLL_SECONDS, Pool
from madkv.client.io.system import is_from_signal_handler, native
from madkv.client.io.threads import block_signals
from madkv.limits import CLOSE_SECONDS_MAX, POOL_IDLE_SECONDS


class Trimmer:
    """A thread that trims a pool every POOL_IDLE_SECONDS, and exits once there are no surplus connections.

    It is a native thread even under gevent, because a greenlet would delay `gevent.wait` and survive a fork.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = ref(pool)
        self._alarm: dict[None, _thread.LockType] = {}  # holds the lock that the running thread sleeps on
        self._is_trimming = False

    def start(self) -> None:
        """Start the thread unless it is running."""
        if not self._alarm:
            try:
                native(_thread, "start_new_thread")(self._serve, (_thread.get_native_id(),))
            except RuntimeError as error:  # the process is out of threads, or is exiting
                if is_from_signal_handler(error):
                    raise

    def finish(self) -> None:
        """Wait for any trim in progress, then wake the thread so that it exits. Call after closing the pool."""
        deadline = time.monotonic() + CLOSE_SECONDS_MAX
        while self._is_trimming and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)  # This native thread cannot be joined.
        if (alarm := self._alarm.get(None)) is not None:
            with suppress(RuntimeError):  # another thread has already woken the trimmer
                alarm.release()

    def _serve(self, creator: int) -> None:
        alarm = native(_thread, "allocate_lock")()
        alarm.acquire()
        if self._alarm.setdefault(None, alarm) is not alarm:
            return
        try:
            if _thread.get_native_id() != creator:  # under eventlet, this runs in the creating thread
                block_signals()
            alarm.acquire(timeout=POOL_IDLE_SECONDS)
            while self._trim():
                alarm.acquire(timeout=POOL_IDLE_SECONDS)
        finally:
            self._alarm.clear()

    def _trim(self) -> bool:
        self._is_trimming = True
        try:
            return (pool := self._pool()) is not None and pool.trim()
        finally:
            self._is_trimming = False
