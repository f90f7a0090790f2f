"""The base class of all clients: settings, copying, and the API reference. No I/O.

Most methods are implemented by each client but documented here, where `help(store.put)` finds them for all clients.
Methods marked `@for_all_clients` are implemented here, once.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:  # importing `typing` would double the line client's start-up time
    from collections.abc import Callable, Coroutine, Iterable
    from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

    from twisted.internet.defer import Deferred

    from madkv.addresses import Address
    from madkv.client.coordination.live_copy import AsyncLiveCopy
    from madkv.client.coordination.locks import AsyncLease, AsyncLock
    from madkv.client.coordination.semaphores import AsyncSemaphore
    from madkv.client.coordination.store_ops import StoreOps
    from madkv.client.coordination.watches import Change, Watch
    from madkv.client.core.inflight import CallsInFlight
    from madkv.client.core.pairs import AsyncPairs

    P = ParamSpec("P")
    T = TypeVar("T")

    class _WithDeferreds(Protocol):
        """The Twisted client, for type checkers."""

        def _deferred(self, work: Coroutine[Any, Any, T]) -> Deferred[T]: ...

    class for_all_clients(Generic[P, T]):
        """The static type of a shared method."""

        def __init__(self, method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> None: ...
        @overload
        def __get__(self, client: _WithDeferreds, owner: type) -> Callable[P, Deferred[T]]: ...
        @overload
        def __get__(self, client: InFlightClient, owner: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
        @overload
        def __get__(self, client: BaseClient, owner: type) -> Callable[P, T]: ...
        def __get__(self, client: Any, owner: type) -> Any: ...

else:

    class for_all_clients:
        """A descriptor that adapts a shared coroutine method to each client's calling convention."""

        def __init__(self, method):
            self._method = method

        def __get__(self, client, owner):
            method = owner._adapted(self._method)
            return method if client is None else method.__get__(client)


