"""The workloads. Each docstring, which the help shows, says what one operation is, and N is the cell's size."""

import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from tools.bench.features.interfaces import connect
from tools.bench.features.stores import running_store
from tools.bench.features.trial import VALUE, Trial, cpu_seconds
from tools.bench.gateway import LIMITER
from tools.harness.celery_workers import Workers

LEASE_SECONDS = 600
"""Longer than a trial, so that no lease is renewed."""
CELERY_TASKS = 100


async def get(trial: Trial, client: Any) -> float:
    """a Get"""
    await client.put(trial.prefix, VALUE)
    assert await client.get(trial.prefix) == VALUE
    return await trial.measure(lambda: client.get(trial.prefix))


async def get_concurrent(trial: Trial, client: Any) -> float:
    """one of N concurrent Gets"""
    await client.put(trial.prefix, VALUE)
    return await trial.measure(lambda: trial.gather([client.get(trial.prefix) for _ in range(trial.size)]), trial.size)


async def put(trial: Trial, client: Any) -> float:
    """a Put"""
    return await trial.measure(lambda: client.put(trial.prefix, VALUE))


async def put_ttl(trial: Trial, client: Any) -> float:
    """a Put with a TTL"""
    return await trial.measure(lambda: client.put(trial.prefix, VALUE, seconds=3600))


async def counter(trial: Trial, client: Any) -> float:
    """an increment"""
    await client.put(trial.prefix, b"1")
    return await trial.measure(lambda: client.add(trial.prefix))


async def compare_and_swap(trial: Trial, client: Any) -> float:
    """a swap that succeeds"""
    await client.put(trial.prefix, VALUE)
    assert await client.compare_and_swap(trial.prefix, VALUE, VALUE)
    return await trial.measure(lambda: client.compare_and_swap(trial.prefix, VALUE, VALUE))


async def get_versioned(trial: Trial, client: Any) -> float:
    """a Get with the key's version"""
    version = await client.put_if(trial.prefix, VALUE, version=0)
    assert await client.get_versioned(trial.prefix) == (VALUE, version)
    return await trial.measure(lambda: client.get_versioned(trial.prefix))


async def put_if(trial: Trial, client: Any) -> float:
    """a Put on the condition of a version, which holds"""
    version = 0

    async def write() -> None:
        nonlocal version
        version = await client.put_if(trial.prefix, VALUE, version=version)
        assert version

    return await trial.measure(write)


async def put_next(trial: Trial, client: Any) -> float:
    """adding an ordered key, without competition"""
    assert await client.put_next(trial.prefix, VALUE) < await client.put_next(trial.prefix, VALUE)
    return await trial.measure(lambda: client.put_next(trial.prefix, VALUE))


async def put_many(trial: Trial, client: Any) -> float:
    """one of N pairs that are written together"""
    pairs = trial.pairs(trial.size)
    return await trial.measure(lambda: client.put_many(pairs), trial.size)


async def get_many(trial: Trial, client: Any) -> float:
    """one of N keys that are read together"""
    pairs = trial.pairs(trial.size)
    await client.put_many(pairs)
    assert len(await client.get_many(list(pairs))) == trial.size
    return await trial.measure(lambda: client.get_many(list(pairs)), trial.size)


async def count(trial: Trial, client: Any) -> float:
    """counting N keys; long values have 30 KB"""
    await client.put_many(trial.pairs(trial.size, 300 * VALUE if trial.store.setup.has_long_values else VALUE))
    assert await client.count(prefix=trial.prefix) == trial.size
    return await trial.measure(lambda: client.count(prefix=trial.prefix))


async def keys(trial: Trial, client: Any) -> float:
    """listing N keys"""

    async def read() -> None:
        assert len([key async for key in client.keys(prefix=trial.prefix)]) == trial.size

    await client.put_many(trial.pairs(trial.size))
    return await trial.measure(read)


async def _hold(lock: Any) -> None:
    async with lock:
        pass


async def _take_turns(trial: Trial, new_lock: Callable[[], Any], waiters: int) -> float:
    await _hold(new_lock())
    return await trial.measure(lambda: trial.gather([_hold(new_lock()) for _ in range(waiters)]), waiters, once=True)


