"""`bench::partitions`."""

from pathlib import Path

import pytest

from tools.bench import partitions as benchmark
from tools.bench.partitions import calculated_rate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("partitions", "rate"),
    [
        (1, 5_000),  # the leader's core
        (3, 15_000),  # a core for each leader
        (12, 30_000),  # 12 cores, and 400 µs in all
        (10, 28_571),  # one machine leads 4 and follows 6
    ],
)
def test_the_calculated_rate_is_limited_by_the_leaders_cores_or_by_all_cores(partitions: int, rate: int) -> None:
    assert round(calculated_rate(partitions, 200, 100)) == rate


def test_an_interval_without_a_call_is_extended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow sync can outlast a short interval. Here, the counters stand still once the keys are stored."""
    totals, stalled = benchmark.totals, []

    def stalling(store):
        found = totals(store)
        if found["put"] >= benchmark.KEYS and len(stalled) < 5:
            stalled.append(found)
            return stalled[0]
        return found

    monkeypatch.setattr(benchmark, "totals", stalling)
    with benchmark.running_store(tmp_path, 1, 1) as store:
        assert benchmark.measure(store, "get", 1, 16, 0.01)["rate"] > 0
