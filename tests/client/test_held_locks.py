"""Locks acquired outside a `with` block, and lock loss notifications, against real servers."""

import asyncio
import gc
import threading
import weakref
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]

from madkv.client.blocking import BlockingClient
from madkv.client.coordination.store_ops import StoreOps
from madkv.errors import InUse, InvalidArgument, LockLost
from tests.client.any_client import entered, of, play, run
from tests.client.cluster_in_process import FACES, ClientOf, Cluster, network
from tests.waiting import wait_in_reactor

ONE: Any = [b""], [0]


@FACES
@pytest_twisted.ensureDeferred
async def test_a_lock_can_be_acquired_and_released_without_a_with_block(face: str) -> None:
    async def use(store: Any) -> None:
        lock = store.lock(b"lock")
        await of(lock.release())
        assert await of(lock.acquire()) is lock
        lock.check()
        with pytest.raises(InUse):
            await of(lock.acquire())
        token = lock.token
        for _ in range(2):
            await of(lock.release())
        assert not lock.is_held
        assert await of(store.get(b"lock")) is None
        assert (await of(lock.acquire())).token > token
        await of(lock.release())

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await play(face, store, use)


@FACES
@pytest_twisted.ensureDeferred
async def test_an_unreferenced_lock_is_released(face: str) -> None:
    """Otherwise the client would renew the lock for the lifetime of the process."""

    async def use(store: Any) -> None:
        gc.disable()
        try:
            dropped = weakref.ref(await of(store.lock(b"lock", 1).acquire()))
            await of(store.get(b"lock"))
            assert dropped() is None, "there is no reference cycle"
        finally:
            gc.enable()

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await play(face, store, use)
        leases = cluster.groups[0].fsm.leases
        renewals = len(leases)
        await wait_in_reactor(network, lambda: not len(leases), seconds=20)
        assert renewals == 1
        assert await store.get(b"lock") is None


@FACES
@pytest_twisted.ensureDeferred
async def test_the_loss_of_a_lock_is_reported(face: str) -> None:
    """An operator deletes the lock's key. The holder notices at the next renewal."""
    told = threading.Event()

    async def use(store: Any) -> None:
        lock, lease = store.lock(b"lock", 1, on_lost=told.set), store.lease(1, on_lost=lambda: 1 / 0)
        for each in (lock, lease):
            await of(each.acquire())
        await of(store.delete(b"lock"))
        await of(lock.wait_until_lost())
        assert not lock.is_held
        assert lease.is_held
        await of(lock.wait_until_lost())
        for each in (lock, lease):
            await of(each.release())
        await of(lease.wait_until_lost())

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await play(face, store, use)
        await wait_in_reactor(network, told.is_set, seconds=20)


@FACES
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest_twisted.ensureDeferred
async def test_a_block_raises_at_its_end_if_its_key_was_taken_over_since_the_last_renewal(face: str, kind: str) -> None:
    async def use(store: Any) -> None:
        def new() -> Any:
            return store.lock(b"lock", 3600) if kind == "lock" else store.semaphore(b"lock", 1, 3600)

        with pytest.raises(LockLost, match=f"the {kind} lock was lost"):
            async with entered(new()) as lock:
                await of(store.delete(lock.name))
                successor = await of(new().acquire())
                assert lock.is_held
        assert await of(store.get(successor.name)) == successor.entry
        await of(successor.release())
        with pytest.raises(KeyError):
            async with entered(new()) as lock:
                await of(store.delete(lock.name))
                raise KeyError
        async with entered(new()) as lock:
            await of(lock.release())

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await play(face, store, use)
        assert not len(cluster.groups[0].fsm.leases)


@FACES
@pytest_twisted.ensureDeferred
async def test_only_a_lock_has_a_holder(face: str) -> None:
    async def use(store: Any) -> None:
        async with entered(store.lock(b"lock", 3600)) as lock, entered(store.lease(3600)) as lease:
            await of(store.put(b"plain", lock.entry))
            await of(store.put(b"expiring", lock.entry, seconds=3600))
            for key, value in (b"text", b"192.0.2.7:8000"), (b"short", b"v"), (b"copy", lock.entry):
                await of(lease.put(key, value))
            for key in "plain", "expiring", "text", "short", "copy":
                with pytest.raises(InvalidArgument, match=f"the key {key} is not a lock"):
                    await of(store.lock_holder(key))
            await of(lock.set_value(b"new"))
            assert await of(store.lock_holder(b"lock")) == (lock.token, b"new")

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await play(face, store, use)


def test_a_release_wakes_other_threads(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other threads may be waiting to acquire the lock, or to be notified of its loss."""
    name = b"held-locks"
    with BlockingClient(server.address) as store, BlockingClient(server.address) as other:
        held, waiting = store.lock(name, on_lost=lambda: 1 / 0), other.lock(name)
        held.acquire()
        assert not held.wait_until_lost(0.01)
        assert not held._waiters
        errors: list[Any] = []

        def wait() -> None:
            with pytest.raises(LockLost, match="was released by another thread") as caught:
                waiting.acquire()
            errors.append(caught.value)
            errors.append(held.wait_until_lost())

        is_watching, watch = threading.Event(), StoreOps.watch
        monkeypatch.setattr(StoreOps, "watch", lambda *arguments: is_watching.set() or watch(*arguments))
        thread = threading.Thread(target=wait)
        thread.start()
        assert is_watching.wait(20)
        waiting.release()
        while not errors:
            store.get(name)
        held.release()
        thread.join(20)
        assert errors[1:] == [True]
        with other.lock(name, wait=0):
            pass


@pytest_twisted.ensureDeferred
async def test_an_asyncio_block_is_cancelled_when_its_lock_is_lost() -> None:
    async def use(store: Any) -> None:
        with pytest.raises(LockLost, match="the lock lock was lost"):
            async with store.lock(b"lock", 1, on_lost="cancel"):
                await store.delete(b"lock")
                await asyncio.Event().wait()
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        with pytest.raises(LockLost):  # raised by `put`, so the block need not be cancelled
            async with store.lock(b"lock", 1000, on_lost="cancel") as lock:
                await store.delete(b"lock")
                await lock.set_value(b"")
        await store.get(b"lock")
        assert not task.cancelling()
        async with store.lease(1000, on_lost="cancel"):
            pass
        with pytest.raises(InvalidArgument, match="needs an `async with` block"):
            await store.lock(b"lock", on_lost="cancel").acquire()

    async def use_cancelled(store: Any) -> None:
        async with store.lock(b"lock", 1, on_lost="cancel"):
            await store.delete(b"lock")
            try:
                await asyncio.Event().wait()
            finally:
                task = asyncio.current_task()
                assert task is not None
                task.cancel()  # as another task might at the same moment

    async with Cluster(*ONE) as cluster, ClientOf("asyncio", managers=cluster.managers_text) as store:
        await run(store, use)

        async def both(store: Any) -> None:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(use_cancelled(store))

        await run(store, both)


def test_a_callback_has_to_be_a_function(server: Any) -> None:
    with BlockingClient(server.address) as store, pytest.raises(InvalidArgument, match="on_lost must be a function"):
        store.lock(b"lock", on_lost="cancel")
