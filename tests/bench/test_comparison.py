"""Comparison logic, tested without running any store: run order, medians, ratios and tables."""

from pathlib import Path
from typing import Any

import pytest

from tools.bench import comparison
from tools.bench.cells import CELLS_BY_NAME, Loading, Settings, workload_of
from tools.bench.compare import interleaved_runs
from tools.bench.systems import BY_NAME
from tools.bench.workload import CoreWorkload

pytestmark = pytest.mark.slow


def run(system: str, cell: str, throughput: float, p50: float = 1000, **more: Any) -> dict[str, Any]:
    """Return a run in its saved form."""
    return {
        "system": system,
        "cell": cell,
        "repetition": 0,
        "records": 10_000,
        "sync_us": 200.0,
        "throughput": throughput,
        "latency_us": {"p50": p50, "p99": p50 * 4},
        "load": {"throughput": throughput / 2},
        "server_cpu_us": 100.0,
        "client_cpu_us": 50.0,
        **more,
    }


def record(*runs: dict[str, Any], form: str = "full") -> comparison.Record:
    """Return a record with these runs."""
    names = dict.fromkeys(each["system"] for each in runs)
    return {
        "form": form,
        "date": "2026-01-02T03:04:05+00:00",
        "machine": {"cores": "2"},
        "failed": [],
        "skipped": {},
        "settings": {"seconds": 20.0, "records": 10_000, "clients": 10},
        "systems": {
            name: {"title": BY_NAME[name].title, "version": "1", "durability": "d", "remarks": "r"} for name in names
        },
        "runs": list(runs),
    }


def rows(table: str) -> dict[str, list[str]]:
    """Index the rows of a Markdown table by their first column."""
    parsed = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    return {line[0]: line[1:] for line in parsed}


# --- figures ----------------------------------------------------------------------------------------------------------

RECORD = record(
    *(run("madkv-rf3", "a", each) for each in (4000, 5000, 3000)),
    *(run("madkv-rf1", "a", each) for each in (7000,)),
    *(run("etcd-thin", "a", each, records=800) for each in (1000, 900, 9000)),
    run("redis", "a", 10_000),
    run("madkv-rf3", "put-1", 700, p50=1200),
    run("etcd-thin", "put-1", 500, p50=2400),
)


def test_the_main_table_has_medians_and_the_latency_of_single_puts() -> None:
    table = rows(comparison.main_table(RECORD))
    assert table[""] == ["MadKV, rf 3", "MadKV, rf 1", "etcd, thin clients", "Redis"]
    assert table["YCSB A, 10 clients"] == ["4,000", "7,000", "1,000", "10,000"]
    assert table["YCSB load (of A), 10 clients"] == ["2,000", "3,500", "500", "5,000"]
    assert table["Put 1 KB, 1 client"] == ["1,200 us", "–", "2,400 us", "–"]


def test_ratios_use_medians_and_compare_redis_with_rf1() -> None:
    table = rows(comparison.ratio_table(RECORD))
    assert table[""][3] == "Redis (MadKV, rf 1)"
    assert table["YCSB A, 10 clients"] == ["–", "0.57x", "4.00x", "0.70x"]
    assert table["Put 1 KB, 1 client"] == ["–", "–", "0.50x", "–"]


# --- the plan ---------------------------------------------------------------------------------------------------------


def test_store_order_rotates_with_each_repetition() -> None:
    systems = [BY_NAME[name] for name in ("madkv-rf3", "etcd-thin", "redis")]
    cells = [CELLS_BY_NAME[name] for name in ("a", "pipe-read")]
    plan = [(repetition, cell.name, system.name) for repetition, cell, system in interleaved_runs(systems, cells, 3)]
    assert plan[:5] == [
        *((0, "a", name) for name in ("madkv-rf3", "etcd-thin", "redis")),
        *((0, "pipe-read", name) for name in ("madkv-rf3", "etcd-thin")),
    ]
    assert [name for repetition, cell, name in plan if cell == "a"][::3] == ["madkv-rf3", "etcd-thin", "redis"]
    assert len(plan) == 15


def test_an_incomplete_load_counts_only_contiguous_records() -> None:
    core = CoreWorkload({"recordcount": "10"})
    loading = Loading(core)
    calls = list(loading.load())
    for number in (0, 1, 2, 4, 5):
        loading.acknowledged(calls[number])
    assert loading.count == 3
    assert Loading(core).count == 0


def test_each_round_of_single_puts_inserts_new_keys() -> None:
    """For an overwrite, etcd would send the old value. The keys also stay out of the range that E scans."""
    settings = Settings(0.01, 1, 20, 1, Path(), seed=1)
    first, second = (
        {call.key for call in workload_of(CELLS_BY_NAME["put-1"], settings, 20, seed).calls(0)} for seed in (0, 1)
    )
    assert first and not first & second
    assert max(first | second) < min(call.key for call in workload_of(CELLS_BY_NAME["e"], settings, 0, 1).load())
