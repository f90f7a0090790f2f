"""What the public methods of AsyncClient rest on. The class's docstring has what is particular to that client."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import suppress
from copy import copy
from datetime import timedelta
from importlib import import_module
from typing import Any, Self

from madkv.client.asyncio.driver import AsyncioDriver
from madkv.client.asyncio.leases import (
    AsyncioLock,
    SuspendedLeases,
    release_at_exit,
)
from madkv.client.base import InFlightClient
from madkv.client.bounds import Bound
from madkv.client.certificates import default_tls_files
from madkv.client.coordination.following import Follower
from madkv.client.coordination.live_copy import AsyncLiveCopy
from madkv.client.coordination.transactions import AsyncTransaction
from madkv.client.coordination.watched_range import BatchedChanges, WatchedRange
from madkv.client.coordination.watches import Watch
from madkv.client.core.inflight import CallsInFlight, Operation
from madkv.client.core.pairs import AsyncKeys, AsyncPairs, Pages
from madkv.client.io.process_exit import at_child_exit
from madkv.client.queues.async_queue import AsyncQueue
from madkv.errors import InUse
from madkv.limits import CLOSE_SECONDS_MAX
from madkv.model.addresses import Address
from madkv.tls import TLSFiles
from madkv.wire.codec import Pair

with suppress(RuntimeError):  # the main thread has exited
    import_module("concurrent.futures.thread")  # asyncio would import it to resolve the first host name


_inherited: list[object] = []
"""Client state inherited from the parent process. Garbage-collecting it would wake the parent's event loop."""


