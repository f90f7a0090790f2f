"""A cache backend and a session engine for Django.

    CACHES = {"default": {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": "kv0:3777,kv1:3777,kv2:3777"}}
    SESSION_ENGINE = "madkv.contrib.django"

A stored value is its wall-clock deadline, followed by the pickled object.
"""

import math
import pickle
import struct
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from copy import copy
from functools import partial
from operator import methodcaller
from typing import Any, TypeGuard

from madkv import BlockingClient, BlockingTransaction, Denied, InvalidArgument, MadKVError, Rejected, TimedOut
from madkv.contrib.common import Namespace, needs_extra, ttl_until
from madkv.contrib.connection import Backend, as_flag, by_partition, log
from madkv.limits import VALUE_BYTES_MAX
from madkv.model.arguments import check_value

with needs_extra("django", "Django"):
    from asgiref.sync import sync_to_async
    from django.contrib.sessions.backends import cache as cache_sessions
    from django.contrib.sessions.backends import cached_db
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, InvalidCacheBackendError

DEADLINE = struct.Struct("!d")
DELETE_KEYS_MAX = 1000
"""The number of keys that `delete_many` deletes in one transaction. So many fit, whatever their length."""
OPTIONS = "timeout", "tls", "fail_fast", "ignore_outages"


class MadKVCache(Backend, BaseCache):
    """Django's cache API on a store. `add`, `touch`, `incr`, `decr` and the changes of version are atomic.

    `LOCATION` is the store's address, or a list of addresses. `OPTIONS` may contain the client's `timeout` and `tls`,
    `fail_fast=False` to make every call wait during an outage, and `ignore_outages=True` to treat an outage as a miss.
    Calls raise the client's errors, such as TimedOut, or InvalidArgument for a pickle of more than about 1 MiB.

    `LOCATION` may also be separated by semicolons. `TIMEOUT`, `KEY_PREFIX`, `VERSION` and `KEY_FUNCTION` apply, a key
    may have any length, and a timeout keeps its fraction of a second. `clear` deletes only the keys of this
    `KEY_PREFIX`. The asynchronous methods are atomic too. `incr`, `decr` and the changes of version keep the entry's
    timeout.

    If `set` or `set_many` cannot store a value, because of its length or a full disk, it deletes the key's old entry
    before it raises the error, so that the outdated value is not served.

    With `ignore_outages`, during an outage `get` returns its default, `add`, `touch` and `delete` return `False`,
    `set_many` returns the keys that failed, and `incr` raises `ValueError`. Other errors still propagate, such as
    `Denied`. So does `Rejected`, which every call raises if the store was created anew, until the program is restarted.

    A TTL does not count the time without a leader, so each entry also has a wall-clock deadline, and the TTL only frees
    the space. A machine whose clock is a second ahead ends entries a second early.

    The circuit breaker opens for each partition separately. If you assign your own client or a mock to `store`, on the
    object and not on its class, the cache uses that one, without the breaker.
    """

    def __init__(self, location: str | Iterable[str] | None, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        if unknown := sorted(options.keys() - OPTIONS):
            raise InvalidCacheBackendError(
                f"MadKVCache has no option {unknown[0]}; its OPTIONS are {', '.join(OPTIONS)}"
            )
        self._ignores_outages = as_flag("ignore_outages", options.pop("ignore_outages", None), default=False)
        addresses = location if isinstance(location, str) else ",".join(location or ())
        self._connect_backend(addresses, **options)
        self._namespace = Namespace("django", self.key_prefix)

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the seconds for which an entry with this timeout is kept, or None for no limit."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(0.0, float(seconds))

    def _key(self, key: Any, version: int | None) -> bytes:
        return self._namespace.key(self.make_and_validate_key(key, version))

    def _deadline(self, timeout: Any) -> float:
        if (seconds := self.get_backend_timeout(timeout)) is None:
            return math.inf
        # A timeout of 0 means expired. The current time would not do, because a reader's clock may be behind ours.
        return time.time() + seconds if seconds > 0 else -math.inf

    # --- Calls to the store -------------------------------------------------------------------------------------------

    def _call[T](self, names: Collection[bytes], call: Callable[[BlockingClient], T]) -> T | None:
        """Return the result of a call on these keys, or None if it met an outage that this cache ignores."""
        try:
            with self._guarded_store(*names) as store:
                return call(store)
        except TimedOut as error:
            self._on_outage(error)
            return None

    def _on_outage(self, error: TimedOut) -> None:
        if not self._ignores_outages:
            raise error
        log.warning("the cache ignores an outage: %s", error)

    def _batches(self, names: Collection[bytes]) -> Iterable[list[bytes]]:
        """Split the keys of a bulk call, so that ignoring one partition's outage does not affect the others' keys."""
        if self._ignores_outages:
            return by_partition(self.store, names).values()
        return [list(names)] if names else []

    def _read(self, key: Any, version: int | None) -> bytes | None:
        """Return an entry as it is stored, or None if it is missing or has expired."""
        name = self._key(key, version)
        stored = self._call([name], lambda store: store.get(name))
        return stored if _is_live(stored) else None

    def _transact[T](self, names: Collection[bytes], function: Callable[[BlockingTransaction], T]) -> T | None:
        return self._call(names, lambda store: store.transact(function))

    def _write(self, pairs: dict[bytes, bytes], deadline: float) -> list[bytes]:
        """Store entries, and return the keys that met an ignored outage.

        If a value is refused, delete the key before raising the error. A caller that only logs the error would
        otherwise go on reading the old value.
        """

        def put(batch: list[bytes], store: BlockingClient) -> bool:
            store.put_many({name: pairs[name] for name in batch}, seconds=ttl_until(deadline))
            return True

        too_long = {name for name, stored in pairs.items() if len(stored) > VALUE_BYTES_MAX}
        self._delete(too_long)
        failed = []
        try:
            for batch in self._batches([name for name in pairs if name not in too_long]):
                if not self._call(batch, partial(put, batch)):
                    failed += batch
        except Denied:
            raise
        except InvalidArgument, Rejected:  # the store has no space, or too many keys with a TTL
            with suppress(MadKVError):
                self._delete(pairs)
            raise
        for name in too_long:
            check_value(pairs[name])
        return failed

    def _delete(self, names: Collection[bytes]) -> None:
        def delete(chunk: list[bytes], txn: BlockingTransaction) -> bool:
            for name in chunk:
                txn.delete(name)
            return True

        for batch in self._batches(names):
            for start in range(0, len(batch), DELETE_KEYS_MAX):
                chunk = batch[start : start + DELETE_KEYS_MAX]
                if not self._transact(chunk, partial(delete, chunk)):
                    break

    # --- Django's cache API -------------------------------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        stored = self._read(key, version)
        return default if stored is None else _decode(stored)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found: dict[bytes, bytes | None] = {}
        for batch in self._batches(names):
            found |= self._call(batch, methodcaller("get_many", batch)) or {}
        return {key: _decode(stored) for name, key in names.items() if _is_live(stored := found.get(name))}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._read(key, version) is not None

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        deadline = self._deadline(timeout)
        name, stored = self._key(key, version), _encode(deadline, value)
        if len(stored) > VALUE_BYTES_MAX and str(key).startswith(cached_db.KEY_PREFIX):
            # That engine also calls `set` whenever it loads a session from the database, and does not catch errors
            # there. Raising would fail every later request of this user.
            log.warning("a session of %d bytes is too long to be cached", len(stored))
            self._delete([name])
        else:
            self._write({name: stored}, deadline)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        deadline = self._deadline(timeout)
        names = {self._key(key, version): key for key in data}
        failed = self._write({name: _encode(deadline, data[key]) for name, key in names.items()}, deadline)
        return [names[name] for name in failed]

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)

        def add(txn: BlockingTransaction) -> bool:
            if _is_live(txn.get(name)):
                return False
            deadline = self._deadline(timeout)
            txn.put(name, _encode(deadline, value), seconds=ttl_until(deadline))
            return True

        return bool(self._transact([name], add))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)

        def touch(txn: BlockingTransaction) -> bool:
            if not _is_live(stored := txn.get(name)):
                return False
            deadline = self._deadline(timeout)
            txn.put(name, DEADLINE.pack(deadline) + stored[DEADLINE.size :], seconds=ttl_until(deadline))
            return True

        return bool(self._transact([name], touch))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        name = self._key(key, version)

        def incr(txn: BlockingTransaction) -> int | None:
            if not _is_live(stored := txn.get(name)):
                return None
            deadline, value = _deadline_of(stored), _decode(stored) + delta
            txn.put(name, _encode(deadline, value), seconds=ttl_until(deadline))
            return value

        if (value := self._transact([name], incr)) is None:
            raise ValueError(f"Key '{key}' not found")
        return value

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        new_version = (self.version if version is None else version) + delta
        name, new_name = self._key(key, version), self._key(key, new_version)

        def move(txn: BlockingTransaction) -> bool:
            if not _is_live(stored := txn.get(name)):
                return False
            txn.delete(name)
            txn.put(new_name, stored, seconds=ttl_until(_deadline_of(stored)))
            return True

        if not self._transact([name, new_name], move):
            raise ValueError(f"Key '{key}' not found")
        return new_version

    def delete(self, key: Any, version: int | None = None) -> bool:
        name = self._key(key, version)

        def delete(txn: BlockingTransaction) -> bool:
            if (stored := txn.get(name)) is not None:
                txn.delete(name)
            return _is_live(stored)

        return bool(self._transact([name], delete))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._delete([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete the entries with this cache's KEY_PREFIX, in all versions."""
        try:
            self._delete_prefix_in_batches(self._namespace.prefix)
        except TimedOut as error:
            self._on_outage(error)

    # Django 5.2 builds the following from `aget`, `aset` and `adelete`. That costs a call for each key, loses
    # concurrent updates, resets the timeout, and unpickles values that the caller does not need.

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)


class SessionStore(cache_sessions.SessionStore):
    """Django's cache sessions, except that a request fails if the store cannot be read, even with `ignore_outages`.

    Django's own engine takes any error for a missing session and deletes the cookie, so an outage would log users out.

    In this engine and Django's, a session that can no longer be unpickled starts afresh, and one that outgrows the
    limit on values is deleted. The `cached_db` engine logs a session that is too long, and reads it from the database.
    """

    _cache: BaseCache

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        if isinstance(self._cache, MadKVCache) and self._cache._ignores_outages:
            self._cache = copy(self._cache)
            self._cache._ignores_outages = False

    def load(self) -> dict[str, Any]:
        try:
            session = self._cache.get(self.cache_key)
        except Exception as error:
            if isinstance(error, MadKVError) or not isinstance(self._cache, MadKVCache):
                raise
            # Unpickling can raise anything, for example after a deployment has removed a class.
            log.warning("a session cannot be unpickled, so it starts afresh: %r", error)
            session = None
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
    return stored is not None and len(stored) >= DEADLINE.size and time.time() < _deadline_of(stored)
