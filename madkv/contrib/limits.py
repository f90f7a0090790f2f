"""A storage for the `limits` package, on which Flask-Limiter and SlowAPI are built.

    import madkv.contrib.limits  # registers the scheme

    limiter = Limiter(get_remote_address, app=app, storage_uri="madkv://kv0:3777,kv1:3777,kv2:3777")

Windows follow the wall clock. Each strategy has its own keys, so an application can switch between them.
"""

import struct
import time

from madkv import BlockingTransaction, MadKVError, TLSFiles
from madkv.contrib.common import TIMEOUT_SECONDS, Namespace, needs_extra, shared_client, ttl_until

with needs_extra("limits", "limits"):
    from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

HIT = struct.Struct("!dQ")
"""An element of a moving window's log: the time of a hit, and its cost."""
GRACE_SECONDS = 2 * TIMEOUT_SECONDS
"""How long keys outlive their window. A hit that a failover has delayed must not find a full window empty."""


class MadKVStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """The storage for `madkv://ADDRESS`, with all three strategies.

    `key_prefix` separates applications that share a store. `timeout` and `tls` are those of the client. Calls raise the
    client's errors, or `limits.errors.StorageError` with `wrap_exceptions`.
    """

    STORAGE_SCHEME = ["madkv"]

    def __init__(
        self,
        uri: str = "madkv://",
        wrap_exceptions: bool = False,
        key_prefix: str = "",
        timeout: float | None = TIMEOUT_SECONDS,
        tls: TLSFiles | None = None,
    ) -> None:
        super().__init__(uri, wrap_exceptions)
        self.store = shared_client(uri.removeprefix("madkv://").removesuffix("/"), timeout, tls)
        self._namespace = Namespace("limits", key_prefix)

    def _key(self, key: str, part: object) -> bytes:
        return self._namespace.key(f"{key}/{part}")

    @property
    def base_exceptions(self) -> type[Exception]:
        return MadKVError

    def check(self) -> bool:
        try:
            self.store.get(self._namespace.prefix)
        except MadKVError:
            return False
        return True

    def reset(self) -> int:
        """Delete all keys with this storage's `key_prefix`, and return their number."""
        return self.store.delete_range(prefix=self._namespace.prefix)

    def clear(self, key: str) -> None:
        for part in (self.get_expiry(key), "fixed", "moving"):
            self.store.delete(self._key(key, part))

    # --- Fixed window: one key holds the deadline, which names the window's counter. Hits on it never conflict --------

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        name = self._key(key, "fixed")
        while (deadline := float((stored := self.store.get(name)) or 0)) <= time.time():
            deadline = time.time() + expiry
            if self.store.compare_and_swap(name, stored, repr(deadline).encode(), seconds=_ttl(deadline)):
                break
        return self.store.add(self._key(key, deadline), amount, seconds=_ttl(deadline))

    def get(self, key: str) -> int:
        deadline = self.get_expiry(key)
        return int(self.store.get(self._key(key, deadline)) or 0) if deadline > time.time() else 0

    def get_expiry(self, key: str) -> float:
        return max(float(self.store.get(self._key(key, "fixed")) or 0), time.time())

    # --- Moving window: one key holds the log of the admitted hits ----------------------------------------------------

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        name = self._key(key, "moving")

        def acquire(txn: BlockingTransaction) -> bool:
            hits = _recent(txn.get(name), expiry)
            if sum(cost for _, cost in hits) + amount > limit:
                return False
            if amount > 0:  # the limit would not bound the number of free hits in the log
                now = time.time()
                txn.put(name, b"".join(HIT.pack(*hit) for hit in [*hits, (now, amount)]), seconds=_ttl(now + expiry))
            return True

        return self.store.transact(acquire)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        hits = _recent(self.store.get(self._key(key, "moving")), expiry)
        return min((at for at, _ in hits), default=time.time()), sum(cost for _, cost in hits)

    # --- Sliding window counter: a counter for each period, numbered from the epoch -----------------------------------

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        now = time.time()
        previous, seconds_left, current, _ = self._sliding_window(key, expiry, now)
        allowed = limit - int(previous * seconds_left / expiry)
        if current + amount > allowed:
            return False
        name, ttl = self._periods(key, expiry, now)[1], _ttl(now + seconds_left + expiry)
        if self.store.add(name, amount, seconds=ttl) <= allowed:
            return True
        self.store.add(name, -amount, seconds=ttl)  # concurrent hits came first, and a refused hit does not count
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._sliding_window(key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        for name in self._periods(key, expiry, time.time()):
            self.store.delete(name)

    def _sliding_window(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        """Return the previous period's count and the seconds until it no longer matters, then the current period's."""
        previous, current = self._periods(key, expiry, now)
        counts, seconds_left = self.store.get_many([previous, current]), expiry - now % expiry
        return int(counts[previous] or 0), seconds_left, int(counts[current] or 0), seconds_left + expiry

    def _periods(self, key: str, expiry: int, now: float) -> tuple[bytes, bytes]:
        """Return the keys of the previous and the current period's counter."""
        period = int(now // expiry)
        return self._key(key, period - 1), self._key(key, period)


def _recent(log: bytes | None, expiry: int) -> list[tuple[float, int]]:
    """Return the hits of the last `expiry` seconds."""
    start = time.time() - expiry
    return [(at, cost) for at, cost in HIT.iter_unpack(log or b"") if at >= start]


def _ttl(deadline: float) -> float | None:
    return ttl_until(deadline + GRACE_SECONDS)
