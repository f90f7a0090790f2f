"""A gateway that outlives its store asks for a restart, but only when the new store's restore has finished."""

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.task import Clock

from madkv import BlockingClient, TwistedClient
from madkv.gateway.execute import Executor
from madkv.gateway.rebuilt import RebuiltStoreCheck
from madkv.model.ranges import RESTORING_PREFIX
from tests.gateway.programs import patient
from tests.gateway.running import fetch, gateway_words, serving
from tests.processes import Process, StoreProcess, madkv, madkv_command
from tests.waiting import wait_until
from tools.harness.gateway import RespClient

pytestmark = pytest.mark.slow

MARKER = RESTORING_PREFIX + b".1"


def start(address, directory, *options):
    process = Process(madkv_command("start", address, "--dir", directory, *options))
    process.wait_for("serving on")
    return process


@pytest.mark.gate
@pytest_twisted.ensureDeferred
async def test_a_restart_is_due_only_when_a_new_store_has_pairs_and_no_restore(tmp_path):
    with StoreProcess(tmp_path / "old") as old:
        address, store = old.address, TwistedClient(reactor, old.address)
        await store.put("web/k", "1")
        executor = Executor(Clock(), store, 60)  # On this clock, no call times out.
        rebuilt = RebuiltStoreCheck(executor, b"web/", lambda: TwistedClient(reactor, address))

        async def is_due():
            await rebuilt.check()
            return rebuilt.reason is not None

        assert not await is_due()
    with start(address, tmp_path / "old"):
        assert not await is_due(), "the same store has only restarted"
    with start(address, tmp_path / "new") as new, BlockingClient(address) as client:
        assert not await is_due(), "the restore has not begun"
        client.put(MARKER, "")
        assert not await is_due(), "the marker is no pair of the backup"
        client.put("web/k", "1")
        assert not await is_due(), "the restore is running"
        client.delete(MARKER)
        assert await is_due()
        assert new.wait_for(r"cluster (\w+)")[1] in rebuilt.reason
        await store.close()


def test_healthz_fails_after_a_restore_into_other_partitions(tmp_path):
    with StoreProcess(tmp_path / "old") as old:
        address = old.address
        with serving([*patient(), *gateway_words(address, "--http", 0)]) as (gateway, port), RespClient(port) as call:
            http = gateway.wait_for(r"metrics at http://127.0.0.1:(\d+)/metrics")[1]
            assert call("incr", "n") == 1
            assert madkv("backup", tmp_path / "saved", "--address", address).returncode == 0
            old.stop()
            with start(address, tmp_path / "new", "--splits", "m"):
                assert (fetch(http, "/readyz")[0], fetch(http, "/healthz")[0]) == (503, 200)
                assert madkv("restore", tmp_path / "saved", "--address", address).returncode == 0
                wait_until(lambda: fetch(http, "/healthz")[0] == 503, lambda: gateway.output)
                assert "restart the gateway" in fetch(http, "/healthz")[1]
                assert gateway.stop() == 0 and "Traceback" not in gateway.output
