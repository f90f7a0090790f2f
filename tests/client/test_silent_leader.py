"""A leader that falls silent. Only the other replicas' News can make a client leave it: timeouts are out of reach."""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import ensureDeferred

from madkv.client.core import link, retry
from madkv.client.io import connection
from madkv.wire import pending_calls
from madkv.wire.boxes import Box
from tests.client.cluster_in_process import FACES, THREE, ClientOf, Cluster, network, proxy_before
from tests.client.proxy import Fate, always_pass
from tests.waiting import wait_in_reactor

STALL_SECONDS = 0.03


@pytest.fixture(autouse=True)
def only_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "FIRST_ATTEMPT_SECONDS", 600.0)
    for module in (link, connection, pending_calls):
        monkeypatch.setattr(module, "STALL_SECONDS", STALL_SECONDS)


@asynccontextmanager
async def proxied(face: str) -> AsyncIterator[tuple[Any, Any, Any]]:
    """Yield partition 0, the proxy before its leader, and a client."""
    async with Cluster(*THREE, replicas=3) as cluster:
        with proxy_before(cluster, 0, 0) as proxy:
            cluster.cut(*THREE)
            elect(cluster.groups[0], 1, 0)
            async with ClientOf(face, managers=cluster.managers_text) as store:
                yield cluster.groups[0], proxy, store


def elect(group: Any, term: int, leader: int) -> None:
    group.leader = leader
    for server in group.servers[1:]:
        server.factory.leader_news.publish(term, leader)


async def subscribed(group: Any) -> None:
    await wait_in_reactor(network, lambda: all(server.factory.leader_news._subscribers for server in group.servers[1:]))


async def awaited(call: Any) -> Any:
    return await call


@FACES
@pytest.mark.parametrize("is_connected", [True, False])
@pytest_twisted.ensureDeferred
async def test_a_call_follows_the_new_leader_and_takes_effect_once(face: str, is_connected: bool) -> None:
    async with proxied(face) as (group, proxy, store):
        if is_connected:
            assert await store.add(b"a", 0) == 0
        proxy.decide = lambda direction, box: Fate.PASS if b"_command" in box else Fate.HOLD
        added = ensureDeferred(awaited(store.add(b"a", 1)))
        await subscribed(group)
        elect(group, 2, 2)
        assert await added == 1
        assert await store.add(b"a", 0) == 1


@FACES
@pytest.mark.parametrize(("reported", "attempts"), [(0, 1), (1, 2)], ids=["current", "stale"])
@pytest_twisted.ensureDeferred
async def test_a_slow_leader_keeps_its_call_and_a_stale_report_costs_one_retry(
    face: str, reported: int, attempts: int
) -> None:
    reads = []

    def delay(direction: str, box: Box) -> Fate:
        if box.get(b"_command") in (b"Get", b"Read"):
            reads.append(box)
            if len(reads) < attempts:
                return Fate.HOLD
            if len(reads) == attempts:  # A client that retries more often must fail the test, not hang it.
                threading.Event().wait(10 * STALL_SECONDS)  # The leader is slow.
        return Fate.PASS

    async with proxied(face) as (group, proxy, store):
        await store.put(b"a", b"1")
        proxy.decide = delay
        got = ensureDeferred(awaited(store.get(b"a")))
        # Otherwise the retry could overtake the first attempt, and be held in its place.
        await wait_in_reactor(network, lambda: reads)
        elect(group, 2, reported)
        group.leader = 0
        assert await got == b"1"
        await subscribed(group)
        proxy.decide = always_pass
        assert len(reads) == attempts
