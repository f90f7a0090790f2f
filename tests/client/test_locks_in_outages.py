"""Locks, semaphores and leases while one partition of a cluster is down."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from madkv.client.coordination import store_ops
from madkv.client.core import retry
from madkv.errors import LockTimedOut, TimedOut
from tests.client.cluster_in_process import THREE, ClientOf, Cluster, failure_of, network, run_program, turn


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry.CallBackoff, "next_seconds", lambda *_: 0.002)


@contextmanager
def waiting_for_lock(store: Any, name: bytes) -> Iterator[None]:
    waiting = Deferred.fromCoroutine(store.lock(name).acquire())
    try:
        yield
    finally:
        waiting.addErrback(lambda _: None).cancel()


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest_twisted.ensureDeferred
async def test_an_attempt_ignores_the_outage_of_another_partition(kind: str) -> None:
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        await cluster.groups[2].servers[0].down()
        cluster.groups[0].leader = None  # the election outlasts many attempts to reach the other partition
        with waiting_for_lock(store, b"z"):
            elected = deferLater(network, 0.1, setattr, cluster.groups[0], "leader", 0)
            try:
                async with store.lock(b"a", wait=0) if kind == "lock" else store.semaphore(b"a", 1, wait=0) as lock:
                    assert lock.is_held
            finally:
                await elected


@pytest.mark.gate
@pytest_twisted.ensureDeferred
async def test_a_timeout_does_not_blame_another_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_ops, "LOCK_ATTEMPT_SECONDS", 0.0)
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        await cluster.groups[2].servers[0].down()
        monkeypatch.setattr(cluster.groups[0].replica, "read", lambda *_: None)  # it never responds
        with waiting_for_lock(store, b"z"):
            error = await failure_of(Deferred.fromCoroutine(store.lock(b"a", wait=0).acquire()))
        cluster.groups[0].servers[0].break_connections()
        assert str(error) == "cannot get the lock a: no answer in time"


@pytest.mark.parametrize("down", ["the manager", "s1"])
@pytest_twisted.ensureDeferred
async def test_an_attempt_stops_if_a_group_that_it_needs_is_down(down: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The semaphore's name belongs to partition 0, but its keys belong to partition 1."""
    monkeypatch.setattr(store_ops, "LOCK_ATTEMPT_SECONDS", 1000.0)
    async with Cluster([b"", b"a/"], [0, 1]) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        await (cluster.groups[1].servers[0] if down == "s1" else cluster.managers[0]).down()
        error = await failure_of(Deferred.fromCoroutine(store.semaphore(b"a", 1, wait=0).acquire()))
        assert isinstance(error, LockTimedOut) and f"from {down} at" in str(error)


@pytest.mark.gate
@pytest_twisted.ensureDeferred
async def test_the_keys_of_a_lock_outlive_an_outage_of_its_partition() -> None:
    """A renewal in the key's partition also reads the lock, and must not keep waiting for that."""
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        lock = await store.lock(b"z", 1).acquire()
        await lock.put(b"a", b"1")
        await cluster.groups[2].servers[0].down()
        await deferLater(network, 2.0)
        cluster.groups[2].servers[0].up()
        await turn()
        assert await store.get(b"a") == b"1"
        await lock.release()


@pytest_twisted.ensureDeferred
async def test_each_call_in_an_outage_gets_the_whole_timeout() -> None:
    async def use(client: Any) -> None:
        with client.lease() as lease:
            lock, permit = client.lock(b"z"), client.semaphore(b"z", 1)
            for call in lock.acquire, lock.acquire, permit.acquire, lambda: lease.put(b"z", b""):
                started = time.monotonic()
                with pytest.raises(TimedOut):
                    call()
                assert time.monotonic() - started > 0.09

    async with Cluster(*THREE) as cluster, ClientOf("blocking", managers=cluster.managers_text, timeout=0.1) as store:
        await cluster.groups[2].servers[0].down()
        await run_program(store, use)
