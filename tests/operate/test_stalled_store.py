"""Operator commands begin with a status poll, whose timeout is short. A brief stall must not fail them."""

import os
import re
import signal
from pathlib import Path

import pytest

from madkv import cli
from madkv.client.blocking import BlockingClient
from madkv.errors import ClusterUnreachable
from madkv.model.addresses import parse_address
from madkv.operate import admin_client
from madkv.operate.admin_client import AdminClient
from madkv.status import query as queries
from madkv.status import survey
from madkv.wire import codec
from madkv.wire.boxes import COMMAND
from tests.client.proxy import Fate, LoseOnce, Proxy
from tests.processes import ServerProcess, StoreProcess


@pytest.mark.gate
def test_an_export_survives_a_late_status(capfd: pytest.CaptureFixture[str]) -> None:
    late = LoseOnce(codec.STATUS, "reply", Fate.LOSE)
    with ServerProcess() as server, Proxy(server.host, server.port, late) as proxy:
        with BlockingClient(server.address) as client:
            client.put("k", "v")
        assert cli.main(["export", "--address", proxy.address]) == 0
    assert late.lost and capfd.readouterr().out == '{"key": "k", "value": "v"}\n'


@pytest.mark.parametrize("query", [codec.STATUS, codec.GET_MAP])
def test_a_backup_survives_a_late_response(durable_store: StoreProcess, tmp_path: Path, query: bytes) -> None:
    late = LoseOnce(query, "reply", Fate.LOSE)
    with Proxy(*parse_address(durable_store.address), late) as proxy:
        assert cli.main(["backup", str(tmp_path / "backup"), "--managers", proxy.address]) == 0
    assert late.lost


@pytest.mark.parametrize("words", [["compare"], ["top", "--seconds", "1"]], ids=["compare", "top"])
def test_a_server_that_misses_one_query_is_not_left_out(durable_store, monkeypatch, capfd, words):
    missed = []

    def ask_statuses(addresses, *arguments, **options):
        if missed or not any(address.startswith("s0@") for address in addresses):
            return queries.ask_statuses(addresses, *arguments, **options)
        os.kill(durable_store.pid, signal.SIGSTOP)
        try:
            missed.extend(queries.ask_statuses(addresses, *arguments, **options))
        finally:
            os.kill(durable_store.pid, signal.SIGCONT)
        return missed

    monkeypatch.setattr(survey, "ask_statuses", ask_statuses)
    status, output = cli.main([*words, "--address", durable_store.address]), "".join(capfd.readouterr())
    assert queries.is_slow(missed[0])
    assert status == 0 and "does not answer" not in output, output


@pytest.mark.usefixtures("clock_without_stalls")
def test_a_store_that_stays_silent_is_given_up(durable_store: StoreProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "STALLED_POLLS_MAX", 2)
    monkeypatch.setattr(survey, "SLOW_SECONDS_MAX", 0.5)
    with Proxy(*parse_address(durable_store.address)) as proxy:
        proxy.decide = lambda direction, box: Fate.LOSE if box.get(COMMAND) == codec.HELLO else Fate.PASS
        with pytest.raises(ClusterUnreachable, match=f"^no manager answers at {proxy.address}: .* slow or paused$"):
            AdminClient(proxy.address)
    assert proxy.connections == 4, "each poll asks twice"


def test_status_asks_a_slow_node_again(durable_store: StoreProcess, capfd: pytest.CaptureFixture[str]) -> None:
    with Proxy(*parse_address(durable_store.address), LoseOnce(codec.STATUS, "reply", Fate.LOSE)) as proxy:
        assert cli.main(["status", "--managers", proxy.address]) == 0
    assert re.search("warning: m.0.* answered only when asked again", capfd.readouterr().out)
