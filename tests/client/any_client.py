"""Lets one test drive the blocking, the asyncio and the Twisted client alike."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.client.cluster_in_process import InLoop, Threaded
from tests.client.coroutines import finished

KEYS = [b"%c%d" % (first, number) for first in b"adgms" for number in range(4)]


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__enter__"):
        with manager:
            yield manager
    else:
        async with manager:
            yield manager


async def first(count: int, items: Any) -> list[Any]:
    return [next(items) if hasattr(items, "__next__") else await anext(items) for _ in range(count)]


async def run(store: Any, program: Callable[[Any], Any]) -> Any:
    """Run a program with this client: in the event loop, or in a thread if the client blocks."""
    if isinstance(store, Threaded):
        return await deferToThread(program, store._client)
    return await (store._run(program(store._client)) if isinstance(store, InLoop) else program(store))


async def of(result: Any) -> Any:
    """Return the result of a call, awaiting it unless the client is blocking."""
    return await result if hasattr(result, "__await__") else result


async def play(face: str, store: Any, program: Callable[[Any], Any]) -> None:
    """Run a program that wraps each call in `of`, with any client."""
    await run(store, program if face != "blocking" else lambda store: finished(program(store)))


class Watcher:
    """A common interface to any client's watch."""

    def __init__(self, store: Any, *arguments: Any, **named: Any) -> None:
        self._store = store
        client = store._client if isinstance(store, (Threaded, InLoop)) else store
        self._watch = client.watch(*arguments, **named)

    def together(self) -> "Watcher":
        self._watch = self._watch.together()
        return self

    def next(self) -> Deferred[Any]:
        if isinstance(self._store, Threaded):
            return deferToThread(next, self._watch)
        if isinstance(self._store, InLoop):
            return self._store._run(self._watch.__anext__())
        return Deferred.fromCoroutine(self._watch.__anext__())

    def until(self, key: bytes) -> Deferred[list[Any]]:
        """Read changes up to the next one for this key. Reading them individually could be slower than the writer."""

        def read() -> list[Any]:
            found = [next(self._watch)]
            while found[-1].key != key:
                found.append(next(self._watch))
            return found

        async def read_in_loop() -> list[Any]:
            found = [await self._watch.__anext__()]
            while found[-1].key != key:
                found.append(await self._watch.__anext__())
            return found

        if isinstance(self._store, Threaded):
            return deferToThread(read)
        if isinstance(self._store, InLoop):
            return self._store._run(read_in_loop())
        return Deferred.fromCoroutine(read_in_loop())
