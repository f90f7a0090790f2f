"""A controller that accounts for disk volumes. Each key `volumes/NAME` has a size in GB.

It keeps their sum in `usage/total`, and a log of its changes under `usage/log/`. Run any number of copies:

    MADKV_ADDRESS=127.0.0.1:3777 python examples/controller.py

test_controller.py tests it, and docs/use/controller.md explains both.
"""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import react

from madkv import Change, DeferredTransaction, TwistedClient

VOLUMES = b"volumes/"
COUNTED = b"usage/counted/"
TOTAL = b"usage/total"
LOG = b"usage/log/"


def follow_volumes(store: TwistedClient) -> Deferred[None]:
    return store.follow("usage/position", handle, prefix=VOLUMES)


async def handle(txn: DeferredTransaction, change: Change) -> None:
    if change.key is None:  # a start marker: all volumes follow
        await forget(txn)
    else:
        await count(txn, change.key.removeprefix(VOLUMES), size_of(change.value))


async def count(txn: DeferredTransaction, name: bytes, size: int) -> None:
    growth = size - size_of(await txn.get(COUNTED + name))
    if growth == 0:
        return
    if size == 0:
        txn.delete(COUNTED + name)
    else:
        txn.put(COUNTED + name, str(size))
    txn.put(TOTAL, str(int(await txn.get(TOTAL) or 0) + growth))
    txn.put_next(LOG, b"%b %+d" % (name, growth))


async def forget(txn: DeferredTransaction) -> None:
    for key in await txn.keys(prefix=COUNTED):
        txn.delete(key)
    txn.put(TOTAL, "0")
    txn.put_next(LOG, "recount")


def size_of(value: bytes | None) -> int:
    """Return the size in a value, or 0 if it is missing or invalid."""
    return int(value) if value and value.isdigit() and len(value) < 10 else 0


async def main(reactor: Any) -> None:
    async with TwistedClient(reactor) as store:
        await follow_volumes(store)


if __name__ == "__main__":
    react(main)
