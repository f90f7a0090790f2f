"""Metrics, status output and client notices of a real `madkv start` store as it grows and then loses its majority."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import TimedOut
from madkv.storage.directory.machine_record import read_record
from tests.monitor.daemons import RULES, get_json, samples, value
from tests.processes import Process, StoreProcess, free_address, madkv, madkv_command, status, wait_until_it_survives
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.gate
def test_metrics_status_and_notices_report_standby_and_dead_machines(tmp_path: Path) -> None:
    http = free_address()
    url = f"http://{http}/"
    with ExitStack() as stack:
        first = stack.enter_context(StoreProcess(tmp_path / "0"))
        found = json.loads(madkv("status", "--dir", tmp_path / "0", "--json").stdout)
        assert ([each["address"] for each in found["machines"]], found["survives"]) == ([first.address], 0)

        second = stack.enter_context(StoreProcess(tmp_path / "1", "--join", first.address, "--http", http))
        assert second.wait_for(r"status page at (\S+)")[1] == url
        wait_until(lambda: samples(url).get("madkv_disks", {}).get((("state", "standby"),)) == 2)
        metrics = samples(url)
        assert value(metrics, "madkv_zone_risk_groups") == 0
        assert len(metrics["madkv_info"]) == 1, "queries join with it by instance"
        places = [dict(labels) for labels in metrics["madkv_labelled_raft_has_leader"]]
        assert {(each["madkv_group"], each["madkv_replica"]) for each in places} == {("m", "1"), ("s0", "1")}
        assert (value(metrics, "madkv_raft_is_voter"), value(metrics, "madkv_raft_is_standby")) == (0, 1)
        assert value(metrics, "madkv_colocated_raft_is_standby", group="m") == 1
        absent = {"transactions_oldest_seconds"}
        used = re.findall(r"colocated_(?:\)\?)?(\w+)", RULES.read_text())
        assert {name for name in used if f"madkv_colocated_{name}" not in metrics} == absent, "only servers have it"
        wait_until(lambda: get_json(url, "/readyz")[0] == 200)

        third = stack.enter_context(StoreProcess(tmp_path / "2", "--join", first.address))
        wait_until_it_survives(first.address)
        wait_until(lambda: (record := read_record(tmp_path / "2")) is not None and bool(record.peers))
        third.end()
        line = f"{third.address} is down; the store survives no further loss"
        wait_until(lambda: line in get_json(url, "/cluster.json")[1]["ailments"])
        # Machine 2 is down, so one of its peers responds
        wait_until(lambda: f"unwell: {line}" in madkv("status", "--dir", tmp_path / "2").stdout)

        first.end()
        second.end()
        stack.enter_context(Process(madkv_command("start", "--dir", tmp_path / "0")))
        missing = f"{second.address}, {third.address} are"
        wait_until(lambda: f"unwell: {missing} down; the store has no majority: start " in status(first.address))
        assert "level" not in status(first.address)
        notices: list[str] = []

        def is_noticed() -> bool:
            managers = ",".join(each.address for each in (first, second, third))
            with BlockingClient(managers, notice=notices.append, timeout=1) as client, pytest.raises(TimedOut):
                client.get(b"k")
            return any(f"no majority, because {missing} unreachable: start them" in each for each in notices)

        wait_until(is_noticed)
        assert not any("bootstrap" in each for each in notices)
