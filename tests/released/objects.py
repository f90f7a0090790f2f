"""Record the objects that the three clients return or pass to callbacks: their classes, methods and attributes."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from twisted.internet import task

import madkv
from madkv import AsyncClient, BlockingClient, TwistedClient

UNDOCUMENTED = {"count", "end", "index", "lost", "shown", "failures", "is_executed", "reads"}
UNDOCUMENTED |= {"confirm", "number_for", "writes", "keys_read", "contended", "news", "heard_from_all", "ready"}
"""Members that lack a leading underscore but are internal to the client."""
PROTOCOLS = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__iter__", "__next__", "__aiter__", "__anext__"}


def parameters(call: Callable[..., object]) -> list[str]:
    """Return the parameters of a function or class with their defaults. `*, ` marks keyword-only parameters."""
    bare = [each.replace(annotation=each.empty) for each in inspect.signature(call).parameters.values()]
    return [f"*, {each}" if each.kind is each.KEYWORD_ONLY else str(each) for each in bare]


def members(name: str, thing: object) -> dict[str, list[str]]:
    """Return the public attributes of an object, its methods with their parameters, and the protocols it supports."""
    public = {each: getattr(thing, each) for each in dir(thing) if each[0] != "_" and each not in UNDOCUMENTED}
    found = {each: parameters(value) if callable(value) else [] for each, value in public.items()}
    found |= {each: [] for each in sorted(PROTOCOLS) if hasattr(thing, each)}
    return {f"{name}.{each}": value for each, value in found.items()}


def public_classes(thing: object) -> list[str]:
    """Return the names in `madkv` of the object's class and its base classes."""
    return [name for name in madkv.__all__ if getattr(madkv, name) in type(thing).__mro__]


def record(managers: str) -> dict[str, dict[str, Any]]:
    """Use each client, and describe each object while it is in use."""
    found: dict[str, dict[str, Any]] = {"objects": {}, "types": {}}

    def note(kind: str, **things: object) -> None:
        for label, thing in things.items():
            name = f"{kind} {label}".strip()
            found["objects"] |= members(name, thing)
            found["types"][name] = public_classes(thing)

    with BlockingClient(managers=managers) as store:
        store.put(b"key", b"")
        with store.lock(b"lock") as lock, store.lease() as lease, store.semaphore(b"semaphore", 1) as semaphore:
            note("blocking", lock=lock, lease=lease, semaphore=semaphore)
        with store.live_copy() as copy:
            note("blocking", live_copy=copy)
        store.transact(lambda txn: note("blocking", txn=txn))
        note("blocking", pairs=store.pairs(), watch=store.watch(), together=store.watch().together())
        note("blocking", keys=store.keys())
        note("", change=next(store.watch()), key_info=store.key_info(b"key"))
        with store.queue("jobs", failures_max=1) as queue:
            queue.put(b"value")
            [job] = queue.take()
            note("blocking", queue=queue)
            note("", job=job, counts=queue.counts())
            queue.retry(job)  # sets it aside, for `madkv queue` to list

    async def use(kind: str, client: Any) -> None:
        async def function(txn: object) -> None:
            note(kind, txn=txn)

        async with client.lock(b"lock") as lock, client.lease() as lease, client.semaphore(b"semaphore", 1) as place:
            note(kind, lock=lock, lease=lease, semaphore=place)
        async with client.live_copy() as copy:
            note(kind, live_copy=copy)
        async with client.queue("jobs") as queue:
            note(kind, queue=queue)
        await client.transact(function)
        note(kind, pairs=client.pairs(), watch=client.watch(), together=client.watch().together())
        note(kind, keys=client.keys(), change=await anext(client.watch()))
        await client.close()

    async def use_asyncio() -> None:
        await use("asyncio", AsyncClient(managers=managers))

    asyncio.run(use_asyncio())
    try:
        task.react(lambda reactor: use("Deferred", TwistedClient(reactor, managers=managers)))
    except SystemExit as end:
        assert not end.code
    return found
