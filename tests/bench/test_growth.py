"""The benchmark of throughput against data size."""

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
