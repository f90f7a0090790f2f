"""The `all` recipes: finding the runs that each report needs, and executing the missing ones."""

import os
from pathlib import Path

import attrs
import pytest

from tests.bench.benches import STANDIN
from tools.bench import everything
from tools.bench.projects import PROJECTS, Configuration, Project, read_result

pytestmark = pytest.mark.slow


@pytest.fixture
def small() -> Project:
    """Project 1, reduced to two benchmarks."""
    configurations = (Configuration("p1", "bench", ("1", "a")), Configuration("p1", "bench", ("2", "e")))
    return attrs.evolve(PROJECTS["p1"], configurations=configurations)


def test_only_missing_configurations_are_run(small: Project, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert everything.run_all(small, tmp_path, STANDIN, quick=True, again=False, seconds=0.2) == 0
    out, err = capfd.readouterr()
    assert err == "", "tool output must be suppressed without a terminal"
    assert "2 of 2 runs to do (quick)" in out
    assert "[2 of 2] ./justw p1::bench 2 e" in out
    assert set(small.results(tmp_path)) == {"bench-1-a", "bench-2-e"}
    for result in small.results(tmp_path).values():
        assert f" {os.cpu_count()} cores" in result.facts["driver's machine"]
        assert (result.facts["form"], result.facts["nodes' machines"]) == ("quick", "all on the driver's machine")
        assert "earlier run" not in result.text

    broken = small.configuration("bench-2-e").log(tmp_path)
    broken.write_text("\n".join(broken.read_text().splitlines()[:-3]))
    assert [each.name for each in everything.missing_configurations(small, tmp_path, True, False)] == ["bench-2-e"]
    assert [each.name for each in everything.missing_configurations(small, tmp_path, False, False)] == [
        "bench-1-a",
        "bench-2-e",
    ]
    assert len(everything.missing_configurations(small, tmp_path, True, True)) == 2
    assert everything.run_all(small, tmp_path, STANDIN, quick=True, again=False, seconds=0.2) == 0
    assert "1 of 2 runs to do (quick), 1 results available" in capfd.readouterr().out
    assert everything.missing_configurations(small, tmp_path, True, False) == []


def test_failed_configurations_are_listed(
    small: Project, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STANDIN", "null:50")
    assert everything.run_all(small, tmp_path, STANDIN, quick=True, again=False, seconds=0.2) == 1
    captured = capsys.readouterr()
    assert "FAILED" in captured.out
    assert "gave a wrong answer" in captured.err
    assert captured.err.splitlines()[-1] == "failed: bench-1-a"
    assert read_result(small.configuration("bench-1-a"), tmp_path) is None


def test_p1_configurations_match_the_specification() -> None:
    names = [each.name for each in PROJECTS["p1"].configurations]
    wanted = {f"test{number}" for number in range(1, 6)} | {"fuzz-1-no", "fuzz-3-no", "fuzz-3-yes"}
    wanted |= {f"bench-1-{workload}" for workload in "abcdef"}
    wanted |= {f"bench-{clients}-{workload}" for clients in (1, 10, 25, 40, 55, 70, 85) for workload in "ace"}
    assert set(names) == wanted
    assert len(names) == len(wanted)


def test_p2_and_p3_configurations_match_the_specification() -> None:
    for module, tests, fuzzes in (
        ("p2", {"test1"}, {"fuzz-3-no", "fuzz-3-yes", "fuzz-5-yes"}),
        ("p3", {f"test{number}" for number in range(1, 5)}, {"fuzz-5-no", "fuzz-5-yes"}),
    ):
        names = [each.name for each in PROJECTS[module].configurations]
        wanted = tests | fuzzes | {f"bench-10-{workload}-{size}" for workload in "abcdef" for size in (1, 3, 5)}
        wanted |= {f"bench-{clients}-a-{size}" for clients in (1, 10, 20, 30) for size in (1, 5)}
        assert set(names) == wanted
        assert len(names) == len(wanted)


@pytest.mark.parametrize(("again", "advice"), [("no", "run the same command"), ("yes", "run it without again=yes")])
def test_an_interrupt_names_the_command_that_resumes(again, advice, tmp_path, monkeypatch, capsys):
    def interrupted(*arguments):
        raise KeyboardInterrupt

    monkeypatch.setattr(everything, "run_all", interrupted)
    monkeypatch.setattr(everything, "interrupt_on_terminate", lambda: None)
    monkeypatch.setenv(everything.COMMAND_VARIABLE, "")
    assert everything.main(["p1", f"again={again}", f"logs={tmp_path}"]) == 130
    assert advice in capsys.readouterr().err
