"""A client holds thousands of watches without polling. At a server's limit, watches fail, and other waits retry."""

import os
import threading
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred, gatherResults

from madkv.client.blocking import BlockingClient
from madkv.errors import Abandoned, Busy, LockTaken, Rejected
from madkv.limits import CALLS_PER_CONNECTION_MAX
from madkv.server import watches
from tests.client.any_client import Watcher
from tests.client.cluster_in_process import (
    FACES,
    ClientOf,
    Cluster,
    failure_of,
    network,
    result_of,
    run_program,
)
from tests.client.programs import connections_to
from tests.processes import ServerProcess
from tests.waiting import wait_in_reactor


@pytest_twisted.ensureDeferred
async def test_more_watches_wait_than_a_connection_has_calls_in_flight() -> None:
    count = CALLS_PER_CONNECTION_MAX + 10
    async with Cluster([b""], [0]) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        watchers = [Watcher(store, b"key", b"key%d" % number) for number in range(count)]
        await gatherResults([watcher.next() for watcher in watchers])
        waits = gatherResults([watcher.next() for watcher in watchers])
        await wait_in_reactor(network, lambda: cluster.groups[0].watches.waiting == count)
        await store.put(b"key", b"1")
        assert await waits == [(b"key", b"1")] * count


@FACES
@pytest.mark.parametrize("limit", ["WATCHES_MAX", "WATCHES_PER_CONNECTION_MAX"])
@pytest_twisted.ensureDeferred
async def test_a_watch_beyond_the_limit_fails_and_loses_no_change(
    face: str, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, limit, 1)
    async with Cluster([b""], [0]) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        admitted, refused = Watcher(store), Watcher(store, key=b"a")
        assert (await admitted.next()).is_start and (await refused.next()).is_start
        wait = admitted.next()
        await wait_in_reactor(network, lambda: cluster.groups[0].watches.waiting)
        error = await failure_of(refused.next())
        assert isinstance(error, Rejected) and "1 waiting watches, which is the limit: close unused" in str(error)
        await store.put(b"a", b"1")
        assert await wait == await refused.next() == (b"a", b"1")


@pytest_twisted.ensureDeferred
async def test_a_watch_retries_at_the_limit_of_an_older_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a server has room for only 1,024 watches of a client, and responds to further ones with a plain Busy."""
    monkeypatch.setattr(watches, "WATCHES_MAX", 0)
    monkeypatch.setattr(watches, "TooManyWatches", Busy)
    notices: list[str] = []
    async with (
        Cluster([b""], [0]) as cluster,
        ClientOf("deferred", managers=cluster.managers_text, notice=notices.append) as store,
    ):
        watcher = Watcher(store)
        assert (await watcher.next()).is_start
        wait = watcher.next()
        await wait_in_reactor(network, lambda: notices)
        await store.put(b"a", b"1")
        assert await wait == (b"a", b"1")


@FACES
@pytest_twisted.ensureDeferred
async def test_locks_and_live_copies_keep_waiting_at_the_limit(face: str, monkeypatch: pytest.MonkeyPatch) -> None:
    refused: set[bytes] = set()

    def wait(request: Any, *arguments: Any) -> None:
        try:
            admit(request, *arguments)
        except Busy:
            refused.add(request.start[:4])
            raise

    async def acquire(client: Any) -> Any:
        return await result_of(client.lock(b"lock").acquire())

    async def copy(client: Any) -> None:
        live = await result_of(client.live_copy(prefix=b"copy").start())
        assert await result_of(live.newer_than(live.pairs)) == {b"copy": b"1"}

    async def give_up(client: Any) -> None:
        await result_of(client.lock(b"lock", wait=0.2).acquire())

    monkeypatch.setattr(watches, "WATCHES_MAX", 0)
    async with Cluster([b""], [0]) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        admit = cluster.groups[0].watches.wait
        monkeypatch.setattr(cluster.groups[0].watches, "wait", wait)
        lock = await run_program(store, acquire)
        waits = gatherResults([Deferred.fromCoroutine(run_program(store, each)) for each in (acquire, copy)])
        await wait_in_reactor(network, lambda: refused == {b"lock", b"copy"})
        assert type(await failure_of(Deferred.fromCoroutine(run_program(store, give_up)))) is LockTaken
        await store.put(b"copy", b"1")
        await run_program(store, lambda _: result_of_release(lock))
        await waits


async def result_of_release(lock: Any) -> None:
    await result_of(lock.release())


def test_blocking_watches_share_one_thread_and_one_connection(server: ServerProcess) -> None:
    threads, connections = threading.active_count(), connections_to(server)
    with BlockingClient(server.address) as store:
        opened = [store.watch(key=f"many/{number}") for number in range(50)]
        assert all(next(watch).is_start and watch.poll(0) is None for watch in opened)
        assert threading.active_count() <= threads + 1 and connections_to(server) <= connections + 1
        store.put("many/7", "1")
        assert next(opened[7]) == (b"many/7", b"1")


@pytest_twisted.ensureDeferred
async def test_a_dropped_blocking_watch_frees_its_place() -> None:
    async with Cluster([b""], [0]) as cluster, ClientOf("blocking", managers=cluster.managers_text) as store:
        watcher = Watcher(store)
        assert (await watcher.next()).is_start and watcher._watch.poll(0) is None
        await wait_in_reactor(network, lambda: cluster.groups[0].watches.waiting)
        del watcher
        await wait_in_reactor(network, lambda: not cluster.groups[0].watches.waiting)


def test_a_blocking_watch_continues_when_a_block_has_stopped_the_background_thread(server: ServerProcess) -> None:
    with BlockingClient(server.address) as store:
        watch = store.watch(key="many/moved")
        assert next(watch).is_start and watch.poll(0) is None
        background = store._in_background()
        with store:
            pass
        assert not background.is_closed
        background.close(lambda *_: False)  # as if the block had ended just before the watch's first wait
        store.put("many/moved", "1")
        assert next(watch) == (b"many/moved", b"1")


def test_a_blocking_watch_ends_once_the_reader_of_abandon_fd_has_gone(server: ServerProcess) -> None:
    reading, writing = os.pipe()
    with open(writing, "wb"), BlockingClient(server.address, abandon_fd=writing) as store:
        watch = store.watch(key="many/never written")
        assert next(watch).is_start
        os.close(reading)
        for _ in range(2):
            with pytest.raises(Abandoned, match="has closed its end"):
                next(watch)
