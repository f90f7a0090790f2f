"""A watch that is cancelled or closed frees its place on the server at once, in every client."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import CancelledError, Deferred, gatherResults

from madkv.client.blocking import BlockingClient
from madkv.errors import Abandoned
from madkv.wire import codec
from tests.client.any_client import Watcher
from tests.client.cluster_in_process import (
    FACES,
    IN_FLIGHT,
    THREE,
    ClientOf,
    Cluster,
    failure_of,
    network,
    result_of,
    run_program,
)
from tests.waiting import wait_in_reactor

SECONDS_MAX = 9
"""Less than a client waits for a silent server, after which it would close the connection and so free the places."""


@asynccontextmanager
async def patient_cluster() -> AsyncIterator[Cluster]:
    """Three partitions whose watches never time out."""
    clock: Any = SimpleNamespace(
        seconds=network.seconds, callLater=lambda seconds, do: network.callLater(seconds and 3600, do)
    )
    async with Cluster(*THREE) as cluster:
        for group in cluster.groups:
            group.watches._clock = clock
        yield cluster


async def until_waiting(cluster: Cluster, *counts: int) -> None:
    await wait_in_reactor(
        network, lambda: tuple(group.watches.waiting for group in cluster.groups) == counts, seconds=SECONDS_MAX
    )


async def cancel(wait: Deferred[Any]) -> None:
    wait.cancel()
    with suppress(CancelledError):
        await wait


async def close(store: Any, closable: Any) -> None:
    async def program(client: Any) -> None:
        await result_of(closable.close())

    await run_program(store, program)


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_a_cancelled_wait_frees_its_places_and_loses_no_change(face: str) -> None:
    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        watcher, other = Watcher(store), Watcher(store, prefix=b"a")
        assert (await watcher.next()).is_start and (await other.next()).is_start
        wait, other_wait = watcher.next(), other.next()
        await until_waiting(cluster, 2, 1, 1)
        await cancel(wait)
        await until_waiting(cluster, 1, 0, 0)
        await store.put(b"a", b"1")
        assert await watcher.next() == await other_wait == (b"a", b"1")


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_equal_watches_share_a_long_poll_until_the_last_one_leaves(face: str) -> None:
    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        watchers = [Watcher(store, key=b"a") for _ in range(3)]
        await gatherResults([watcher.next() for watcher in watchers])
        leaving, *staying = [watcher.next() for watcher in watchers]
        await until_waiting(cluster, 1, 0, 0)
        await cancel(leaving)
        await store.put(b"a", b"1")
        assert [*await gatherResults(staying), await watchers[0].next()] == [(b"a", b"1")] * 3
        waits = [watcher.next() for watcher in watchers]
        await until_waiting(cluster, 1, 0, 0)
        for wait in waits:
            await cancel(wait)
        await until_waiting(cluster, 0, 0, 0)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_closed_watch_frees_its_places(face: str) -> None:
    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        watcher = Watcher(store)
        assert (await watcher.next()).is_start
        wait = watcher.next()
        await until_waiting(cluster, 1, 1, 1)
        await store.put(b"a", b"1")
        assert await wait == (b"a", b"1")
        await close(store, watcher._watch)  # between two changes
        await until_waiting(cluster, 0, 0, 0)
        wait = watcher.next()
        await until_waiting(cluster, 1, 1, 1)
        await close(store, watcher._watch)  # while a reader waits
        assert isinstance(await failure_of(wait), Abandoned)
        await until_waiting(cluster, 0, 0, 0)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_closed_live_copy_frees_its_places(face: str) -> None:
    async def start(client: Any) -> Any:
        copy = client.live_copy()
        return copy.__enter__() if isinstance(client, BlockingClient) else await copy.start()

    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        copy = await run_program(store, start)
        await until_waiting(cluster, 1, 1, 1)
        await close(store, copy)
        await until_waiting(cluster, 0, 0, 0)


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_a_cancelled_wait_for_a_lock_frees_its_place(face: str) -> None:
    async def acquire(client: Any) -> Any:
        lock = client.lock(b"a")
        await lock.acquire()
        return lock

    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        lock = await run_program(store, acquire)
        wait = Deferred.fromCoroutine(run_program(store, acquire))
        await until_waiting(cluster, 1, 0, 0)
        await cancel(wait)
        await until_waiting(cluster, 0, 0, 0)
        assert lock.token


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_a_server_without_cancel_watch_keeps_serving_the_connection(face: str) -> None:
    async with patient_cluster() as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        watcher, connections = Watcher(store, prefix=b"a"), cluster.groups[0].servers[0].factory.connections
        assert (await watcher.next()).is_start
        (connection,) = connections
        del connection._responders._entries[codec.CANCEL_WATCH]
        wait = watcher.next()
        await until_waiting(cluster, 1, 0, 0)
        await cancel(wait)
        await store.put(b"a", b"1")
        assert await watcher.next() == (b"a", b"1") and connection in connections
