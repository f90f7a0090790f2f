"""An elected controller, which copies each key under jobs/ to done/.

    python -m tests.client.controller asyncio|twisted ADDRESS FILE

After each change, it writes its view of the jobs to FILE, with its fencing token.
"""

import asyncio
import json
import sys
from pathlib import Path

from twisted.internet import task
from twisted.internet.defer import Deferred

from madkv import AsyncClient, ElectionService, LockLost, TwistedClient, WatchService

TTL_SECONDS = 3
TIMEOUT_SECONDS = 1
"""So short that calls also time out within a term."""
WORK_SECONDS = 0.02
view = {}


async def reconcile(store, lock, change, sleep):
    async def act(txn):
        if await txn.get(lock.name) != lock.entry:
            raise LockLost("another controller leads")
        txn.put(b"done/" + change.key, change.value or b"")

    if change.is_start:
        view.clear()
    else:
        await sleep(WORK_SECONDS)
        await store.transact(act)
        view[change.key.decode()] = change.value and change.value.decode()
    existing = {key: value for key, value in view.items() if value}
    (draft := Path(f"{file}.new")).write_text(json.dumps([lock.token, existing]))
    draft.replace(file)


async def with_asyncio():
    async def serve(lock):
        async with store.watch(prefix="jobs/") as watch, asyncio.TaskGroup() as group:
            group.create_task(watch.each(lambda change: reconcile(store, lock, change, asyncio.sleep)))

    store = AsyncClient(address, timeout=TIMEOUT_SECONDS)
    await store.lead("leader", serve, TTL_SECONDS, file)


def with_twisted(reactor):
    def changed(change):
        return reconcile(store, election.lock, change, lambda seconds: task.deferLater(reactor, seconds))

    store = TwistedClient(reactor, address, timeout=TIMEOUT_SECONDS)
    election = ElectionService(store, "leader", TTL_SECONDS, file)
    WatchService(store.watch(prefix="jobs/"), changed).setServiceParent(election)
    election.startService()
    return Deferred()


if __name__ == "__main__":
    kind, address, file = sys.argv[1:]
    asyncio.run(with_asyncio()) if kind == "asyncio" else task.react(with_twisted)
