"""`madkv restore` subtracts a backup's age from its TTLs. tests/e2e/test_backup_ttls.py does so on real stores."""

import time
from datetime import datetime
from pathlib import Path

import pytest

from madkv.model.ranges import KeyRange
from madkv.operate.backups import restore as restoring
from madkv.operate.backups.backup_file import BackupPoint, BackupReader, BackupWriter
from madkv.operate.backups.restore import NOT_STARTED, _Age, _age_by_clock, _unexpired, restore
from tests.operate.sample_backup import verify
from tests.processes import free_address

TAKEN = "2026-01-02T03:04:05.000+00:00"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with BackupWriter(tmp_path / "file", force=False) as writer:
        writer.begin("c0ffee", 1, "2026-01-02T03:00:00.000+00:00", "")
        writer.begin_group(BackupPoint("s0", (KeyRange(),), 1, 1, TAKEN))
        writer.page(
            [(b"a", b"", 10_000), (b"b", b"", 60_000), (b"c", b"", 20_000), (b"d", b"", 60_000), (b"e", b"", 0)]
        )
        writer.end_group()
        writer.finish()
    return tmp_path / "file"


def set_clock(monkeypatch: pytest.MonkeyPatch, seconds_after_backup: float) -> None:
    monkeypatch.setattr(time, "time", lambda: datetime.fromisoformat(TAKEN).timestamp() + seconds_after_backup)


def test_a_backup_keeps_ageing_during_its_restore(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key with no time left is skipped: a TTL of 0 would make it permanent."""
    monkeypatch.setattr(restoring, "monotonic_seconds", lambda: 100.0)
    records = _unexpired(BackupReader(path), _Age(10))
    assert next(records) == (b"b", b"", 50_000)
    monkeypatch.setattr(restoring, "monotonic_seconds", lambda: 130.0)
    assert list(records) == [(b"d", b"", 20_000), (b"e", b"", 0)]


@pytest.mark.parametrize(("later", "age"), [(3600, 3600), (-60, 0)])
def test_the_age_counts_from_the_snapshot_and_is_never_negative(
    path: Path, monkeypatch: pytest.MonkeyPatch, later: int, age: int
) -> None:
    set_clock(monkeypatch, later)
    assert _age_by_clock(verify(path)) == age


@pytest.mark.gate
def test_a_backup_from_the_future_needs_its_age_given(
    path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    set_clock(monkeypatch, -61)
    for given, why in (
        (None, "correct the clock, or give the backup's age with --age"),
        (-1, "--age must be 0 or more"),
        (float("nan"), "--age must be 0 or more"),
        (0, "no manager answers"),
    ):
        assert restore(path, free_address(), age_seconds=given) == NOT_STARTED
        assert why in capsys.readouterr().err