async def lock(trial: Trial, client: Any) -> float:
    """acquiring and releasing a free lock"""
    return await trial.measure(lambda: _hold(client.lock(trial.prefix, LEASE_SECONDS)))


async def lock_waiters(trial: Trial, client: Any) -> float:
    """the turn of one of N waiters that arrive together"""
    return await _take_turns(trial, lambda: client.lock(trial.prefix, LEASE_SECONDS), trial.size)


async def semaphore(trial: Trial, client: Any) -> float:
    """the turn of one of N + 20 waiters, for the last of N permits"""
    async with AsyncExitStack() as stack:
        new_permit = partial(client.semaphore, trial.prefix, trial.size, LEASE_SECONDS)
        for _ in range(trial.size - 1):
            await stack.enter_async_context(new_permit())
        return await _take_turns(trial, new_permit, trial.size + 20)


async def lease(trial: Trial, client: Any) -> float:
    """granting a lease, attaching N keys, and releasing it"""

    async def use() -> None:
        async with client.lease(LEASE_SECONDS) as held:
            for key, value in trial.pairs(trial.size).items():
                await held.put(key, value)

    return await trial.measure(use)


async def _open_watches(trial: Trial, client: Any, keys: list[bytes]) -> Callable[[], Awaitable[None]]:
    """Open a watch for each key. Return a function that waits for the next change that any of them reports."""
    report, wait = trial.runtime.queue()

    async def follow(key: bytes) -> None:
        async for _ in client.watch(key=key):
            report(None)

    for key in keys:
        trial.spawn(follow(key))
    for _ in keys:  # Each watch first reports the present state.
        await wait()
    return wait


async def _measure_changes(trial: Trial, client: Any, keys: list[bytes], watches_per_key: int) -> float:
    wait = await _open_watches(trial, client, keys * watches_per_key)
    # A stride, because a store may serve the watches that were opened first more cheaply than the rest.
    changed = (keys[number % len(keys)] for number in itertools.count(step=617))

    async def change() -> None:
        await client.put(next(changed), VALUE)
        for _ in range(watches_per_key):
            await wait()

    return await trial.measure(change)


async def watch_open(trial: Trial, client: Any) -> float:
    """opening one of N watches"""
    await _open_watches(trial, client, [trial.prefix])
    return await trial.measure(partial(_open_watches, trial, client, [*trial.pairs(trial.size)]), trial.size, once=True)


async def watch_resume(trial: Trial, client: Any) -> float:
    """resuming one of N watches, each of which has missed a Put"""

    async def read_position(key: bytes) -> None:
        async for change in client.watch(key=key):
            if not change.is_start:
                positions[key] = change.position
                return

    async def resume(key: bytes) -> None:
        async for change in client.watch(key=key, after=positions[key]):
            assert change.value == b"missed"
            report(None)

    async def resume_all() -> None:
        for key in pairs:
            trial.spawn(resume(key))
        for _ in pairs:
            await wait()

    report, wait = trial.runtime.queue()
    positions: dict[bytes, object] = {}
    pairs = trial.pairs(trial.size)
    await client.put_many(pairs)
    await trial.gather([read_position(key) for key in pairs])
    await client.put_many(trial.pairs(trial.size, b"missed"))
    return await trial.measure(resume_all, trial.size, once=True)


async def watch_shared(trial: Trial, client: Any) -> float:
    """a Put that reaches N watches"""
    return await _measure_changes(trial, client, [trial.prefix], trial.size)


async def watch_many(trial: Trial, client: Any) -> float:
    """a Put that reaches one of N watches"""
    return await _measure_changes(trial, client, list(trial.pairs(trial.size)), 1)


async def live_copy(trial: Trial, client: Any) -> float:
    """a Put that reaches a live copy of N pairs"""

    async def change() -> None:
        pairs = copy.pairs
        await client.put(trial.prefix, next(values))
        await copy.newer_than(pairs)

    values = itertools.cycle([b"0", b"1"])
    await client.put_many(trial.pairs(trial.size))
    async with client.live_copy(prefix=trial.prefix) as copy:
        return await trial.measure(change)


