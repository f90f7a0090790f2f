"""What the public methods of TwistedClient rest on. The class's docstring has what is particular to that client."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, Self

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.client.base import InFlightClient
from madkv.client.bounds import Bound
from madkv.client.certificates import default_tls_files
from madkv.client.coordination.following import Follower
from madkv.client.coordination.watched_range import BatchedChanges, WatchedRange
from madkv.client.core.inflight import CallsInFlight, Operation, ReplicaRef
from madkv.client.core.pairs import AsyncPairs, Pages
from madkv.client.twisted.deferreds import (
    DeferredTransaction,
    TwistedKeys,
    TwistedLiveCopy,
    TwistedLock,
    TwistedPairs,
    TwistedQueue,
    TwistedWatch,
)
from madkv.client.twisted.driver import ReactorDriver, finish_limited, with_timeout
from madkv.limits import RETRY_SECONDS_MIN
from madkv.model.addresses import Address
from madkv.tls import TLSFiles
from madkv.wire.codec import Pair

log = Logger()


class TwistedBase(InFlightClient):
    """A Twisted client. Close it before you stop the reactor.

    * `reactor`: any reactor that provides TCP and timers.

    Methods return a Deferred immediately; where their documentation says that they raise an error, the Deferred fails
    with it.
    """

    close: Callable[[], Deferred[None]]
    _own = ("_calls",)

    def __init__(
        self,
        reactor: Any,
        server: str | Address | Iterable[str | Address] | None = None,
        *,
        managers: str | Iterable[str | Address] | None = None,
        notice: Callable[[str], object] | None = None,
        tls: TLSFiles | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Raises InvalidArgument for an invalid address or timeout, or unusable TLS files."""
        super().__init__(server, managers, notice or _log, timeout)
        self._driver = ReactorDriver(reactor, tls or default_tls_files(self._server, self._managers))
        self._begin()
        self._follow_tests()

    def _load_tls_files(self, tls: TLSFiles | None) -> None:
        self._driver = ReactorDriver(self._driver._reactor, tls)

    def _begin(self) -> None:
        self._calls = self._new_calls(self._driver)

    def _reopen(self) -> None:
        if self._calls.closed:
            self._begin()

    def _current_calls(self) -> CallsInFlight:
        if self._calls.is_forked() and not self._calls.closed:
            self._begin()
        return self._calls

    def _deferred[T](self, work: Coroutine[Any, Any, T]) -> Deferred[T]:
        """Run a call. Its Deferred references this client until it fires, which keeps the client alive."""
        calls, call = self._calls, Deferred.fromCoroutine(work)
        return (call if calls.timeout is None else with_timeout(calls, call)).addBoth(self._keep_alive)

    def _keep_alive(self, result: Any) -> Any:
        return result

    def __del__(self) -> None:
        calls: CallsInFlight | None = self.__dict__.get("_calls")
        if calls is not None and calls.is_connected and not calls.is_forked():
            self._driver.run_from_any_thread(partial(_close_dropped, calls) if calls.has_leases else calls.drop)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    # --- What the public methods use; see BlockingBase ----------------------------------------------------------------

    def _call_get(self, key: bytes | str) -> Deferred[bytes | None]:
        calls = self._current_calls()
        queued = calls.try_get(key)
        if queued is None:
            return self._deferred(calls.get(key))
        # The common case: only the response is outstanding. A coroutine would double the cost of the call.
        target, waiter = queued
        value: Deferred[bytes | None] = waiter
        if calls.timeout is None:
            return value.addErrback(self._retry_get, calls, key, target)
        calls.timeouts.add(value)
        return value.addBoth(self._finish_get, calls, value, key, target)

    def _finish_get(self, result: Any, calls: CallsInFlight, call: Any, key: bytes | str, target: ReplicaRef) -> Any:
        """Do the work of `_retry_get` and `finish_limited` in one callback, which is faster than two."""
        if isinstance(result, Failure) and isinstance(result.value, calls.retryable):
            return self._retry_get(result, calls, key, target).addBoth(finish_limited, calls, call, None)
        return finish_limited(result, calls, call, None)

    def _retry_get(self, failure: Failure, calls: CallsInFlight, key: bytes | str, target: ReplicaRef) -> Any:
        """Retry a `get` that failed on `target`, if the error is retryable."""
        if not isinstance(failure.value, calls.retryable):
            return failure
        return Deferred.fromCoroutine(calls.retry_get(key, target, failure.value)).addBoth(self._keep_alive)

    def _call_write[T](self, kind: int, key: bytes | str, value: bytes, decode: Callable[[Any], T]) -> Deferred[T]:
        calls = self._current_calls()
        write = calls.write(kind, key, value)
        waiter: Deferred[Any] = write.waiter if calls.timeout is None else with_timeout(calls, write.waiter, write)
        return waiter.addCallbacks(decode, self._keep_alive)

    def _call_scan(self, start: Bound, end: Bound, prefix: Bound) -> Deferred[list[Pair]]:
        return self._call_read(lambda calls: calls.scan(start, end, prefix))

    def _call_read[T](self, operation: Operation[T]) -> Deferred[T]:
        return self._deferred(operation(self._current_calls()))

    def _call_change[T](self, key: bytes | None, operation: Operation[T]) -> Deferred[T]:
        return self._call_read(operation)

    def _call_in_steps[T](self, operation: Operation[T]) -> Deferred[T]:
        return Deferred.fromCoroutine(operation(self._current_calls())).addBoth(self._keep_alive)

    def _call_transact[T](self, function: Callable[[DeferredTransaction], Awaitable[T]]) -> Deferred[T]:
        # `except Exception` catches Twisted's CancelledError too, and the function may then wait again.
        return Deferred.fromCoroutine(self._transact(lambda txn: function(DeferredTransaction(txn)), RETRY_SECONDS_MIN))

    def _call_lead[T](
        self, new_lock: Callable[[], TwistedLock], function: Callable[[TwistedLock], Awaitable[T]]
    ) -> Deferred[T]:
        return Deferred.fromCoroutine(self._campaign(new_lock, function))

    def _call_follow(self, follower: Follower) -> Deferred[None]:
        return Deferred.fromCoroutine(self._follow(follower, RETRY_SECONDS_MIN))

    def _call_close(self) -> Deferred[None]:
        return self._call_in_steps(lambda calls: calls.close())

    def _new_pairs(self, pages: Pages) -> TwistedPairs[Any]:
        return TwistedPairs(pages, self._current_calls)

    def _new_keys(self, pages: Pages) -> TwistedKeys:
        return TwistedKeys(AsyncPairs(pages, self._current_calls))

    def _new_watch[Item](self, watched: WatchedRange[Item]) -> TwistedWatch[Item]:
        return TwistedWatch(self._current_calls, watched)

    def _new_live_copy(self, watched: BatchedChanges) -> TwistedLiveCopy:
        return TwistedLiveCopy(self._current_calls, watched)

    def _new_queue(self, name: bytes | str, seconds: float | timedelta, failures_max: int) -> TwistedQueue:
        queue = TwistedQueue(self._current_calls, name, seconds, failures_max)
        queue._stored.clock = self._driver.unix_time
        return queue


async def _close_dropped(calls: CallsInFlight) -> None:
    try:
        if calls.keeper is not None:
            calls.keeper.warn_of_drops()
    finally:
        await calls.close()


def _log(line: str) -> None:
    log.warn("{line}", line=line)