class AsyncioBase(InFlightClient):
    """An asyncio client, which works in one event loop at a time. Leaving `async with client:` closes it.


    Cancelling a task, as `asyncio.timeout` does, abandons only its call. An abandoned write may have taken effect, or
    may still do so shortly afterwards.

    Entering `async with client:` reopens a closed client. Locks and leases outlast their event loop, but are not
    renewed until the client is used in the next one.

    `lock`, `semaphore` and `lease` also take `on_lost="cancel"`, which cancels the block; it then raises LockLost or
    LeaseLost.
    """

    close: Callable[[], Awaitable[None]]
    _own = ("_calls", "_loop", "_dropping", "_suspended")

    def __init__(
        self,
        server: str | Address | Iterable[str | Address] | None = None,
        *,
        managers: str | Iterable[str | Address] | None = None,
        notice: Callable[[str], object] | None = None,
        tls: TLSFiles | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Raises InvalidArgument for an invalid address or timeout, or unusable TLS files."""
        super().__init__(server, managers, notice or logging.getLogger("madkv").warning, timeout)
        self._load_tls_files(tls or default_tls_files(self._server, self._managers))
        self._begin()
        self._follow_tests()

    def _load_tls_files(self, tls: TLSFiles | None) -> None:
        self._driver = AsyncioDriver(tls)

    def _begin(self) -> None:
        # The driver may have tasks of another client, event loop or process. A copy keeps only its settings.
        self._driver = copy(self._driver)
        self._calls = self._new_calls(self._driver)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._dropping: AsyncGenerator[None] | None = None
        self._suspended = SuspendedLeases(self._calls, self._driver.blocking_loop)

    def _current_calls(self) -> CallsInFlight:
        loop = asyncio.get_running_loop()
        suspended = None
        if self._calls.is_forked():
            _inherited.append((self._calls, self._dropping))
            self._begin()
        elif self._loop is loop or self._calls.closed:
            return self._calls
        elif self._loop is not None:
            if not self._loop.is_closed():
                raise InUse("another event loop uses this client; make one for each event loop")
            suspended = self._suspended
            self._begin()
        self._loop = loop
        at_child_exit(release_at_exit)
        self._dropping = _started(_drop_on_shutdown(self._calls, self._driver, self._suspended))
        if suspended is not None:
            suspended.resume(self._lock_ops())
        return self._calls

    async def __aenter__(self) -> Self:
        if self._calls.closed and not self._calls.is_forked():  # after a fork, the first call makes a fresh start
            self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # --- What the public methods use; see BlockingBase ----------------------------------------------------------------

    def _call_get(self, key: bytes | str) -> Awaitable[bytes | None]:
        calls = self._current_calls()
        return calls.limited(calls.batched_get(key))

    async def _call_write[T](self, kind: int, key: bytes | str, value: bytes, decode: Callable[[Any], T]) -> T:
        calls = self._current_calls()
        return decode(await calls.limited(calls.execute_write(kind, key, value)))

    def _call_scan(self, start: Bound, end: Bound, prefix: Bound) -> Awaitable[list[Pair]]:
        return self._call_read(lambda calls: calls.scan(start, end, prefix))

    def _call_read[T](self, operation: Operation[T]) -> Awaitable[T]:
        calls = self._current_calls()
        return calls.limited(operation(calls))

    def _call_change[T](self, key: bytes | None, operation: Operation[T]) -> Awaitable[T]:
        return self._call_read(operation)

    def _call_in_steps[T](self, operation: Operation[T]) -> Awaitable[T]:
        return operation(self._current_calls())

    def _call_transact[T](self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> Awaitable[T]:
        return self._transact(function)

    def _call_lead[T](
        self, new_lock: Callable[[], AsyncioLock], function: Callable[[AsyncioLock], Awaitable[T]]
    ) -> Awaitable[T]:
        return self._campaign(new_lock, function)

    def _call_follow(self, follower: Follower) -> Awaitable[None]:
        return self._follow(follower)

    async def _call_close(self) -> None:
        await asyncio.sleep(0)  # let tasks that were created earlier issue their calls
        calls = self._current_calls()
        # Take the generator now, because other tasks may close or reopen the client while this one waits.
        dropping, self._dropping = self._dropping, None
        await calls.close()
        if dropping is not None:
            await dropping.aclose()

    def _new_pairs(self, pages: Pages) -> AsyncPairs[Any]:
        return AsyncPairs(pages, self._current_calls)

    def _new_keys(self, pages: Pages) -> AsyncKeys:
        return AsyncKeys(self._new_pairs(pages))

    def _new_watch[Item](self, watched: WatchedRange[Item]) -> Watch[Item]:
        return Watch(self._current_calls, watched)

    def _new_live_copy(self, watched: BatchedChanges) -> AsyncLiveCopy:
        return AsyncLiveCopy(self._current_calls, watched)

    def _new_queue(self, name: bytes | str, seconds: float | timedelta, failures_max: int) -> AsyncQueue:
        return AsyncQueue(self._current_calls, name, seconds, failures_max)


def _started(generator: AsyncGenerator[None]) -> AsyncGenerator[None]:
    """Advance a generator to its `yield`, which registers it with the running event loop."""
    with suppress(StopIteration):
        generator.asend(None).send(None)
    return generator


async def _delay_shutdown(is_dropped: asyncio.Event) -> AsyncGenerator[None]:
    """Make the event loop's shutdown wait for a client that is garbage-collected after all tasks were cancelled.

    `asyncio.run` first cancels and awaits all tasks, and then closes the open asynchronous generators. If the client is
    collected between those steps, the loop starts a new task to finalise `_drop_on_shutdown`, and nothing awaits that
    task. The loop does await the closing of this generator, which in turn waits for `is_dropped`.
    """
    try:
        yield
    finally:
        if not is_dropped.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(is_dropped.wait(), CLOSE_SECONDS_MAX)


async def _drop_on_shutdown(
    calls: CallsInFlight, driver: "AsyncioDriver", suspended: SuspendedLeases
) -> AsyncGenerator[None]:
    """Close an unclosed client's connections when it is garbage-collected or its event loop shuts down.

    In both cases, the event loop finalises this asynchronous generator in its own thread.
    """
    is_dropped = asyncio.Event()
    delay: Any = _started(_delay_shutdown(is_dropped))
    try:
        yield
    finally:
        try:
            await _drop(calls, driver, suspended)
        finally:
            is_dropped.set()
            if not delay.ag_running:  # otherwise the event loop is closing it
                await delay.aclose()


async def _drop(calls: CallsInFlight, driver: "AsyncioDriver", suspended: SuspendedLeases) -> None:
    try:
        has_leases = calls.has_leases
        if has_leases and not calls.closed and not calls.is_forked():
            suspended.suspend()
            with suppress(asyncio.CancelledError):
                await suspended.renew_due()
        # `release_locks` spares the suspended leases. It stops their renewals, and completes any release that the end
        # of the loop has interrupted.
        while has_leases and not calls.is_dropped and not calls.is_forked():
            # `asyncio.run` cancels all tasks before it exits, which may include this one.
            with suppress(asyncio.CancelledError):
                await calls.release_locks()
                break
    finally:
        await calls.drop()
        if not calls.is_forked():
            await driver.join()
