"""The base of all clients: their settings, their copies, and the documentation of their methods.

Most methods are defined in each client. Their docstrings are here, where `help(store.put)` finds them for every client.
A method with `@for_all_clients` is written here once.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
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
        """The Deferred client."""

        def _deferred(self, work: Coroutine[Any, Any, T]) -> Deferred[T]: ...

    class for_all_clients(Generic[P, T]):
        """The type of a method that is written once."""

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
        """Make a coroutine method that is written once return its result as each client's other methods do."""

        def __init__(self, method):
            self._method = method

        def __get__(self, client, owner):
            method = owner._adapted(self._method)
            return method if client is None else method.__get__(client)


class BaseClient:
    """A client of one store.

    Copies of it by `copy`, `deepcopy` and `pickle` are new clients with the same settings. A subclass names the
    attributes that belong to one client only in `_own`, and sets them in `_begin`.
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
        """Begin as a new client. Do not close or change anything that another copy uses."""
        raise NotImplementedError

    @staticmethod
    def _adapted(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        """Return a method that calls this coroutine method, and returns its result as the client's methods do."""
        return method

    def _current_calls(self) -> CallsInFlight:
        """Return the client's calls in this process, and in this event loop or thread."""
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
        """Return the value of a key; None if it does not exist. Raises the errors of `put`, except OutcomeUnknown."""

    def put(self, key: bytes, value: bytes, seconds: float | None = None) -> Any:
        """Set the value of a key. Return whether the key existed.

        With `seconds`, the key expires: it is deleted after this time, and at most two seconds later. Another write to
        the key, except `add`, makes it stay, or begins a new time.

        Raises InvalidArgument if the key or value is too long, or is not `bytes`. Then nothing was sent. Raises
        OutcomeUnknown if the answer was lost, and the client was disconnected for longer than its session lives. Raises
        Rejected or VersionMismatch if an address belongs to a node that this client cannot use, OutOfFiles if this
        process has no open files left for a connection, and Abandoned if the client is closed before the answer comes.

        A blocking client with a timeout raises TimedOut, or WriteTimedOut if it had sent the write.
        """

    def swap(self, key: bytes, value: bytes) -> Any:
        """Set the value of a key. Return its old value; None if it did not exist. Raises the errors of `put`."""

    def delete(self, key: bytes) -> Any:
        """Delete a key. Return whether it existed. Raises the errors of `put`."""

    @for_all_clients
    async def _put_for(self, key: bytes, value: bytes, seconds: float) -> bool:
        from madkv.client.coordination.transactions import put_for

        return await put_for(self._current_calls(), key, value, seconds)

    @for_all_clients
    async def add(self, key: bytes, number: int = 1, seconds: float | None = None) -> int:
        """Add an integer to the one in a key, and return the sum. An absent key counts as 0.

        If this creates the key, it expires after `seconds`, as with `put`. Later calls do not change that time.

        `get` and `put` show and set it as text, such as `b"-5"`. If the key has another value, or the sum does not fit
        into 64 bits, this raises InvalidArgument, and nothing changes. Raises the errors of `put`, too.
        """
        from madkv.client.coordination.transactions import add

        return await add(self._current_calls(), key, number, seconds)

    @for_all_clients
    async def compare_and_swap(self, key: bytes, expected: bytes | None, value: bytes | None) -> bool:
        """Set the value of a key if it has the expected value. Return whether it had. Raises the errors of `put`.

        None stands for an absent key: `expected=None` creates the key, and `value=None` deletes it.
        """
        from madkv.client.coordination.transactions import compare_and_swap

        return await compare_and_swap(self._ops(), key, expected, value)

    # --- Many keys ----------------------------------------------------------------------------------------------------

    @for_all_clients
    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
        """Return the values of keys as they were at one point in time; None for those that did not exist.

        Raises the errors of `get`.
        """
        return await self._current_calls().get_many(keys)

    def scan(self, start: bytes, end: bytes) -> Any:
        """Return all pairs with start <= key <= end in key order, as they were at one point in time.

        The list needs memory for all pairs; `pairs` reads them page by page. Raises the errors of `get`.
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
        """Return an iterator over the pairs with start <= key <= end, or over those whose keys begin with `prefix`.

        The pairs are in key order, or with `reverse` in the opposite order, and there are at most `limit`. The client
        reads them page by page, so it needs memory for one page only. Each page is newer than the one before: to get
        all pairs as of one point in time, use `scan`. You may make other calls between two pairs, and stop at any pair.

        Raises the errors of `get`. The timeout of a blocking client applies to each page. With the other clients, write
        `async for`.
        """

    @for_all_clients
    async def delete_range(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        """Delete the pairs with start <= key <= end, or those whose keys begin with `prefix`. Return their number.

        This deletes up to 1,000 pairs at a time, and other clients can see the store in between. Raises the errors of
        `put`.
        """
        from madkv.client.coordination.transactions import delete_range

        return await delete_range(self._ops(), start, end, prefix)

    def watch(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> Any:
        """Return an iterator over the current pairs of a range, and then over all changes to it, for which it waits.

        Give a `prefix`, or `start` and `end`, which belong to the range. Without arguments, the range has all keys.

        Each `change` has a `key` and its new `value`, which is None if the key was deleted. If `change.is_start` is
        true, all current pairs follow, and everything before is obsolete. This is the first item. It can come again
        after a gap, for example if the client was disconnected for long. Otherwise no change is left out. The changes
        to one key are in order. Changes in different partitions can be in another order. Iterate over
        `watch(...).together()` to get lists of changes that were made at one moment, and first a list of all pairs.

        Raises InvalidArgument at once, and the errors of `get` while it waits. The timeout of a blocking client limits
        the wait for a server, but not the wait for a change. With the other clients, write `async for`. You may cancel
        a wait there, and continue later.
        """

    def live_copy(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> Any:
        """Return a copy of a range that follows all changes: `with store.live_copy(prefix=b"settings/") as settings:`.

        `settings.pairs` is a mapping of all pairs, as they were at one moment in each partition. It needs no call to
        the store, and any thread may read it. `settings.newer_than(pairs)` waits for the next change. With the Deferred
        client and the asyncio client, write `async with`, and await `newer_than`.
        """

    # --- Coordination -------------------------------------------------------------------------------------------------

    def transact(self, function: Callable[..., Any]) -> Any:
        """Call `function(txn)` so that all that it reads and writes takes effect at one point. Return its result.

        `txn` has the methods `get`, `scan`, `put` and `delete`. `txn.put` can bind a key to a lease or a lock. If
        another client changes what the function has read, the function is called again. So it must not have other
        effects.

        With the Deferred client and the asyncio client, pass a coroutine function, and await `txn.get` and `txn.scan`.
        """

    def lock(
        self,
        name: bytes,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Any:
        """Return a lock for `with store.lock(b"name") as lock:`. Only one client at a time can hold it.

        While another client holds the lock, the block waits. After `wait` seconds it raises LockTaken, or its subclass
        LockTimedOut if the store did not answer. An attempt may take a few seconds, also with `wait=0`.

        The client renews the lock in the background. If no renewal reaches the store for `seconds`, the lock ends, and
        another client can get it. `lock.is_held` becomes False before that. Then the client calls `on_lost`; a blocking
        client does so in a thread of its own. `lock.token` is higher for each new holder. If a resource refuses lower
        tokens, a holder that has lost the lock without noticing cannot change it.

        `lock_holder` shows `value` to other clients. With the Deferred client and the asyncio client, write
        `async with`. In the asyncio client, `on_lost="cancel"` cancels the block, which then raises LockLost.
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
        """Return a place for `with store.semaphore(b"name", 3):`. At most `count` clients at a time have one.

        The others get theirs in the order in which they came. The keys of all begin with `name/`. The rest is the same
        as for `lock`.
        """

    @for_all_clients
    async def lock_holder(self, name: bytes) -> tuple[int, bytes] | None:
        """Return the token and the value of the client that holds a lock; None if no client holds it."""
        from madkv.client.coordination.locks import lock_holder

        return await lock_holder(self._ops(), name)

    def lease(self, seconds: float = 10, on_lost: Callable[[], object] | None = None) -> Any:
        """Return a lease for `with store.lease(10) as lease:`. The keys that `lease.put` writes are deleted at its end.

        The lease ends with the block. It also ends if no renewal reaches the store for `seconds`, because the process
        or its network has failed. See `lock` for `on_lost`. With the Deferred client and the asyncio client, write
        `async with`.
        """

    def close(self) -> Any:
        """Release all locks and leases, and close all sessions and connections.

        Calls that were made before are sent, and can get their answers for a second. Then they raise Abandoned.
        """


class InFlightClient(BaseClient):
    """The methods that are the same in the Deferred client and the asyncio client."""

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
