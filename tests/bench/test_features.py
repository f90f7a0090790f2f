"""`bench::features`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.needs import missing, need, need_linux, unmet
from tests.processes import ServerProcess
from tools.bench.peers.launch import missing_program
from tools.common.checkout import ROOT

if not missing("peers"):  # trial cannot skip a module while it imports it.
    from tools.bench.features.__main__ import main
    from tools.bench.features.report import Cell, summary_of, table_of
    from tools.bench.features.stores import Setup, Store
    from tools.bench.features.trial import Trial, TrialFailed

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _needs_peers() -> None:
    need("peers")


def test_the_summary_counts_only_cells_with_a_ratio() -> None:
    cells = [
        Cell("a", "asyncio", 1, [1.0], [16.0]),
        Cell("b", "asyncio", 1, [2.0], [1.0]),
        Cell("c", "twisted", 1000, [5.0], [1.0]),
        Cell("d", "asyncio", 1, [25.6], [1.0]),
        Cell("alone", "gateway", 1, [100.0]),
        Cell("failed", "asyncio", 1, [100.0], [1.0, 1.0], "no answer"),
    ]
    assert summary_of(cells).splitlines() == [
        "* Compared with etcd: 4 of 6 cells.",
        "* Geometric mean of the ratios: 2.00.",
        "* Over twice etcd's CPU time: 2. Over five times: 1.",
        "* Worst: d (asyncio, 1) 25.60; c (twisted, 1,000) 5.00; b (asyncio, 1) 2.00; a (asyncio, 1) 0.06.",
    ]
    assert table_of(cells).splitlines()[-2:] == [
        "| alone | gateway | 1 | 100,000,000.0 |  |  |",
        "| failed | asyncio | 1 | failed |  |  |",
    ]


def test_a_ratio_pairs_the_trials_of_each_repeat() -> None:
    assert Cell("get", "asyncio", 1, [2.0, 20.0, 30.0], [1.0, 10.0, 1.0]).ratio() == 2


def test_small_cells_give_plausible_ratios() -> None:
    need_linux("the CPU clocks of other processes")
    if why := missing_program("etcd", "etcd-server") or missing_program("etcdctl", "etcd-client"):
        unmet(why)
    options = "rows=put,watch-many interfaces=blocking sizes=small repeats=1 seconds=0.05".split()
    done = subprocess.run(
        [sys.executable, "-m", "tools.bench.features", *options], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    rows = [line.strip("| ").replace(",", "").split(" | ") for line in done.stdout.splitlines()[2:4]]
    assert [row[:3] for row in rows] == [["put", "blocking", "1"], ["watch-many", "blocking", "100"]]
    for *_, ours, theirs, ratio in rows:
        assert float(ratio) == pytest.approx(float(ours) / float(theirs), abs=0.01)
        assert 0.01 < float(ratio) < 100  # Wide enough for any load on the host, but not for a wrong unit.


@pytest.mark.parametrize("interface", ["asyncio", "blocking"])
def test_an_error_in_any_task_fails_the_trial(interface: str, tmp_path: Path) -> None:
    async def fail() -> None:
        raise ValueError("wrong value")

    async def workload(trial: "Trial", client: object) -> float:
        await trial.gather([fail()])
        return 1

    with ServerProcess() as server, pytest.raises(TrialFailed, match="ValueError: wrong value"):
        Trial(Store(tmp_path, Setup(), server.address, []), interface, 1, 0.01).run(workload)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("rows=get,fetch", "rows: 'fetch' is not one of get, "),
        ("interfaces=etcd", "interfaces: 'etcd' is not one of asyncio, "),
        ("rows=get sizes=large", "these rows have no cell"),
        ("seconds=0", "seconds must be more than 0"),
    ],
)
def test_a_wrong_option_is_refused(options: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(options.split())
    assert message in capsys.readouterr().err
