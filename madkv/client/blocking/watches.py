"""Watches and live copies for the blocking client."""

import _thread
import math
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Self, TypeVar, cast, overload

from madkv.client.blocking.background import Background
from madkv.client.blocking.green import Opener, start_daemon
from madkv.client.blocking.pool import WatchPool
from madkv.client.coordination.live_copy import LiveCopy, Pairs
from madkv.client.coordination.watches import Change, Item, Watch, WatchedRange
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.link import CLOSED
from madkv.client.io.event_loop import ABANDON_POLL_SECONDS
from madkv.client.io.fast_path import FastPath
from madkv.errors import Abandoned, InUse
from madkv.limits import RELEASE_SECONDS_MAX
from madkv.model.arguments import as_seconds, check_seconds

T = TypeVar("T")

POLL_SECONDS_MIN = 0.001
"""The shortest wait for a change. Without it, a loop of polls would keep the GIL from the waiting thread."""


class _WaitingThread:
    """Waits for a watch's next change, also between two calls of `poll`.

    If the wait were suspended instead, its deadlines would pass meanwhile, and a pause would look like an outage.
    """

    def __init__(self, pool: WatchPool, wait: Callable[[], None]) -> None:
        self.pool = pool
        self.error: Exception | None = None
        self._is_finished, self._running = False, threading.Lock()
        self._running.acquire()
        start_daemon(partial(self._run, wait), "madkv watch")

    def _run(self, wait: Callable[[], None]) -> None:
        try:
            with suppress(Abandoned):  # A reader that was waiting learns that from the pool. A later one reconnects.
                wait()
        except Exception as error:
            self.error = error
        finally:
            self._is_finished = True
            self._running.release()

    def join(self, seconds: float) -> bool:
        """Wait for at most this long, perhaps less. Return whether the thread has finished."""
        seconds = max(POLL_SECONDS_MIN, min(seconds, ABANDON_POLL_SECONDS))
        return self._is_finished or self._running.acquire(timeout=seconds)


class _PoolKey:
    """Identifies the connection pool that a watch shares with the iterators returned by its `together` method."""


class BlockingWatch(Generic[Item]):
    """An iterator over the changes to a range, with its own connections."""

    def __init__(
        self,
        watched: WatchedRange[Item],
        wait_timeout: float | None,
        pool_of: Callable[[object], WatchPool],
        key: _PoolKey | None = None,
    ) -> None:
        """`pool_of(key)` returns the watch's pool in this process. `wait_timeout` limits waits for servers."""
        self._watched = watched
        self._wait_timeout = wait_timeout
        self._pool_of = pool_of
        self._key = key or _PoolKey()
        # The Watch gets the current CallsInFlight from this list. If it asked `self`, the reference cycle would keep an
        # unreferenced watch's sockets open.
        self._calls = calls = list[CallsInFlight]()
        self._watch = Watch(lambda: calls[0], watched)
        self._waiting: _WaitingThread | None = None
        pool_of(self._key)  # the watch counts as open from now on

    def together(self) -> "BlockingWatch[list[Change]]":
        """Return an iterator over lists of changes that were applied atomically.

        The first list holds a start marker and all existing pairs, which must fit in memory. Each later list holds the
        changes that one partition applied at one moment, such as those of a transaction. If the watch has to restart,
        it yields a list like the first.
        """
        return BlockingWatch(self._watched.together(), self._wait_timeout, self._pool_of, self._key)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item:
        """Wait for the next change, and return it. Raises Abandoned if another thread closes the client."""
        return cast(Item, self.poll(None))

    @overload
    def poll(self, timeout: float | timedelta | None) -> Item | None: ...
    @overload
    def poll(self, timeout: float | timedelta | None, default: T) -> Item | T: ...
    def poll(self, timeout: float | timedelta | None, default: T | None = None) -> Item | T | None:
        """Return the next change, or `default` if none arrives within `timeout` seconds. No change is lost.

        A thread keeps waiting until the next change arrives, or the watch is closed. So the client's `timeout` still
        applies to an outage, however many calls of this method it spans. With the other clients, cancel the wait
        instead, for example with `asyncio.timeout`.
        """
        deadline = None if timeout is None else time.monotonic() + check_seconds("timeout", timeout, 0, math.inf)
        pool, changes = self._pool_of(self._key), self._watched.changes
        pool.reader, times_closed = _thread.get_ident(), pool.times_closed
        try:
            while True:
                pool.check_not_stopped()
                try:
                    return changes.popleft()
                except IndexError:
                    pass
                waiting = self._waiting
                if waiting is None or waiting.pool is not pool:  # a forked child has another pool
                    wait = partial(pool.call, None, self._wait_for_change, (pool, times_closed), self)
                    if deadline is None:
                        wait()
                        continue
                    waiting = self._waiting = _WaitingThread(pool, wait)
                is_finished = waiting.join(math.inf if deadline is None else deadline - time.monotonic())
                if pool.times_closed != times_closed:
                    raise Abandoned(CLOSED)
                if is_finished:
                    self._waiting = None
                    if waiting.error is not None:
                        raise waiting.error
                elif deadline is not None and time.monotonic() >= deadline and not changes:
                    return default
        except Abandoned:
            pool.stopped_reader = None  # the next read reconnects
            raise

    def _wait_for_change(self, path: FastPath, pool: WatchPool, times_closed: int) -> None:
        pool.check_not_stopped()  # check again, because only now can `close` find this call in the pool
        if pool.times_closed != times_closed:
            raise Abandoned(CLOSED)
        self._calls[:], watching = [path.calls], path.calls.for_watches
        watching.wait_timeout, watching.wait_started_at = self._wait_timeout, path.loop.now()
        path.run(self._watch._ready())

    def close(self) -> None:
        """Close this watch's connections. A waiting reader gets Abandoned; reading another change reopens them."""
        self._pool_of(self._key).close(0.0)


