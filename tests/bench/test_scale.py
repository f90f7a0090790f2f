"""`bench::scale`."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.needs import missing, need

if not missing("peers"):  # trial cannot skip a module while it imports it.
    from tools.bench.scale import callers
    from tools.bench.scale.callers import WORKLOADS, Round
    from tools.bench.scale.report import CONTROL, ETCD, Result, draw, paired_rates
    from tools.bench.scale.stores import LimitedStore, Shape

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _needs_peers() -> None:
    need("peers")


def test_the_plot_cancels_a_change_in_the_hosts_speed(tmp_path: Path) -> None:
    nine = Shape("MadKV", 9, 9)
    results = [
        Result(shape, workload, [Round(rate, 0, 0.1, 0.1)], ratios)
        for shape, rate, ratios in [(CONTROL, 1000, [1.0]), (ETCD, 900, [0.5]), (nine, 4000, [2.0, 8.0, 9.0])]
        for workload in WORKLOADS
    ]
    assert paired_rates(results, "Get") == {CONTROL: 1000, ETCD: 500, nine: 8000}
    draw(results, 0.1, tmp_path / "scale.png")
    assert (tmp_path / "scale.png").read_bytes().startswith(b"\x89PNG")


def test_only_correct_responses_count(monkeypatch: pytest.MonkeyPatch) -> None:
    need("root")
    with ExitStack() as stack:
        store = LimitedStore(stack, CONTROL, cores=1, callers_per_machine=2)
        for workload in WORKLOADS.values():
            terms = store.terms()
            result = store.run(workload, 0.1)
            has_new_leader = store.terms() > terms
            assert has_new_leader or (result.rate > 0 and result.failed == 0)
        monkeypatch.setattr(callers, "keys_of", lambda _: [b"missing"] * callers.PAIRS)
        result = store.run(WORKLOADS["Get"], 0.1)
        assert (result.rate, result.failed) == (0, 6)
