"""The row `life` of `bench::conditions` takes all its steps, and its checks notice wrong pairs."""

import subprocess
import sys
from pathlib import Path

import pytest

from madkv.operate.backups.backup_file import Record
from tests.needs import need
from tools.common.checkout import ROOT

pytestmark = pytest.mark.slow


def test_a_small_store_goes_through_every_step(tmp_path: Path) -> None:
    need("peers", "root", "network namespaces")
    options = "--systems=madkv", "--rows=life", "--life=10", "--life-rate=20", "--seconds=1", f"--data={tmp_path}"
    command = sys.executable, "-m", "tools.bench.conditions", *options
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "pairs agree" in done.stdout
    assert not list(tmp_path.iterdir())


def test_the_checks_allow_expiry_and_no_other_difference() -> None:
    need("peers")
    from tools.bench.conditions.life_data import History, compare_restored, key_of, value_of
    from tools.bench.pipelined import IncorrectResponse

    def record(number: int, version: int, ttl_ms: int = 0) -> Record:
        return key_of(number), value_of(key_of(number), version), ttl_ms

    def check_backup(records: list[Record]) -> None:
        history.check_backup(records, {key_of(2)})

    def check_restored(records: list[Record]) -> None:
        compare_restored([original, expiring, overwritten], [each[:2] for each in records])

    history = History(3)
    history.sent = {1: key_of(1), 2: key_of(2)}
    original, expiring, overwritten = record(0, 0), record(1, 1, 1000), record(2, 2)
    for check in check_backup, check_restored:
        check([original, expiring, overwritten])
        check([original, overwritten])
        for wrong in (
            [original],
            [overwritten],
            [original, record(2, 0)],
            [record(0, 2), overwritten],
            [original, overwritten, record(3, 0)],
        ):
            with pytest.raises(IncorrectResponse):
                check(wrong)
