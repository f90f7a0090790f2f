"""Atomic batches of changes in a watch, with small pages and a concurrent writer."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred

from madkv.client.coordination.watches import Change
from tests.client.any_client import KEYS, Watcher
from tests.client.cluster_in_process import FACES, MANY, THREE, ClientOf, Cluster, network
from tests.waiting import wait_in_reactor

OWNED = [[key for key in KEYS if key[:1] in owned] for owned in (b"ag", b"ds", b"m")]
"""The keys of each partition. Two of the partitions own two ranges each."""


@asynccontextmanager
async def counting(face: str) -> AsyncIterator[tuple[Cluster, Any]]:
    """Yield a cluster in which each transaction sets all keys of a partition to the next number."""
    async with (
        Cluster(*MANY) as cluster,
        ClientOf("deferred", managers=cluster.managers_text) as writer,
        ClientOf(face, managers=cluster.managers_text) as store,
    ):
        for group in cluster.groups:
            group.servers[0].factory.scan_page_pairs = 2
        is_over = False

        async def count() -> None:
            number = 0
            while not is_over:
                number += 1
                for keys in OWNED:
                    await writer.transact(put_all(keys, b"%d" % number))

        await writer.transact(put_all(KEYS, b"0"))
        counted = Deferred.fromCoroutine(count())
        try:
            yield cluster, store
        finally:
            is_over = True
            await counted


def put_all(keys: list[bytes], value: bytes) -> Callable[[Any], Any]:
    async def function(txn: Any) -> None:
        for key in keys:
            txn.put(key, value)

    return function


async def force_restart(group: Any) -> None:
    """Let a watch that nobody is reading fall behind, and discard the history that it has missed.

    The watch may still have one request in flight, which can catch up just before the history is discarded. So this is
    done twice: a request that arrives later than the first time is already too old.
    """
    for _ in range(2):
        await wait_in_reactor(network, lambda: not group.watches.waiting)
        later = group.fsm.last_applied + 5
        await wait_in_reactor(network, lambda later=later: group.fsm.last_applied >= later)
        group.fsm.history.clear(group.fsm.last_applied, group.fsm.leases.token)


@pytest.mark.gate
@FACES
@pytest_twisted.ensureDeferred
async def test_a_copy_built_from_whole_batches_is_always_consistent_within_each_partition(face: str) -> None:
    """This holds even when the watch restarts."""
    async with counting(face) as (cluster, store):
        for _ in range(5):
            watcher, copy, starts, lists = Watcher(store).together(), {}, 0, 0
            while starts < 2:
                changes = await watcher.next()
                lists += 1
                if changes[0].is_start:
                    starts += 1
                    copy = dict(changes[1:])
                    assert [*copy] == KEYS
                else:
                    assert sorted(key for key, _ in changes) in OWNED
                    copy.update(changes)
                if lists == 6:
                    await force_restart(cluster.groups[0])
                assert [len({copy[key] for key in keys}) for keys in OWNED] == [1, 1, 1]


@pytest.mark.gate
@FACES
@pytest_twisted.ensureDeferred
async def test_a_copy_built_from_single_changes_is_consistent_after_the_last_initial_pair(face: str) -> None:
    async with counting(face) as (_, store):
        for _ in range(10):
            copy = dict(await Watcher(store, b"a", b"k").until(b"g3"))
            assert len({copy[key] for key in OWNED[0]}) == 1


@FACES
@pytest_twisted.ensureDeferred
async def test_changes_after_the_start_are_reported(face: str) -> None:
    """Otherwise a program that reads the store and then waits for a change could wait forever."""
    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await store.put(b"a", b"1")
        watcher = Watcher(store, prefix=b"a")
        assert (await watcher.next()).is_start
        await store.delete(b"a")
        await store.put(b"a2", b"2")
        for change in (b"a", b"1"), (b"a", None), (b"a2", b"2"):
            assert await watcher.next() == change


@FACES
@pytest_twisted.ensureDeferred
async def test_a_watch_of_an_empty_range_still_reports_its_start(face: str) -> None:
    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        watcher = Watcher(store).together()
        assert await watcher.next() == [Change(None, None)]
        await store.put(b"a", b"1")
        assert await watcher.next() == [(b"a", b"1")]
