"""After `kill -9`, the last acknowledged writes are only in the front log. Every reader of the directory finds them."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.storage.directory.directory import FRONT_FILES
from tests.needs import need
from tests.processes import ROOT, StoreProcess, madkv
from tests.storage import full_disk
from tools.harness.machines import Machines

PAIRS = {b"key%03d" % number: b"%d" % number * 100 for number in range(200)}


def write(store: BlockingClient) -> None:
    for key, value in PAIRS.items():
        store.put(key, value)


def crash(root: Path) -> None:
    with StoreProcess(root) as machine:
        with BlockingClient(machine.address) as store:
            write(store)
        machine.signal(signal.SIGKILL)
        machine.wait()
    check_front_log(root)


def check_front_log(root: Path) -> None:
    done = madkv("check", root)
    assert done.returncode == 0 and "the front log has the entries" in done.stdout, done.stdout


def check_start(root: Path, *words: str) -> None:
    with StoreProcess(root, *words) as machine:
        with BlockingClient(machine.address) as store:
            assert dict(store.pairs()) == PAIRS
        assert machine.stop() == 0
    assert not any(path.name in FRONT_FILES for path in root.rglob("*"))


@pytest.mark.gate
def test_a_salvage_and_a_start_have_every_write(tmp_path: Path) -> None:
    crash(tmp_path)
    lines = map(json.loads, madkv("export", "--salvage", tmp_path).stdout.splitlines())
    assert {line["key"].encode(): line["value"].encode() for line in lines} == PAIRS
    check_start(tmp_path)


@pytest.mark.slow
def test_a_compaction_keeps_every_write(tmp_path: Path) -> None:
    crash(tmp_path)
    assert madkv("compact", tmp_path).returncode == 0
    check_start(tmp_path)


@pytest.mark.slow
def test_going_on_alone_keeps_every_write(tmp_path: Path) -> None:
    with Machines(tmp_path, 3) as machines:
        machines.grow(3)
        with BlockingClient(machines.address) as store:
            write(store)
        leader = machines.leader("s0")
        machines.kill(*machines.machines)
    check_front_log(machines.directory(leader))
    check_start(machines.directory(leader), "--alone")


@pytest.mark.slow
def test_a_start_on_a_full_disk_has_every_write(tmp_path: Path) -> None:
    need("root")
    subprocess.run(["unshare", "--mount", sys.executable, "-m", __name__, tmp_path], cwd=ROOT, check=True)


if __name__ == "__main__":
    full_disk.mount(sys.argv[1], "-o", "size=192m")
    crash(Path(sys.argv[1], "data"))
    full_disk.fill(Path(sys.argv[1], "filler"))
    check_start(Path(sys.argv[1], "data"))
