"""The failover cells of `bench::compare`."""

import json
from pathlib import Path

import pytest

from tools.bench import compare
from tools.bench.comparison import failover_section
from tools.bench.failover import longest_gap

pytestmark = pytest.mark.slow


def test_the_pause_is_the_longest_gap_even_after_late_acknowledgements() -> None:
    assert longest_gap(10, [11, 12, 17, 18]) == 5
    assert longest_gap(10, [17, 18]) == 7


def test_the_table_pools_the_pauses_of_all_runs() -> None:
    runs = [{"system": "s", "cell": "kill", "pauses": pauses} for pauses in ([0.1, 0.2, 0.3, 0.4], [0.9])]
    _, table = failover_section({"systems": {"s": {"title": "S"}}, "runs": runs})
    assert "| the leader is killed | 0.300 / 0.900 (5) |" in table


def test_each_fault_is_measured(tmp_path: Path) -> None:
    assert not compare.main(["quick=yes", "clients=2", "systems=madkv-rf3", "cells=kill,freeze", f"out={tmp_path}"])
    runs = json.loads((tmp_path / "compare.json").read_text())["runs"]
    assert [(run["cell"], len(run["pauses"])) for run in runs] == [("kill", 2), ("freeze", 2)]
    assert min(runs[1]["pauses"]) > 0.3, "no follower campaigns that soon after a heartbeat"
