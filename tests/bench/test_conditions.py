"""The client of `bench::conditions`."""

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import fail, succeed
from twisted.internet.task import deferLater

from tests.needs import need

pytestmark = pytest.mark.slow


@pytest_twisted.ensureDeferred
async def test_failed_calls_do_not_count_towards_the_rate(monkeypatch):
    need("peers")
    from tools.bench.conditions import load

    class FullEtcd(load.PipelinedEtcd):
        async def connect(self):
            pass

        def put(self, key, value):
            return deferLater(reactor, 0, fail, load.RpcError("database space exceeded"))

        def close(self):
            return succeed(None)

    monkeypatch.setattr(load, "PipelinedEtcd", FullEtcd)
    figures = await load.Load(reactor, True, "127.0.0.1:1", load.Calls(100), pairs=1).run(0.05)
    assert figures["failed"] >= figures["calls"] > 0
    assert figures["throughput"] == 0
