"""Record the objects that the three clients return or pass to callbacks: their classes, methods and attributes."""

import asyncio
import inspect
import json
import pkgutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import defer, task

from madkv.client.aio import AsyncClient
from madkv.client.api import Client
from madkv.client.blocking import BlockingClient

UNDOCUMENTED = {"count", "end", "index", "lost", "shown", "failures", "is_executed", "reads"}
UNDOCUMENTED |= {"confirm", "number_for", "writes", "keys_read", "contended", "news", "heard_from_all", "ready"}
"""Members that lack a leading underscore but are internal to the client."""
PROTOCOLS = {"__enter__", "__exit__", "__aenter__", "__aexit__", "__iter__", "__next__", "__aiter__", "__anext__"}
RELEASED_PATHS = {
    path
    for record in Path(__file__).parent.glob("[0-9a-f]*.json")
    for paths in json.loads(record.read_text() or "{}").get("types", {}).values()
    for path in paths
}
"""The class import paths from all records. A record that is being generated is still empty."""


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


def import_paths(thing: object) -> list[str]:
    """Return the import paths of the object's classes, and every released path that resolves to one of them."""
    paths = {f"{each.__module__}.{each.__name__}" for each in type(thing).__mro__}
    for path in RELEASED_PATHS:
        try:
            released = pkgutil.resolve_name(":".join(path.rsplit(".", 1)))
        except (ImportError, AttributeError):
            continue  # the test reports the missing path
        if isinstance(thing, released):
            paths.add(path)
    return sorted(path for path in paths if path.startswith("madkv.") and not path.endswith((".Adapted", "Adapter")))


def record(managers: str) -> dict[str, dict[str, Any]]:
    """Use each client, and describe each object while it is in use."""
    found: dict[str, dict[str, Any]] = {"objects": {}, "types": {}}

    def note(kind: str, **things: object) -> None:
        for label, thing in things.items():
            name = f"{kind} {label}".strip()
            found["objects"] |= members(name, thing)
            found["types"][name] = import_paths(thing)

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
        task.react(lambda reactor: defer.Deferred.fromCoroutine(use("Deferred", Client(reactor, managers=managers))))
    except SystemExit as end:
        assert not end.code
    return found
