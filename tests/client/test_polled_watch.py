"""A polled watch reports that nothing has changed only after every partition has said so."""

import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred

from madkv.client.coordination.polled_watch import PolledWatch
from madkv.client.coordination.watched_range import SingleChanges
from madkv.client.twisted.client import TwistedClient
from tests.client.cluster_in_process import THREE, Cluster, network
from tests.waiting import wait_in_reactor


@pytest_twisted.ensureDeferred
async def test_no_news_needs_the_response_of_every_partition() -> None:
    async with Cluster(*THREE) as cluster, TwistedClient(network, managers=cluster.managers_text) as store:
        watch = PolledWatch(store._current_calls, SingleChanges(None, None, None, merges=True))
        watch.stop_waiting()
        assert [change.is_start for change in await watch.news()] == [True]
        assert await watch.news() == []

        (server,) = cluster.groups[1].servers
        await server.down()
        watch.resume_waiting()
        watch.stop_waiting()
        news = Deferred.fromCoroutine(watch.news())
        # A partition that has confirmed gets a long poll again.
        await wait_in_reactor(network, lambda: [group.watches.waiting for group in cluster.groups] == [1, 0, 1])
        assert not news.called
        server.up()
        assert await news == []
