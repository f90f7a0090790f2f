"""`madkv export --backup` reads a backup file, without a store."""

import json
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from madkv.model.ranges import KeyRange
from madkv.operate.backups.backup_file import BackupPoint, BackupWriter
from tests.processes import free_address, madkv_command
from tools.harness import forking

pytestmark = pytest.mark.slow

HOUR = 3600


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A backup that is an hour old. The keys of its second partition lie between those of the first."""
    taken = (datetime.now(UTC) - timedelta(hours=1)).isoformat()
    first = [(b"t", b"", 0), (b"u/a", b"1", 0), (b"u/z", b"3", 3000 * HOUR), (b"u0", b"", 0)]
    second = [(b"u/expired", b"", 500 * HOUR), (b"u/m", b"2", 0)]
    with BackupWriter(tmp_path / "file", force=False) as writer:
        writer.begin("c0ffee", 1, taken, "")
        for group, ranges, records in (
            ("s0", (KeyRange(b"", b"u/b"), KeyRange(b"u/y")), first),
            ("s1", (KeyRange(b"u/b", b"u/y"),), second),
        ):
            writer.begin_group(BackupPoint(group, ranges, 1, 1, taken))
            writer.page(records)
            writer.end_group()
        writer.finish()
    return tmp_path / "file"


def export(*words: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = madkv_command("export", "u/", "--address", free_address(), *words)
    return forking.run(command, input=stdin, capture_output=True, check=False)


@pytest.mark.gate
def test_a_prefix_is_exported_in_order_with_shortened_ttls(path: Path) -> None:
    lines = list(map(json.loads, export("--backup", path).stdout.splitlines()))
    assert 1.5 * HOUR < lines[-1].pop("seconds") <= 2 * HOUR
    assert lines == [{"key": "u/a", "value": "1"}, {"key": "u/m", "value": "2"}, {"key": "u/z", "value": "3"}]


@pytest.mark.gate
def test_the_backup_may_come_from_stdin_with_its_age_given(path: Path) -> None:
    assert b"u/expired" in export("--backup", "-", "--age", "0", stdin=path.read_bytes()).stdout
    assert b"needs --backup" in export("--age", "0").stderr


@pytest.mark.gate
def test_a_backup_that_is_damaged_after_the_prefix_exports_nothing(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])
    done = export("--backup", path)
    assert (done.returncode, done.stdout) == (2, b"") and b"is damaged" in done.stderr
