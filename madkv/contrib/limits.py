"""Storages for the `limits` package, on which Flask-Limiter and SlowAPI are built.

    import madkv.contrib.limits  # registers madkv:// and async+madkv://

    limiter = Limiter(get_remote_address, app=app, storage_uri="madkv://kv0:3777,kv1:3777,kv2:3777")

Windows follow the wall clock. Each strategy has its own keys, so an application can switch between them.
"""

import asyncio
import struct
import time
from contextlib import AbstractContextManager

from madkv import BlockingClient, BlockingTransaction, InvalidArgument, MadKVError, TLSFiles
from madkv.contrib.common import TIMEOUT_SECONDS, Namespace, needs_extra, ttl_until
from madkv.contrib.connection import Backend

with needs_extra("limits", "limits"):
    from limits.aio import storage as aio
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

HIT = struct.Struct("!dQ")
"""An element of a moving window's log: the time of a hit, and its cost."""
GRACE_SECONDS = 2 * TIMEOUT_SECONDS
"""How long keys outlive their window.

A failover can delay a hit until after its window is over. If the window's keys had expired by then, the hit would find
a count of zero, and be admitted although the limit was reached.
"""


class MadKVStorage(Backend, Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """The storage for `madkv://ADDRESS`, with all three strategies.

    `key_prefix` separates applications that share a store. `timeout` and `tls` are those of the client. With
    `fail_fast=False`, every call waits for the timeout during an outage. Calls raise the client's errors, or
    `limits.errors.StorageError` with `wrap_exceptions`.

    `limits.storage.storage_from_string` takes the same address and options. `reset` deletes only the keys of this
    `key_prefix`, and returns their number. Windows end by the wall clock, even after an outage. Before limits 5.2, a
    limiter's `clear` does not reset a `sliding-window-counter`.

    With `fixed-window`, each hit costs a read and a write. With `sliding-window-counter`, a refused hit costs only a
    read, and the periods are aligned to the clock, as in the memcached storage; in Redis they start at the first hit.
    With both, concurrent hits do not wait for each other.

    `moving-window` admits hits one at a time, each in a transaction that rewrites 16 bytes for each hit in the window.
    A refused hit only reads them. With more than about 65,000 hits in a window, it raises `InvalidArgument`.
    """

    STORAGE_SCHEME = ["madkv"]

    def __init__(
        self,
        uri: str | None = "madkv://",
        wrap_exceptions: bool = False,
        key_prefix: str = "",
        timeout: float | None = TIMEOUT_SECONDS,
        tls: TLSFiles | None = None,
        fail_fast: bool = True,
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self.key_prefix = key_prefix
        self._connect_backend((uri or "").split("://", 1)[-1].removesuffix("/"), timeout, tls, fail_fast)
        self._namespace = Namespace("limits", key_prefix)

    @property
    def storage(self) -> BlockingClient:
        """The same as `store`, under the name that `flask limiter config` expects."""
        return self.store

    def _key(self, key: str, part: object) -> bytes:
        return self._namespace.key(f"{key}/{part}")

    def _calling(self, key: str) -> AbstractContextManager[BlockingClient]:
        """Provide the client for calls on one rate limit.

        The limit's keys share a prefix, and so normally a partition. The circuit breaker therefore checks only one key.
        """
        return self._guarded_store(self._key(key, ""))

    @property
    def base_exceptions(self) -> type[Exception]:
        return MadKVError

    def check(self) -> bool:
        try:
            with self._guarded_store(self._namespace.prefix) as store:
                store.get(self._namespace.prefix)
        except MadKVError:
            return False
        return True

    def reset(self) -> int:
        """Delete all keys with this storage's `key_prefix`, and return their number."""
        return self._delete_prefix_in_batches(self._namespace.prefix)

    def clear(self, key: str) -> None:
        deadline = self.get_expiry(key)
        with self._calling(key) as store:
            for part in (deadline, "fixed", "moving"):
                store.delete(self._key(key, part))

    # --- Fixed window -------------------------------------------------------------------------------------------------

    # One key holds the current window's deadline, and that deadline is part of the key of the window's counter. A hit
    # increments the counter with `add`, so concurrent hits never conflict.

    def incr(self, key: str, expiry: int, amount: int = 1, *, elastic_expiry: bool = False) -> int:
        if elastic_expiry:  # limits 4 passes this argument; version 5 has dropped it, with its strategy
            raise InvalidArgument("the strategy fixed-window-elastic-expiry is not supported: use fixed-window")
        name = self._key(key, "fixed")
        with self._calling(key) as store:
            while (deadline := float((stored := store.get(name)) or 0)) <= time.time():
                deadline = time.time() + expiry
                if store.compare_and_swap(name, stored, repr(deadline).encode(), seconds=_ttl(deadline)):
                    break
            return store.add(self._key(key, deadline), amount, seconds=_ttl(deadline))

    def get(self, key: str) -> int:
        deadline = self.get_expiry(key)
        with self._calling(key) as store:
            return int(store.get(self._key(key, deadline)) or 0) if deadline > time.time() else 0

    def get_expiry(self, key: str) -> float:
        with self._calling(key) as store:
            return max(float(store.get(self._key(key, "fixed")) or 0), time.time())

    # --- Moving window: one key holds the log of the admitted hits ----------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        name = self._key(key, "moving")

        def acquire(txn: BlockingTransaction) -> bool:
            hits = _recent(txn.get(name), expiry)
            if sum(cost for _, cost in hits) + amount > limit:
                return False
            # Do not log hits that cost nothing: they never reach the limit, so the log could grow without bound.
            if amount > 0:
                now = time.time()
                txn.put(name, b"".join(HIT.pack(*hit) for hit in [*hits, (now, amount)]), seconds=_ttl(now + expiry))
            return True

        with self._calling(key) as store:
            return store.transact(acquire)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        with self._calling(key) as store:
            hits = _recent(store.get(self._key(key, "moving")), expiry)
        return min((at for at, _ in hits), default=time.time()), sum(cost for _, cost in hits)

    # --- Sliding window counter: a counter for each period, numbered from the epoch -----------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        now = time.time()
        previous, current, seconds_left = self._sliding_window(key, expiry, now)
        allowed = limit - int(previous * seconds_left / expiry)
        if current + amount > allowed:
            return False
        name, ttl = self._periods(key, expiry, now)[1], _ttl(now + seconds_left + expiry)
        with self._calling(key) as store:
            if store.add(name, amount, seconds=ttl) <= allowed:
                return True
            store.add(name, -amount, seconds=ttl)  # concurrent hits came first, and a refused hit does not count
            return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        previous, current, seconds_left = self._sliding_window(key, expiry, time.time())
        return (
            previous,
            seconds_left if previous else 0.0,
            current,
            seconds_left + expiry if previous or current else 0.0,
        )

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        with self._calling(key) as store:
            for name in self._periods(key, expiry, time.time()):
                store.delete(name)

    def _sliding_window(self, key: str, expiry: int, now: float) -> tuple[int, int, float]:
        """Return the counts of the previous and the current period, and the seconds until the current one ends."""
        previous, current = self._periods(key, expiry, now)
        with self._calling(key) as store:
            counts = store.get_many([previous, current])
        return int(counts[previous] or 0), int(counts[current] or 0), expiry - now % expiry

    def _periods(self, key: str, expiry: int, now: float) -> tuple[bytes, bytes]:
        """Return the keys of the previous and the current period's counter."""
        period = int(now // expiry)
        return self._key(key, period - 1), self._key(key, period)


class AsyncMadKVStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """The storage of `limits.aio` for `async+madkv://ADDRESS`. It has the options and the keys of MadKVStorage.

    Its calls run in the event loop's default executor, so it works in any number of event loops.
    """

    STORAGE_SCHEME = ["async+madkv"]

    def __init__(
        self,
        uri: str | None = "async+madkv://",
        wrap_exceptions: bool = False,
        key_prefix: str = "",
        timeout: float | None = TIMEOUT_SECONDS,
        tls: TLSFiles | None = None,
        fail_fast: bool = True,
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self.key_prefix = key_prefix
        self._blocking = MadKVStorage(uri, key_prefix=key_prefix, timeout=timeout, tls=tls, fail_fast=fail_fast)

    @property
    def base_exceptions(self) -> type[Exception]:
        return MadKVError

    async def check(self) -> bool:
        return await asyncio.to_thread(self._blocking.check)

    async def reset(self) -> int:
        return await asyncio.to_thread(self._blocking.reset)

    async def clear(self, key: str) -> None:
        await asyncio.to_thread(self._blocking.clear, key)

    async def incr(self, key: str, expiry: int, amount: int = 1, *, elastic_expiry: bool = False) -> int:
        return await asyncio.to_thread(self._blocking.incr, key, expiry, amount, elastic_expiry=elastic_expiry)

    async def get(self, key: str) -> int:
        return await asyncio.to_thread(self._blocking.get, key)

    async def get_expiry(self, key: str) -> float:
        return await asyncio.to_thread(self._blocking.get_expiry, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await asyncio.to_thread(self._blocking.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await asyncio.to_thread(self._blocking.get_moving_window, key, limit, expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await asyncio.to_thread(self._blocking.acquire_sliding_window_entry, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return await asyncio.to_thread(self._blocking.get_sliding_window, key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await asyncio.to_thread(self._blocking.clear_sliding_window, key, expiry)


def _recent(log: bytes | None, expiry: int) -> list[tuple[float, int]]:
    """Return the hits of the last `expiry` seconds."""
    start = time.time() - expiry
    return [(at, cost) for at, cost in HIT.iter_unpack(log or b"") if at >= start]


def _ttl(deadline: float) -> float | None:
    return ttl_until(deadline + GRACE_SECONDS)