class BaseClient:
    """A client of one store.

    `copy`, `deepcopy` and `pickle` produce new clients with the same settings. A subclass lists its per-instance
    attributes in `_own`, and initialises them in `_begin`.
    """

    _own: tuple[str, ...] = ()

    def __init__(
        self,
        server: str | Address | None,
        managers: str | Iterable[str | Address] | None,
        notice: Callable[[str], object],
    ) -> None:
        self._server = server
        self._managers = managers if managers is None or isinstance(managers, str) else list(managers)
        self._notice = notice

    def _begin(self) -> None:
        """Initialise fresh per-instance state, without closing or modifying anything that another copy uses."""
        raise NotImplementedError

    @staticmethod
    def _adapted(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        """Wrap a coroutine method so that it returns its result like this client's other methods."""
        return method

    def _current_calls(self) -> CallsInFlight:
        """Return the client's CallsInFlight for the current process, and event loop or thread."""
        raise NotImplementedError

    def _ops(self) -> StoreOps:
        from madkv.client.coordination.store_ops import StoreOps

        return StoreOps(self._current_calls())

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name not in self._own}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._begin()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        from copy import copy

        return copy(self)  # settings such as a reactor or a callback are shared

    # --- One key ------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> Any:
        """Return the value of a key, or None if it does not exist.

        The read is linearizable. Raises the same errors as `put`, except OutcomeUnknown.
        """

    def put(self, key: bytes, value: bytes, seconds: float | None = None) -> Any:
        """Set the value of a key, and return whether the key already existed.

        `seconds` is a TTL, from 1 second to 31 days: the key is deleted once it has elapsed, at most two seconds late.
        Any later write to the key, except `add`, clears or replaces the TTL.

        Raises:

        * InvalidArgument: the key or value is too long or not `bytes`. Nothing was sent.
        * OutcomeUnknown: the response was lost, and the client stayed disconnected until its session expired.
        * Rejected, VersionMismatch: an address belongs to a node that this client cannot use.
        * OutOfFiles: the process has no file descriptor left for a connection.
        * Abandoned: the client was closed before the response arrived.
        * TimedOut: a blocking client's `timeout` elapsed; WriteTimedOut if the write had already been sent.
        """

    def swap(self, key: bytes, value: bytes) -> Any:
        """Set the value of a key, and return its previous value, or None if it did not exist.

        Raises the same errors as `put`.
        """

    def delete(self, key: bytes) -> Any:
        """Delete a key, and return whether it existed. Raises the same errors as `put`."""

    @for_all_clients
    async def _put_for(self, key: bytes, value: bytes, seconds: float) -> bool:
        from madkv.client.coordination.transactions import put_for

        return await put_for(self._current_calls(), key, value, seconds)

    @for_all_clients
    async def add(self, key: bytes, number: int = 1, seconds: float | None = None) -> int:
        """Atomically add `number` to the integer in a key, and return the new value. A missing key counts as 0.

        If this call creates the key, `seconds` is its TTL, as in `put`. Later calls leave the TTL unchanged.

        The integer is stored as decimal text, such as `b"-5"`, so `get` and `put` work on it. Raises InvalidArgument
        and changes nothing if the key holds any other value, or if the result would overflow a signed 64-bit integer.
        Otherwise raises the same errors as `put`.
        """
        from madkv.client.coordination.transactions import add

        return await add(self._current_calls(), key, number, seconds)

    @for_all_clients
    async def compare_and_swap(self, key: bytes, expected: bytes | None, value: bytes | None) -> bool:
        """Atomically set a key to `value` if its current value is `expected`, and return whether it was.

        None stands for a missing key: `expected=None` creates the key, and `value=None` deletes it. Raises the same
        errors as `put`.
        """
        from madkv.client.coordination.transactions import compare_and_swap

        return await compare_and_swap(self._ops(), key, expected, value)

    # --- Many keys ----------------------------------------------------------------------------------------------------

    @for_all_clients
    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
        """Return a dict of the values of `keys`, all as of one point in time. Missing keys map to None.

        Raises the same errors as `get`.
        """
        return await self._current_calls().get_many(keys)

    def scan(self, start: bytes, end: bytes) -> Any:
        """Return a list of all pairs with start <= key <= end in key order, all as of one point in time.

        The whole result is held in memory; use `pairs` to iterate over a large range. Raises the same errors as `get`.
        """

    def pairs(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Any:
        """Return an iterator over the pairs with start <= key <= end, or whose keys start with `prefix`.

        It yields at most `limit` pairs in key order, descending if `reverse` is true, and holds only one page in
        memory. Each page is read later than the one before; use `scan` for a consistent snapshot. You may make other
        calls while iterating, and stop at any point.

        Raises the same errors as `get`. A blocking client's `timeout` applies to each page. With the asyncio and
        Twisted clients, use `async for`.
        """

    @for_all_clients
    async def delete_range(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        """Delete the pairs with start <= key <= end, or whose keys start with `prefix`, and return their number.

        This is not atomic: pairs are deleted in batches of up to 1,000, and other clients can observe the intermediate
        states. At least one argument is required; `prefix=b""` deletes everything. Raises the same errors as `put`.
        """
        from madkv.client.coordination.transactions import delete_range

        return await delete_range(self._ops(), start, end, prefix)

    def watch(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> Any:
        """Return an endless iterator that yields the current pairs of a range, and then each change as it happens.

        Pass a `prefix`, or the inclusive bounds `start` and `end`; without arguments, all keys are watched.

        Each `Change` has a `key` and its new `value`, which is None for a deletion. If `change.is_start` is true,
        discard everything received so far: all current pairs follow. The first item is such a marker, and it recurs
        after a gap, such as a long disconnection. Otherwise no change is skipped. Changes to one key arrive in order;
        changes in different partitions may not. `watch(...).together()` yields lists instead: first all pairs, then
        each set of changes that was applied atomically.

        Raises InvalidArgument immediately, and the same errors as `get` during iteration. A blocking client's `timeout`
        limits the wait for a server, not the wait for a change. With the asyncio and Twisted clients, use `async for`;
        a cancelled wait can be resumed later without a gap.
        """

    def live_copy(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> Any:
        """Return a context manager that keeps an in-memory copy of a range up to date.

            with store.live_copy(prefix=b"settings/") as settings:
                colour = settings.pairs[b"settings/colour"]

        `settings.pairs` is an immutable mapping, consistent within each partition. Reading it involves no request, and
        is safe from any thread. `settings.newer_than(pairs)` waits for the next change. With the asyncio and Twisted
        clients, use `async with`, and await `newer_than`.
        """

    # --- Coordination -------------------------------------------------------------------------------------------------

    def transact(self, function: Callable[..., Any]) -> Any:
        """Run `function(txn)` as a transaction, and return its result. All its reads and writes take effect atomically.

        `txn` has the methods `get`, `scan`, `put` and `delete`; `txn.put` can attach a key to a lease or lock. The keys
        may belong to any partitions. Concurrency control is optimistic: if another client modifies something that the
        function has read, the function is called again, so it must have no side effects. If it raises an exception,
        nothing is written, and the exception propagates.

        With the asyncio and Twisted clients, pass a coroutine function, and await `txn.get` and `txn.scan`.
        """

    def lock(
        self,
        name: bytes,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Any:
        """Return a distributed lock, for use as `with store.lock(b"name") as lock:`. Only one client can hold it.

        * `name`: the key that represents the lock.
        * `seconds`: the lock's TTL, from 1 second to a day. The client renews it in the background. If no renewal
          reaches the store for this long, the lock expires and another client can acquire it. `lock.is_held` turns
          False before that.
        * `value`: what `lock_holder` reports to other clients.
        * `wait`: how many seconds to wait for the lock; None for no limit. Entering the block then raises LockTaken, or
          its subclass LockTimedOut if the store did not respond. One attempt may take a few seconds, even with
          `wait=0`.
        * `on_lost`: called if the lock is lost; a blocking client calls it in a separate thread. In the asyncio client,
          `on_lost="cancel"` cancels the block, which then raises LockLost.

        `lock.token` is a fencing token, which increases with each new holder. A resource that rejects lower tokens is
        safe from a holder that has lost the lock without noticing. With the asyncio and Twisted clients, use `async
        with`.
        """

    def semaphore(
        self,
        name: bytes,
        count: int,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Any:
        """Return a permit, for use as `with store.semaphore(b"name", 3):`. At most `count` clients hold one at a time.

        Waiting clients are served in FIFO order. Each holder and waiter owns a key under `name/`. The other arguments
        and the methods are those of `lock`.
        """

    @for_all_clients
    async def lock_holder(self, name: bytes) -> tuple[int, bytes] | None:
        """Return the fencing token and the value of a lock's current holder, or None if the lock is free."""
        from madkv.client.coordination.locks import lock_holder

        return await lock_holder(self._ops(), name)

    def lease(self, seconds: float = 10, on_lost: Callable[[], object] | None = None) -> Any:
        """Return a lease, for use as `with store.lease(10) as lease:`. Keys written by `lease.put` are deleted with it.

        The lease is revoked when the block exits. It expires if no renewal reaches the store for `seconds`, because the
        process or its network has failed. See `lock` for `on_lost`. With the asyncio and Twisted clients, use `async
        with`.
        """

    def close(self) -> Any:
        """Release all locks and leases, and close all sessions and connections.

        Calls made earlier are still sent, and have one second to complete before they raise Abandoned.
        """


class InFlightClient(BaseClient):
    """The methods common to the asyncio and Twisted clients."""

    def _lock_ops(self) -> StoreOps:
        from madkv.client.coordination.store_ops import StoreOps

        return StoreOps(self._current_calls(), is_for_locks=True)

    def pairs(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncPairs:
        from madkv.client.core.pairs import AsyncPairs, Pages

        return AsyncPairs(Pages(start, end, prefix, limit, reverse), self._current_calls)

    def watch(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> Watch[Change]:
        from madkv.client.coordination.watches import SingleChanges, Watch

        return Watch(self._current_calls, SingleChanges(start, end, prefix))

    def live_copy(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> AsyncLiveCopy:
        from madkv.client.coordination.live_copy import AsyncLiveCopy
        from madkv.client.coordination.watches import BatchedChanges

        return AsyncLiveCopy(self._current_calls, BatchedChanges(start, end, prefix))

    def lock(
        self,
        name: bytes,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        from madkv.client.coordination.locks import AsyncLock

        return AsyncLock(self._lock_ops, name, seconds, value, wait, on_lost)

    def semaphore(
        self,
        name: bytes,
        count: int,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncSemaphore:
        from madkv.client.coordination.semaphores import AsyncSemaphore

        return AsyncSemaphore(self._lock_ops, name, count, seconds, value, wait, on_lost)

    def lease(self, seconds: float = 10, on_lost: Callable[[], object] | None = None) -> AsyncLease:
        from madkv.client.coordination.locks import AsyncLease

        return AsyncLease(self._lock_ops, seconds, on_lost)
