"""The client base classes: settings, copying, and the methods common to the asyncio and Twisted clients.

Each client defines its public methods as plain functions with their own docstrings, because editors, type checkers and
`mock.create_autospec` do not follow descriptors or inherited docstrings.
"""

from __future__ import annotations

import encodings.idna  # `socket` and `ssl` import these lazily, and a fork during an import can hang the child
import encodings.punycode  # noqa: F401
import os
from collections.abc import Callable, Iterable
from copy import copy
from datetime import timedelta
from typing import Any, Self

import madkv.wire.validation  # noqa: F401  (likewise; the writer needs it for older servers)
from madkv.client.coordination.leases import AsyncLease
from madkv.client.coordination.live_copy import AsyncLiveCopy
from madkv.client.coordination.locks import AsyncLock
from madkv.client.coordination.semaphores import AsyncSemaphore
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.watches import BatchedChanges, Change, SingleChanges, Watch
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.pairs import AsyncPairs, Pages
from madkv.client.core.topology import KnownAddresses
from madkv.errors import InvalidArgument
from madkv.model.addresses import ADDRESS_VARIABLE, Address, parse_addresses


def _address_from_environment() -> str:
    """Return the store's address for a client that was given none. Raises InvalidArgument."""
    address = os.environ.get(ADDRESS_VARIABLE)
    if not address:
        raise InvalidArgument(f"give the client either a server or the managers, or set {ADDRESS_VARIABLE}")
    try:
        parse_addresses(address)
    except InvalidArgument as error:
        raise InvalidArgument(f"{ADDRESS_VARIABLE}: {error}") from None
    return address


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
        self._server = server = _address_from_environment() if server is None and managers is None else server
        self._managers = managers if managers is None or isinstance(managers, str) else list(managers)
        self._notice = notice
        self._known_addresses = KnownAddresses(server, self._managers)

    def _begin(self) -> None:
        """Initialise fresh per-instance state, without closing or modifying anything that another copy uses."""
        raise NotImplementedError

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name not in self._own}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if "_known_addresses" not in state:  # pickled by an earlier release
            self._known_addresses = KnownAddresses(self._server, self._managers)
        self._begin()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return copy(self)  # settings such as a reactor or a callback are shared


class InFlightClient(BaseClient):
    """The methods common to the asyncio and Twisted clients."""

    def _current_calls(self) -> CallsInFlight:
        """Return the client's CallsInFlight for the current process and event loop."""
        raise NotImplementedError

    def _ops(self) -> StoreOps:
        return StoreOps(self._current_calls())

    def _lock_ops(self) -> StoreOps:
        return StoreOps(self._current_calls(), is_for_locks=True)

    def pairs(
        self,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        *,
        prefix: bytes | str | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> AsyncPairs:
        """Return an asynchronous iterator over the pairs with start <= key <= end, or with keys starting with `prefix`.

        It yields at most `limit` pairs in key order, descending if `reverse` is true, and holds only one page in
        memory. Pages are read at different points in time; use `scan` for a consistent snapshot.
        """
        return AsyncPairs(Pages(start, end, prefix, limit, reverse), self._current_calls)

    def watch(
        self, start: bytes | str | None = None, end: bytes | str | None = None, *, prefix: bytes | str | None = None
    ) -> Watch[Change]:
        """Return an endless asynchronous iterator that yields the current pairs of a range, and then each change.

        Pass a `prefix`, or the inclusive bounds `start` and `end`. If `change.is_start` is true, discard everything
        received so far: all current pairs follow. A cancelled wait can be resumed later without a gap. See
        `BlockingClient.watch` for the ordering guarantees.
        """
        return Watch(self._current_calls, SingleChanges(start, end, prefix))

    def live_copy(
        self, start: bytes | str | None = None, end: bytes | str | None = None, *, prefix: bytes | str | None = None
    ) -> AsyncLiveCopy:
        """Return an asynchronous context manager that keeps an in-memory copy of a range up to date.

        Its `pairs` is an immutable mapping, consistent within each partition. `await copy.newer_than(pairs)` waits for
        the next change.
        """
        return AsyncLiveCopy(self._current_calls, BatchedChanges(start, end, prefix))

    def lock(
        self,
        name: bytes | str,
        seconds: float | timedelta = 10,
        value: bytes | str = b"",
        wait: float | timedelta | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Return a distributed lock, for use as `async with store.lock(b"name") as lock:`.

        `seconds` is its TTL, which the client renews, and `value` is what `lock_holder` reports. Entering the block
        raises LockTaken after `wait` seconds. `on_lost` is called if the lock is lost. `lock.token` is a fencing token.
        See `BlockingClient.lock` for details.
        """
        return AsyncLock(self._lock_ops, name, seconds, value, wait, on_lost)

    def semaphore(
        self,
        name: bytes | str,
        count: int,
        seconds: float | timedelta = 10,
        value: bytes | str = b"",
        wait: float | timedelta | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncSemaphore:
        """Return a permit, for use as `async with store.semaphore(b"name", 3):`.

        At most `count` clients hold a permit at a time, and waiters are served in FIFO order. The other arguments are
        the same as for `lock`.
        """
        return AsyncSemaphore(self._lock_ops, name, count, seconds, value, wait, on_lost)

    def lease(self, seconds: float | timedelta = 10, on_lost: Callable[[], object] | None = None) -> AsyncLease:
        """Return a lease, for use as `async with store.lease(10) as lease:`.

        Keys written by `lease.put` are deleted when the block exits, or if no renewal reaches the store for `seconds`.
        See `lock` for `on_lost`.
        """
        return AsyncLease(self._lock_ops, seconds, on_lost)