class BlockingLiveCopy(LiveCopy):
    """A live copy as a context manager. The client's background thread applies the changes."""

    _opener: Opener
    _is_block = False

    def __init__(self, new_background: "Callable[[], Background]", watched: WatchedRange[Any]) -> None:
        """`new_background` returns the client's background thread for the current process."""
        own = weakref.proxy(self)  # a reference cycle would keep an unreferenced copy alive
        super().__init__(lambda: own._background.calls, watched)
        self._new_background = new_background
        self._background: Background

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> Self:
        """Load the range and start following it without a `with` block. Return this object; call `close` when done."""
        self._opener = Opener()
        while not self._start_in(self._new_background()):
            pass
        return self

    def _start_in(self, background: Background) -> bool:
        """Start the copy on this background thread. Return False if the thread was closed before the attempt."""
        self._background, is_added = background, False

        async def start() -> None:
            nonlocal is_added
            background.add(self)
            is_added = True
            await self._start()

        try:
            background.run(start(), background.calls.wait_timeout)
        except InUse:
            raise
        except BaseException as error:
            if isinstance(error, Abandoned) and background.is_closed and not is_added:
                return False
            self.close()
            raise
        return True

    def _close(self, why: Exception | None = None) -> None:
        self._background.users.pop(self, None)
        super()._close(why)

    async def _shut_down(self) -> None:
        self._close()

    def close(self) -> None:
        """Stop following changes. Closing the client also does this."""
        if self._calls is not None and not self._calls.is_forked():
            self._background.finish(self._close_async(), RELEASE_SECONDS_MAX)

    def newer_than(self, pairs: Mapping[bytes, bytes], timeout: float | timedelta | None = None) -> Pairs:
        """Wait until the copy differs from the snapshot `pairs`, and return the new snapshot.

        A change that arrives between reading `pairs` and this call is not missed. After `timeout` seconds, return
        `pairs` itself. Raises the same errors as the `pairs` property.
        """
        newest, seconds = self.pairs, None if timeout is None else as_seconds(timeout)
        return self._background.run(self._newer(pairs, seconds)) if newest is pairs else newest
