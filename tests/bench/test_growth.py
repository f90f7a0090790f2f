"""The benchmark of throughput against data size."""

import json
from pathlib import Path
from typing import Any

import pytest

from tools.bench import growth

pytestmark = pytest.mark.slow


def run(cell: str, records: int, throughput: float) -> dict[str, Any]:
    return {"cell": cell, "records": records, "throughput": throughput, "server_cpu_us": throughput / 10}


def test_the_summary_compares_medians() -> None:
    few = [run(cell, 10, throughput) for cell in "ace" for throughput in (900, 1000, 5000)]
    many = [run(cell, 1000, throughput) for cell, throughput in (("a", 900), ("c", 500), ("e", 2000))]
    lines = [
        [cell.strip() for cell in line.split("|")[1:-1]] for line in growth.summary(few + many, 10, 1000).splitlines()
    ]
    assert lines[0][1:4] == ["10 records", "1,000 records", "keeps"]
    assert [line[:5] for line in lines[2:]] == [
        ["YCSB A", "1,000", "900", "0.90x", "100 / 90"],
        ["YCSB C", "1,000", "500", "0.50x", "100 / 50"],
        ["YCSB E", "1,000", "2,000", "2.00x", "100 / 200"],
    ]


@pytest.mark.usefixtures("signals_as_before")
def test_two_clusters_are_measured_alternately(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["records=120", "against=40", "repeats=1", "seconds=0.2", "clients=2"]
    assert growth.main([*words, f"data={tmp_path}", f"out={tmp_path}/out"]) == 0
    runs = json.loads((tmp_path / "out/growth.json").read_text())["runs"]
    assert [(each["cell"], each["records"]) for each in runs] == [
        (cell, count) for cell in "ace" for count in (120, 40)
    ]
    assert all(each["calls"] > 0 for each in runs)
    assert "YCSB E" in capsys.readouterr().out
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
