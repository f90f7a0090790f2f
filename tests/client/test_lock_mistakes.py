"""What a program is told if it drops a lock, shares a lock object, or waits for its own lock."""

import gc
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.threads import deferToThread

from madkv import BlockingClient, InUse, LockTaken, TwistedClient
from madkv.client.coordination import locks
from tests.client.any_client import entered
from tests.client.cluster_in_process import FACES, THREE, ClientOf, Cluster, network, result_of, run_program, turn

OWN = "this client itself holds it, and it is not reentrant"
DROPPED = "is released, because the program has dropped it: use `with`, or keep a reference to it"


def client_of(face: str, cluster: Cluster, notices: list[str]) -> ClientOf:
    """Return a client whose notices go to the list."""
    if face == "deferred":
        return ClientOf(face, managers=cluster.managers_text, notice=notices.append)
    client = ClientOf(face, managers=cluster.managers_text)
    client._client._client._notice = notices.append
    client._client._client._begin()
    return client


@pytest.mark.gate
@FACES
@pytest_twisted.ensureDeferred
async def test_a_dropped_lock_is_released_with_one_warning(face: str) -> None:
    async def program(store: Any) -> None:
        async with entered(store.lock("released", 1)):
            pass
        lock = await result_of(store.lock("job", 1).acquire())
        await result_of(lock.put("z", "in another partition"))

    notices: list[str] = []
    async with Cluster(*THREE) as cluster, client_of(face, cluster, notices) as store:
        await run_program(store, program)
        gc.collect()
        while await store.count():
            await turn()
    assert notices == [f"the lock job {DROPPED}"]


@pytest.mark.parametrize("face", ["blocking", "deferred"])
@pytest_twisted.ensureDeferred
async def test_a_lock_that_is_dropped_with_its_client_is_released_with_a_warning(face: str) -> None:
    notices: list[str] = []
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        given: Any = {"managers": cluster.managers_text, "notice": notices.append}
        if face == "blocking":
            await deferToThread(lambda: BlockingClient(**given).lock("job", 3600).acquire().token)
        else:
            await TwistedClient(network, **given).lock("job", 3600).acquire()
        await turn()
        gc.collect()
        while await store.count() or any(len(group.servers[0].factory.connections) > 1 for group in cluster.groups):
            await turn()
    assert notices == [f"the lock job {DROPPED}"]


@FACES
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest_twisted.ensureDeferred
async def test_a_client_that_waits_for_itself_is_told_so_once(
    face: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "OWN_LOCK_SECONDS", 0)

    def new(store: Any, wait: float | None = None) -> Any:
        return store.lock("job", wait=wait) if kind == "lock" else store.semaphore("job", 2, wait=wait)

    async def wait_for_itself(store: Any) -> None:
        async with entered(new(store)) as held, entered(new(store) if kind == "semaphore" else store.lease()):
            with pytest.raises(InUse, match="create one for each use"):
                await result_of(held.acquire())
            for wait in 0, 0.3, 0.3:
                with pytest.raises(LockTaken, match=f"job is taken; {OWN}"):
                    await result_of(new(store, wait).acquire())

    async def wait_for_another(store: Any) -> None:
        async with entered(new(store) if kind == "semaphore" else store.lease()):
            with pytest.raises(LockTaken, match="is taken by another client"):
                await result_of(new(store, 0.3).acquire())

    notices: list[str] = []
    async with Cluster(*THREE) as cluster, client_of(face, cluster, notices) as store:
        await run_program(store, wait_for_itself)
        async with ClientOf("deferred", managers=cluster.managers_text) as other, new(other):
            await run_program(store, wait_for_another)
    assert notices == [f"waiting for the {kind} job; {OWN}"]
