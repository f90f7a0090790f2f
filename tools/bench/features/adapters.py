"""Gives the blocking interfaces the form of the asyncio client, so that each workload is written once."""

import subprocess
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, Self

import redis
from django.conf import settings
from django.core.cache import caches


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value


class Awaitables:
    """Wraps a blocking client, or an object that it returned."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._inner, name)

        async def call(*arguments: object, **options: object) -> Any:
            return member(*arguments, **options)

        if name in ("keys", "lease", "live_copy", "lock", "queue", "semaphore", "watch"):
            return lambda *arguments, **options: Awaitables(member(*arguments, **options))
        return call if callable(member) else member

    async def transact(self, function: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Run a transaction. With asyncio too, its `put` is not awaited."""

        def attempt(txn: Any) -> None:
            reads = Awaitables(txn)
            finish(function(SimpleNamespace(get=reads.get, scan=reads.scan, put=txn.put)))

        self._inner.transact(attempt)

    async def __aenter__(self) -> Self:
        self._inner.__enter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        self._inner.__exit__(*error)

    async def __aiter__(self) -> AsyncIterator[Any]:
        for item in self._inner:
            yield item


def redis_client(host: str, port: int) -> Awaitables:
    """Return a client of the gateway. It uses redis-py."""
    client: Any = redis.Redis(host, port, max_connections=1000)  # Each subscriber takes one.
    methods = SimpleNamespace(
        script_load=client.script_load,
        evalsha=client.evalsha,
        publish=client.publish,
        pubsub=client.pubsub,
        get=client.get,
        put=lambda key, value, seconds=None: client.set(key, value, ex=seconds),
        add=client.incr,
        put_many=client.mset,
        get_many=client.mget,
        keys=lambda prefix: client.scan_iter(prefix + b"*", count=1000),
        lock=lambda name, seconds: client.lock(name, seconds),
    )
    return Awaitables(methods)


def django_client(address: str) -> Awaitables:
    """Return a client that uses Django's cache, whose keys are text, and whose counters are integers."""
    settings.configure(CACHES={"default": {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": address}})
    cache = caches["default"]
    methods = SimpleNamespace(
        get=lambda key: cache.get(key.decode()),
        put=lambda key, value, seconds=None: cache.set(key.decode(), int(value) if value.isdigit() else value, seconds),
        add=lambda key: cache.incr(key.decode()),
        put_many=lambda pairs: cache.set_many({key.decode(): value for key, value in pairs.items()}, None),
        get_many=lambda keys: cache.get_many([key.decode() for key in keys]),
    )
    return Awaitables(methods)


class Commands:
    """A client that runs a command for each call. `lines` has the words that precede each method's arguments."""

    def __init__(self, lines: dict[str, list[str]], native: Any) -> None:
        self._lines = lines
        self.put_many = native.put_many  # This only prepares a row, and etcdctl has no command for it.

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: bytes) -> bytes:
            done = subprocess.run([*self._lines[name], *arguments], stdin=subprocess.DEVNULL, capture_output=True)
            assert done.returncode == 0, done.stderr.decode().strip()
            return done.stdout.strip()

        return call

    async def keys(self, prefix: bytes) -> AsyncIterator[bytes]:
        """Yield the keys with a prefix."""
        for key in (await self.list(prefix)).split():
            yield key

    @asynccontextmanager
    async def lock(self, name: bytes, seconds: int) -> AsyncIterator[None]:
        """Run `true` under a lock, which is free again when the block begins."""
        await self.run_lock(name, b"--", b"true")
        yield
