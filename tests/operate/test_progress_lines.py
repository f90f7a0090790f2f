"""Long commands show how far they are."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from madkv import BlockingClient
from madkv.cli import main
from madkv.errors import ClusterUnreachable
from madkv.model.node_id import parse_node
from madkv.model.status import Status
from madkv.operate import spread, status
from madkv.shell.prompt import Shell
from madkv.status.survey import ClusterStatus
from tests.processes import COMMAND_SECONDS_MAX, Process, free_address, madkv_command, patient_queries


def cluster_with(facts: Status) -> ClusterStatus:
    return ClusterStatus(at=0, statuses={parse_node("s0.1"): facts}, partition_map=None, ailments=[])


@pytest.mark.parametrize(
    ("facts", "line"),
    [
        ({"sums_percent": 0}, "s0.1 is computing its sums after an upgrade (0%)"),
        ({"split_verified_percent": 40}, "s0 is verifying all its data before it splits (40%)"),
        ({"split_purged_percent": 0}, "s0 is deleting the keys that its last split has moved (0%)"),
        ({"split_purged_percent": None}, "s0 is deleting the keys that its last split has moved"),
    ],
)
def test_status_shows_progress_except_in_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], facts: Status, line: str
) -> None:
    monkeypatch.setattr(status, "survey_cluster", lambda managers: cluster_with(facts))
    status.status("")
    assert line in capsys.readouterr().out.splitlines()
    assert status.facts(cluster_with(facts)) == status.facts(cluster_with({"scrubs": 0}))


def test_a_split_shows_its_verification_and_outlasts_a_failed_poll(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    polls = [cluster_with({"split_verified_percent": 40})]
    answers = [{"splitting": "m"}, {}]

    def survey() -> ClusterStatus:
        if not polls:
            raise ClusterUnreachable("no answer")
        return polls.pop()

    monkeypatch.setattr("madkv.system.console.PROGRESS_SECONDS", 0)
    monkeypatch.setattr(spread, "POLL_SECONDS", 0)
    monkeypatch.setattr(spread, "request", lambda admin: answers.pop(0))
    admin: Any = SimpleNamespace(survey=survey)
    spread.await_split(admin, b"m", {"splitting": "m"})
    assert "s0 is verifying all its data before it splits (40%)" in capsys.readouterr().err


@pytest.mark.slow
def test_backups_exports_and_deletions_show_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shown: list[tuple[Any, ...]] = []
    for module in "operate.backups.backup", "operate.export_import", "shell.keys":
        monkeypatch.setattr(f"madkv.{module}.show_progress", lambda *line: shown.append(line), raising=False)
    address = free_address()

    def lines_of(*words: str) -> list[tuple[Any, ...]]:
        shown.clear()
        assert main([*words, "--address", address]) == 0
        return shown.copy()

    with (
        patient_queries(),
        Process(madkv_command("start", address, "--dir", str(tmp_path / "store"))),
        BlockingClient(address, timeout=COMMAND_SECONDS_MAX) as store,
    ):
        store.put_many({f"a{number}": b"" for number in range(1500)} | {"b": b""})
        assert lines_of("backup", str(tmp_path / "file"))[-1][1:] == (1501, 1501)
        assert ("reading: 1,501 pairs", 1501, 1501) in lines_of("export")
        assert ("reading: 1 pair", 0, 0) in lines_of("export", "b")
        assert lines_of("delete", "--prefix", "a") == [("deleted 1,000 pairs",), ("deleted 1,500 pairs",)]
        Shell(store, address, interactive=True).do_delete_range("b")
        assert shown[-1] == ("deleted 1 pair",)
