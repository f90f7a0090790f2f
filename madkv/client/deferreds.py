"""What the Twisted client returns: transactions, locks, queues and watches whose calls return Deferreds.

The logic is in the base classes, as coroutines. These subclasses only start them.
"""

from collections.abc import Awaitable, Callable, Coroutine, Generator
from datetime import timedelta
from functools import cached_property, wraps
from typing import Any, ParamSpec, Self, TypeVar, overload

from twisted.internet.defer import Deferred, succeed

from madkv.client.bounds import Bound, refuses_lone_bound
from madkv.client.coordination.key_info import KeyInfo
from madkv.client.coordination.leases import AsyncLease
from madkv.client.coordination.live_copy import AsyncLiveCopy
from madkv.client.coordination.locks import AsyncLock
from madkv.client.coordination.registrations import AsyncRegistration
from madkv.client.coordination.semaphores import AsyncSemaphore
from madkv.client.coordination.transactions import TransactionAdapter
from madkv.client.coordination.watches import Change, Item, Watch
from madkv.client.core.pairs import AsyncKeys, AsyncPairs
from madkv.client.queues.api import AsyncQueue

P = ParamSpec("P")
T = TypeVar("T")


class Started(Deferred[T], Coroutine[Any, Any, T]):
    """The Deferred of a coroutine that has been started.

    It is also a coroutine, as these methods' results are with asyncio. So `Deferred.fromCoroutine` accepts it.
    """

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        super().__init__()
        self._running = Deferred.fromCoroutine(work)
        self._running.chainDeferred(self)

    def cancel(self) -> None:
        """Cancel the coroutine. This Deferred fires once that has cleaned up, as by releasing its lock."""
        if self.called:
            super().cancel()
        else:
            self._running.cancel()

    def __await__(self) -> Generator[Any, None, T]:
        # If this object were yielded itself, Twisted 24.7 would take it for another coroutine to run.
        return succeed(None).addCallback(lambda _: self).__await__()

    @cached_property
    def _steps(self) -> Generator[Any, Any, T]:
        return self.__await__()

    def send(self, value: Any) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()


def started(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Started[T]]:
    """Turn a coroutine method into one that starts at once."""

    @wraps(method)
    def start(*args: P.args, **kwargs: P.kwargs) -> Started[T]:
        return Started(method(*args, **kwargs))

    return start


class TwistedLease(AsyncLease):
    """The Twisted client's lease."""

    release = started(AsyncLease.release)
    wait_until_lost = started(AsyncLease.wait_until_lost)
    put = started(AsyncLease.put)

    def acquire(self) -> Started[Self]:
        """Acquire the lock or lease without `async with`, and return it. Keep a reference, and call `release` later."""
        return Started(super().acquire())

    @overload
    def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> Started[T]: ...
    @overload
    def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Started[T]: ...
    def run(self, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Started[Any]:
        """Acquire the lock or lease, call a function, and release it. A loss cancels the function."""
        return Started(super().run(function, *args, **kwargs))


class TwistedLock(TwistedLease, AsyncLock):
    """The Twisted client's lock."""

    set_value = started(AsyncLock.set_value)


class TwistedSemaphore(TwistedLock, AsyncSemaphore):
    """The Twisted client's semaphore permit."""


class TwistedRegistration(TwistedLease, AsyncRegistration):
    """The Twisted client's registration."""


class TwistedQueue(AsyncQueue):
    """The Twisted client's work queue."""

    put = started(AsyncQueue.put)
    take = started(AsyncQueue.take)
    done = started(AsyncQueue.done)
    retry = started(AsyncQueue.retry)
    counts = started(AsyncQueue.counts)
    failed = started(AsyncQueue.failed)
    requeue = started(AsyncQueue.requeue)
    purge = started(AsyncQueue.purge)
    close = started(AsyncQueue.close)


class TwistedWatch(Watch[Item]):
    """The Twisted client's watch."""

    def together(self) -> "TwistedWatch[list[Change]]":
        """Return an iterator over lists of changes that were applied atomically. See `Watch.together`."""
        return TwistedWatch(self._current_calls, self._watched.together())

    def news(self) -> Started[list[Item]]:
        """Wait for a change, and return all buffered items."""
        return Started(super().news())

    def each(self, function: Callable[[Item], object]) -> Started[None]:
        """Call a function with each item, until it fails or the Deferred is cancelled. See `Watch.each`."""
        return Started(super().each(function))

    def close(self) -> Started[None]:
        """Cancel this watch's pending long polls. A waiting reader gets Abandoned; a later read resumes the watch."""
        return Started(super().close())


class TwistedLiveCopy(AsyncLiveCopy):
    """The Twisted client's live copy."""

    close = started(AsyncLiveCopy.close)
    newer_than = started(AsyncLiveCopy.newer_than)

    def start(self) -> Started[Self]:
        """Load the range and start following it without `async with`. Return this object; call `close` when done."""
        return Started(super().start())


class TwistedPairs(AsyncPairs):
    """The iterator that the Twisted client's `pairs` returns."""

    collect = started(AsyncPairs.collect)


class TwistedKeys(AsyncKeys):
    """The iterator that the Twisted client's `keys` returns."""

    collect = started(AsyncKeys.collect)


class DeferredTransaction(TransactionAdapter):
    """The Twisted client's `txn`: a wrapper around `AsyncTransaction` whose reads return Deferreds."""

    def get(self, key: bytes | str) -> Deferred[bytes | None]:
        """Return the value of a key, or None if it does not exist."""
        return Deferred.fromCoroutine(self._transaction.get(key))

    @refuses_lone_bound
    def scan(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None
    ) -> Deferred[list[tuple[bytes, bytes]]]:
        """Return all pairs with start <= key <= end, or whose keys start with `prefix`, in key order."""
        return Deferred.fromCoroutine(self._transaction.scan(start, end, prefix=prefix))

    def exists(self, key: bytes | str) -> Deferred[bool]:
        """Return whether a key exists, without reading its value."""
        return Deferred.fromCoroutine(self._transaction.exists(key))

    @refuses_lone_bound
    def keys(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> Deferred[list[bytes]]:
        """Return the keys that `scan` would, without reading their values."""
        return Deferred.fromCoroutine(self._transaction.keys(start, end, prefix=prefix))

    def seconds_left(self, key: bytes | str) -> Deferred[float | None]:
        """Return the remaining seconds of a key's TTL, or None if the key does not exist or has no TTL."""
        return Deferred.fromCoroutine(self._transaction.seconds_left(key))

    def key_info(self, key: bytes | str) -> Deferred[KeyInfo]:
        """Return whether a key exists, its remaining time, its deadline, and whether it is attached to a lease."""
        return Deferred.fromCoroutine(self._transaction.key_info(key))

    def expire(self, key: bytes | str, seconds: float | timedelta | None) -> Deferred[bool]:
        """Give a key a new TTL at the commit, or none if `seconds` is None. Return whether the key exists."""
        return Deferred.fromCoroutine(self._transaction.expire(key, seconds))
