"""This version can check, serve and restore the stores and backups written by release 846bc90 and at level 5."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from tests.needs import need
from tests.processes import ROOT, StoreProcess, madkv
from tests.released import content, restricted
from tests.released.stores import BACKUP, MANIFEST, STORES, archive_of, with_prefixes
from tests.released.test_directories import unpack

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("name", STORES)
def test_madkv_check_finds_no_damage(name: str, tmp_path: Path) -> None:
    unpack(archive_of(name), tmp_path)
    for number in range(STORES[name][0]):
        done = madkv("check", tmp_path / f"kv{number}", "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        assert [node["node"] for node in json.loads(done.stdout)["nodes"]] == [f"m.{number}", f"s0.{number}"]


@pytest.mark.parametrize("name", STORES)
def test_every_machine_serves_all_pairs_sessions_locks_and_leases(name: str, tmp_path: Path) -> None:
    need("network namespaces")
    command = [sys.executable, "-m", "tests.released.stores", unpack(archive_of(name), tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


def test_a_store_of_level_5_keeps_its_data_rights_and_denials(tmp_path: Path) -> None:
    need("network namespaces")
    command = [sys.executable, "-m", restricted.__name__, unpack(restricted.ARCHIVE, tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


def test_a_backup_is_restored_with_all_permanent_pairs_and_higher_fencing_tokens(tmp_path: Path) -> None:
    receipts = json.loads((unpack(archive_of(BACKUP), tmp_path) / MANIFEST).read_text())["receipts"]
    with StoreProcess(tmp_path / "new") as machine, BlockingClient(machine.address) as store:
        done = madkv("restore", tmp_path / BACKUP, "--managers", machine.address)
        assert done.returncode == 0, done.stderr
        assert dict(store.pairs()) == with_prefixes(content.PAIRS | content.DERIVED)
        for prefix, receipt in receipts.items():
            with store.lock(f"{prefix}held/lock".encode(), wait=0) as lock:
                assert lock.token > receipt["token"]


def test_a_backup_of_level_5_is_restored_with_its_ttls(tmp_path: Path) -> None:
    file = unpack(restricted.ARCHIVE, tmp_path) / BACKUP
    expiring = with_prefixes({b"expiring": b"1", b"expiring-counter": b"3"})
    expiring |= {key: b"1" for prefix in restricted.PROGRAMS.values() for key in restricted.spanning(prefix)}
    with StoreProcess(tmp_path / "new") as machine, BlockingClient(machine.address) as store:
        done = madkv("restore", file, "--age", "0", "--managers", machine.address)  # whatever the clock says
        assert done.returncode == 0, done.stderr
        assert dict(store.pairs()) == with_prefixes(content.PAIRS | content.DERIVED) | expiring
        days = [round(store.seconds_left(key) / content.DAY_SECONDS) for key in expiring]
        assert days == [31, 1, 31, 1, 1, 1, 1, 1]