async def queue(trial: Trial, client: Any) -> float:
    """putting, taking and finishing a job, while N wait"""

    async def work() -> None:
        await jobs.put(VALUE)
        assert await jobs.done(*await jobs.take())

    async with client.queue(trial.prefix) as jobs:
        await trial.gather([jobs.put(VALUE) for _ in range(trial.size)])
        return await trial.measure(work)


async def txn_write(trial: Trial, client: Any) -> float:
    """a transaction that writes N keys"""

    async def write(txn: Any) -> None:
        for key, value in pairs.items():
            txn.put(key, value)

    pairs = trial.pairs(trial.size)
    return await trial.measure(lambda: client.transact(write))


async def _increment(keys: list[bytes], txn: Any) -> None:
    for key in keys:
        txn.put(key, b"%d" % (int(await txn.get(key) or 0) + 1))


async def txn_update(trial: Trial, client: Any) -> float:
    """a transaction that reads and writes N keys in turn"""
    return await trial.measure(partial(client.transact, partial(_increment, list(trial.pairs(trial.size)))))


async def txn_contended(trial: Trial, client: Any) -> float:
    """the commit of one of N clients that update the same two keys"""
    clients = [await connect(trial.interface, trial.store) for _ in range(trial.size)]
    update = partial(_increment, list(trial.pairs(2)))
    return await trial.measure(lambda: trial.gather([each.transact(update) for each in clients]), trial.size)


async def txn_scans(trial: Trial, client: Any) -> float:
    """a transaction that scans N prefixes of ten keys, and writes one key"""

    async def scan(txn: Any) -> None:
        for key in list(pairs)[::10]:
            assert len(await txn.scan(prefix=key[:-1])) == 10
        txn.put(trial.prefix, VALUE)

    pairs = trial.pairs(10 * trial.size)
    await client.put_many(pairs)
    return await trial.measure(lambda: client.transact(scan))


async def script(trial: Trial, client: Any) -> float:
    """a rate limiter's Lua script"""
    return await trial.measure(partial(client.evalsha, await client.script_load(LIMITER), 1, trial.prefix))


async def publish(trial: Trial, client: Any) -> float:
    """a message that reaches N subscribers"""

    async def send() -> None:
        await client.publish(trial.prefix, VALUE)
        for subscriber in subscribers:
            assert next(subscriber.listen())["data"] == VALUE

    subscribers = [await client.pubsub() for _ in range(trial.size)]
    for subscriber in subscribers:
        subscriber.subscribe(trial.prefix)
        next(subscriber.listen())  # The confirmation.
    return await trial.measure(send)


async def celery(trial: Trial, client: Any) -> float:
    """sending and running an empty task, with N workers"""

    async def run_tasks() -> None:
        first = len(workers.runs())
        for number in range(first, first + CELERY_TASKS):
            workers.send(number)
        while len(workers.runs()) < first + CELERY_TASKS:
            await trial.runtime.sleep(0.02)  # The workers report through a file, which must be polled.

    name = trial.prefix.decode().rstrip("/")
    with Workers(f"madkv://{trial.store.address}/{name}", trial.store.root / name, "--pool", "solo") as workers:
        workers.start(trial.size)
        workers.wait_until_ready()
        trial.pids += [process.pid for process in workers.processes]
        return await trial.measure(run_tasks, CELERY_TASKS)


async def status(trial: Trial, client: Any) -> float:
    """the status of all machines"""
    return await trial.measure(client.status)


async def new_client(trial: Trial, client: Any) -> float:
    """a new client that makes a Put, and is closed"""

    async def use() -> None:
        new = await connect(trial.interface, trial.store)
        await new.put(trial.prefix, VALUE)
        await new.close()

    return await trial.measure(use)


async def start(trial: Trial, client: Any) -> float:
    """starting a new store, up to its first Put; only the servers count"""
    with running_store(trial.store.root, trial.store.setup, is_etcd=trial.interface.startswith("etcd")) as store:
        new = await connect(trial.interface, store)
        await new.put(trial.prefix, VALUE)
        return cpu_seconds(store.pids)
