"""The interface of the `txn` object, common to all clients. No I/O."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Protocol, runtime_checkable

from madkv.client.bounds import Bound


@runtime_checkable
class Lease(Protocol):
    """The interface of a lease or lock that transactions use; see `madkv.client.coordination.leases`."""

    def check(self) -> None: ...
    async def _number_for(self, key: bytes) -> int: ...
    async def _confirm(self) -> None: ...


@runtime_checkable
class Lock(Lease, Protocol):
    """The interface of a lock or permit that `txn.check` uses; see `madkv.client.coordination.locks`."""

    name: bytes
    entry: bytes

    @property
    def shown(self) -> str: ...


class Transaction(ABC):
    """The `txn` that `transact` passes to its function: a view of the store that includes the function's own writes.

    Reads are repeatable: reading a key or range twice gives the same result. Like the client's own methods, they return
    a value, a coroutine or a Deferred. `put`, `put_next`, `delete` and `check` take effect at the commit, and are never
    awaited.
    """

    @abstractmethod
    def get(self, key: bytes | str) -> Any:
        """Return the value of a key, or None if it does not exist."""

    @abstractmethod
    def get_many(self, keys: Iterable[bytes | str]) -> Any:
        """Return a dict of the values of `keys`, like the client's `get_many`. It is faster than a `get` for each."""

    @abstractmethod
    def get_versioned(self, key: bytes | str) -> Any:
        """Return the value of a key, and the version that it had before this transaction.

        Any write to the key then causes a conflict, even one of the same value.
        """

    @abstractmethod
    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Any:
        """Return the pairs with `start <= key <= end`, or whose keys start with `prefix`, in key order.

        With `reverse`, the order is descending. With `limit`, it reads only that many pairs, and changes beyond the
        last of them cause no conflict.
        """

    @abstractmethod
    def exists(self, key: bytes | str) -> Any:
        """Return whether a key exists. Its value is not read, so a change of the value causes no conflict."""

    @abstractmethod
    def keys(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Any:
        """Return the keys that `scan` would. Their values are not read, and do not count towards the limit on reads."""

    @abstractmethod
    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        lease: Lease | None = None,
        keep_lease: bool = False,
        seconds: float | timedelta | None = None,
    ) -> None:
        """Set the value of a key when the transaction commits.

        With `lease` (a lease or a lock), the key is attached to it, and deleted on its release or expiry. With
        `keep_lease`, the key keeps its current lease or TTL; if the key no longer exists, the transaction raises
        LeaseLost. With `seconds`, it has this TTL, counted from the commit. With none of these, the key is permanent.

        If `lease` is no longer held, nothing is written, and `transact` raises LeaseLost or LockLost.
        """

    @abstractmethod
    def put_next(self, prefix: bytes | str, value: bytes | str, seconds: float | timedelta | None = None) -> None:
        """Add an ordered key when the transaction commits, as the client's `put_next` does.

        The key gets its number only then, so the transaction's own reads do not show it. A transaction may add several
        keys, but only to one prefix.
        """

    @abstractmethod
    def check(self, lock: Lock) -> None:
        """Commit only if this lock or permit is still held. Otherwise nothing is written, and LockLost is raised."""

    @abstractmethod
    def delete(self, key: bytes | str) -> None:
        """Delete a key when the transaction commits."""

    @abstractmethod
    def seconds_left(self, key: bytes | str) -> Any:
        """Return the remaining seconds of a key's TTL, or None if the key does not exist or has no TTL.

        The transaction is retried if the TTL is changed or expires before the commit.
        """

    @abstractmethod
    def key_info(self, key: bytes | str) -> Any:
        """Return a KeyInfo: whether a key exists, its remaining time, its deadline, and whether it is leased.

        The transaction is retried if the result no longer holds at the commit, apart from the passing of time.
        """

    @abstractmethod
    def expire(self, key: bytes | str, seconds: float | timedelta | None) -> Any:
        """Give a key a new TTL at the commit, or none if `seconds` is None. Return whether the key exists.

        Its value is neither read nor written. Raises InvalidArgument if the key is attached to a lease.
        """
