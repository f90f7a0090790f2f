"""A cache backend and a session engine for Django.

    CACHES = {"default": {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": "kv0:3777,kv1:3777,kv2:3777"}}
    SESSION_ENGINE = "madkv.contrib.django"

A stored value is its wall-clock deadline, followed by the pickled object.
"""

import math
import pickle
import struct
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, TypeGuard

from madkv import BlockingTransaction
from madkv.contrib.common import Namespace, needs_extra, shared_client, ttl_until

with needs_extra("django", "Django"):
    from asgiref.sync import sync_to_async
    from django.contrib.sessions.backends import cache as cache_sessions
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, InvalidCacheBackendError

DEADLINE = struct.Struct("!d")
DELETE_KEYS_MAX = 1000
"""The number of keys that `delete_many` deletes in one transaction. So many fit, whatever their length."""


class MadKVCache(BaseCache):
    """Django's cache API on a store. `add`, `touch`, `incr`, `decr` and the changes of version are atomic.

    `LOCATION` is the store's address, or a list of addresses. `OPTIONS` may contain the client's `timeout` and `tls`.
    Calls raise the client's errors, such as TimedOut, or InvalidArgument for a pickle of more than about 1 MiB.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        if unknown := sorted(options.keys() - {"timeout", "tls"}):
            raise InvalidCacheBackendError(f"MadKVCache has no option {unknown[0]}; its OPTIONS are timeout and tls")
        self.store = shared_client(location if isinstance(location, str) else ",".join(location), **options)
        """The process's client, for locks and transactions. Do not close it."""
        self._namespace = Namespace("django", self.key_prefix)

    def _key(self, key: Any, version: int | None) -> bytes:
        return self._namespace.key(self.make_and_validate_key(key, version))

    def _deadline(self, timeout: Any) -> float:
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is None:
            return math.inf
        return time.time() + seconds if seconds > 0 else -math.inf  # expired even where the clock is behind

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        stored = self.store.get(self._key(key, version))
        return _decode(stored) if _is_live(stored) else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        return {names[name]: _decode(stored) for name, stored in self.store.get_many(names).items() if _is_live(stored)}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return _is_live(self.store.get(self._key(key, version)))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        deadline = self._deadline(timeout)
        self.store.put(self._key(key, version), _encode(deadline, value), seconds=ttl_until(deadline))

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        deadline = self._deadline(timeout)
        pairs = {self._key(key, version): _encode(deadline, value) for key, value in data.items()}
        self.store.put_many(pairs, seconds=ttl_until(deadline))
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)

        def add(txn: BlockingTransaction) -> bool:
            if _is_live(txn.get(name)):
                return False
            deadline = self._deadline(timeout)
            txn.put(name, _encode(deadline, value), seconds=ttl_until(deadline))
            return True

        return self.store.transact(add)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)

        def touch(txn: BlockingTransaction) -> bool:
            if not _is_live(stored := txn.get(name)):
                return False
            deadline = self._deadline(timeout)
            txn.put(name, DEADLINE.pack(deadline) + stored[DEADLINE.size :], seconds=ttl_until(deadline))
            return True

        return self.store.transact(touch)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        name = self._key(key, version)

        def incr(txn: BlockingTransaction) -> int:
            if not _is_live(stored := txn.get(name)):
                raise ValueError(f"Key '{key}' not found")
            deadline, value = _deadline_of(stored), _decode(stored) + delta
            txn.put(name, _encode(deadline, value), seconds=ttl_until(deadline))
            return value

        return self.store.transact(incr)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        # In Django 5.2, the inherited method is a get and a set, which loses concurrent updates and resets the timeout.
        return await sync_to_async(self.incr)(key, delta, version)

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        new_version = (self.version if version is None else version) + delta
        name, new_name = self._key(key, version), self._key(key, new_version)

        def move(txn: BlockingTransaction) -> int:
            if not _is_live(stored := txn.get(name)):
                raise ValueError(f"Key '{key}' not found")
            txn.delete(name)
            txn.put(new_name, stored, seconds=ttl_until(_deadline_of(stored)))
            return new_version

        return self.store.transact(move)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        name = self._key(key, version)

        def delete(txn: BlockingTransaction) -> bool:
            if (stored := txn.get(name)) is not None:
                txn.delete(name)
            return _is_live(stored)

        return self.store.transact(delete)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        def delete(batch: list[bytes], txn: BlockingTransaction) -> None:
            for name in batch:
                txn.delete(name)

        names = [self._key(key, version) for key in keys]
        for start in range(0, len(names), DELETE_KEYS_MAX):
            self.store.transact(partial(delete, names[start : start + DELETE_KEYS_MAX]))

    def clear(self) -> None:
        """Delete the entries with this cache's KEY_PREFIX, in all versions."""
        self.store.delete_range(prefix=self._namespace.prefix)


class SessionStore(cache_sessions.SessionStore):
    """Django's cache sessions, except that a request fails if its session cannot be read.

    Django's own engine takes any error for a missing session and deletes the cookie, so an outage would log users out.
    """

    _cache: BaseCache

    def load(self) -> dict[str, Any]:
        session = self._cache.get(self.cache_key)
        if session is None:
            self._session_key = None  # never adopt a key that the browser has made up
        return session or {}

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load)()


def _encode(deadline: float, value: Any) -> bytes:
    return DEADLINE.pack(deadline) + pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(stored: bytes) -> Any:
    return pickle.loads(stored[DEADLINE.size :])


def _deadline_of(stored: bytes) -> float:
    return float(DEADLINE.unpack_from(stored)[0])


def _is_live(stored: bytes | None) -> TypeGuard[bytes]:
    return stored is not None and time.time() < _deadline_of(stored)
