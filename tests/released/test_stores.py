"""This version can check, serve and restore the stores and backups written by the releases."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from tests.files import unpack
from tests.needs import need
from tests.processes import ROOT, StoreProcess, madkv
from tests.released import content, declared, queued, restricted, spread
from tests.released.stores import (
    ARCHIVED,
    BACKUP,
    FLUSHED,
    LOGGED,
    MANIFEST,
    RELEASES,
    STORES,
    archive_of,
    with_prefixes,
)
from tools.harness import released

pytestmark = pytest.mark.gate

EXPIRING = {b"expiring": b"1", b"expiring-counter": b"3"}


def case(commit: str, *name: str):
    """Leave all but the oldest and the newest stores to the deep part. test_migration.py starts one of each level."""
    is_covered = commit not in (released.THIRD, released.NEWEST) or name in [("three",), ("one-tls",)]
    return pytest.param(commit, *name, marks=[pytest.mark.slow] * is_covered)


@pytest.mark.parametrize(("commit", "name"), [case(*each) for each in ARCHIVED])
def test_madkv_check_finds_no_damage(commit: str, name: str, tmp_path: Path) -> None:
    unpack(archive_of(commit, name), tmp_path)
    for number in range(STORES[name][0]):
        done = madkv("check", tmp_path / f"kv{number}", "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        assert [node["node"] for node in json.loads(done.stdout)["nodes"]] == [f"m.{number}", f"s0.{number}"]


@pytest.mark.parametrize(("commit", "name"), [case(*each) for each in ARCHIVED])
def test_every_machine_serves_all_pairs_sessions_locks_and_leases(commit: str, name: str, tmp_path: Path) -> None:
    need("network namespaces")
    command = [sys.executable, "-m", "tests.released.stores", unpack(archive_of(commit, name), tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.parametrize("writer", ["level5", case(released.FOURTH), case(released.FIFTH)])
def test_a_store_of_level_5_keeps_its_data_rights_and_denials(writer: str, tmp_path: Path) -> None:
    need("network namespaces")
    command = [sys.executable, "-m", restricted.__name__, unpack(restricted.ARCHIVES[writer], tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.parametrize("commit", [case(each) for each in RELEASES])
def test_a_backup_is_restored_with_all_its_pairs_and_higher_fencing_tokens(commit: str, tmp_path: Path) -> None:
    receipts = json.loads((unpack(archive_of(commit, BACKUP), tmp_path) / MANIFEST).read_text())["receipts"]
    # Backups of 0.1.0 leave out keys with a TTL. Later ones have them, and --age keeps them whatever the clock says.
    expiring, age = ({}, ()) if commit == released.THIRD else (EXPIRING, ("--age", "0"))
    with StoreProcess(tmp_path / "new") as machine, BlockingClient(machine.address) as store:
        done = madkv("restore", tmp_path / BACKUP, *age, "--managers", machine.address)
        assert done.returncode == 0, done.stderr
        assert dict(store.pairs()) == with_prefixes(content.PAIRS | content.DERIVED | expiring)
        for prefix, receipt in receipts.items():
            with store.lock(f"{prefix}held/lock".encode(), wait=0) as lock:
                assert lock.token > receipt["token"]


@pytest.mark.parametrize("writer", restricted.ARCHIVES)
def test_a_backup_of_level_5_is_restored_with_its_ttls(writer: str, tmp_path: Path) -> None:
    file = unpack(restricted.ARCHIVES[writer], tmp_path) / BACKUP
    expiring = with_prefixes(EXPIRING)
    expiring |= {key: b"1" for prefix in restricted.PROGRAMS.values() for key in restricted.spanning(prefix)}
    with StoreProcess(tmp_path / "new") as machine, BlockingClient(machine.address) as store:
        done = madkv("restore", file, "--age", "0", "--managers", machine.address)  # whatever the clock says
        assert done.returncode == 0, done.stderr
        assert dict(store.pairs()) == with_prefixes(content.PAIRS | content.DERIVED) | expiring
        days = [round(store.seconds_left(key) / content.DAY_SECONDS) for key in expiring]
        assert days == [31, 1, 31, 1, 1, 1, 1, 1]


def test_a_store_keeps_its_declared_programs_and_the_values_of_its_gateway(tmp_path: Path) -> None:
    need("network namespaces")
    subprocess.run([sys.executable, "-m", declared.__name__, unpack(declared.ARCHIVE, tmp_path)], cwd=ROOT, check=True)


def test_the_gateway_serves_the_values_of_a_restored_backup(tmp_path: Path) -> None:
    file = unpack(declared.ARCHIVE, tmp_path) / BACKUP
    with StoreProcess(tmp_path / "new") as machine:
        done = madkv("restore", file, "--age", "0", "--managers", machine.address)  # whatever the clock says
        assert done.returncode == 0, done.stderr
        with declared.gateway(None, machine.address, tmp_path / "gateway.log") as call:
            declared.verify_values(call, FLUSHED, LOGGED)


@pytest.mark.parametrize("commit", [case(each) for each in spread.ARCHIVES])
def test_a_spread_store_keeps_its_placement_and_serves_the_keys_that_moved(commit: str, tmp_path: Path) -> None:
    need("network namespaces")
    command = [sys.executable, "-m", spread.__name__, unpack(spread.ARCHIVES[commit], tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.parametrize("commit", [case(each) for each in spread.ARCHIVES])
def test_a_backup_of_a_spread_store_is_restored_into_one_partition(commit: str, tmp_path: Path) -> None:
    receipts = json.loads((unpack(spread.ARCHIVES[commit], tmp_path) / MANIFEST).read_text())["receipts"]
    with StoreProcess(tmp_path / "new") as machine, BlockingClient(machine.address) as store:
        done = madkv("restore", tmp_path / BACKUP, "--age", "0", "--managers", machine.address)
        assert done.returncode == 0, done.stderr
        assert store.delete_range(prefix=spread.GATEWAY) == 4 * len(declared.VALUES), "two prefixes in two databases"
        assert dict(store.pairs()) == with_prefixes(content.PAIRS | content.DERIVED | EXPIRING, receipts)


def test_a_store_keeps_its_jobs_celery_tasks_and_long_redis_keys(tmp_path: Path) -> None:
    need("network namespaces")
    subprocess.run([sys.executable, "-m", queued.__name__, unpack(queued.ARCHIVE, tmp_path)], cwd=ROOT, check=True)


def test_a_backup_is_restored_with_its_jobs_celery_tasks_and_long_redis_keys(tmp_path: Path) -> None:
    file = unpack(queued.ARCHIVE, tmp_path) / BACKUP
    with StoreProcess(tmp_path / "new") as machine:
        done = madkv("restore", file, "--age", "0", "--managers", machine.address)
        assert done.returncode == 0, done.stderr
        queued.verify(machine.address, tmp_path)
