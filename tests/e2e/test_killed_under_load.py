"""After `kill -9`, the last acknowledged writes are only in the front log. Every reader of the directory finds them."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from madkv import AsyncClient, BlockingClient
from madkv.storage.directory.directory import FRONT_FILES
from tests.needs import need
from tests.processes import ROOT, StoreProcess, madkv
from tests.storage import full_disk
from tools.harness.machines import Machines

WRITERS, WRITES = 4, 200
Pairs = dict[bytes, bytes]


def write_until_killed(address: str, kill: Callable[[], object]) -> Pairs:
    """Call `kill` while several tasks are writing. Return the acknowledged pairs."""

    async def write(store: AsyncClient, writer: int) -> None:
        for number in count(writer, WRITERS):
            await store.put(key := b"key%d" % number, value := b"%d" % number * 50)
            acknowledged[key] = value
            if len(acknowledged) == WRITES:
                has_enough.set()

    async def run() -> None:
        async with AsyncClient(address) as store, asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(write(store, writer)) for writer in range(WRITERS)]
            await has_enough.wait()
            kill()
            for writer in writers:
                writer.cancel()

    acknowledged: Pairs = {}
    has_enough = asyncio.Event()
    asyncio.run(run())
    return acknowledged


def crash(root: Path) -> Pairs:
    with StoreProcess(root) as machine:
        acknowledged = write_until_killed(machine.address, lambda: machine.signal(signal.SIGKILL))
        machine.wait()
    check_front_log(root)
    return acknowledged


def check_front_log(root: Path) -> None:
    done = madkv("check", root)
    assert done.returncode == 0 and "the front log has the entries" in done.stdout, done.stdout


def check_start(root: Path, acknowledged: Pairs, *words: str) -> None:
    with StoreProcess(root, *words) as machine:
        with BlockingClient(machine.address) as store:
            assert dict(store.pairs()).items() >= acknowledged.items()
        assert machine.stop() == 0
    assert not any(path.name in FRONT_FILES for path in root.rglob("*"))


@pytest.mark.gate
def test_a_salvage_and_a_start_have_every_write(tmp_path: Path) -> None:
    acknowledged = crash(tmp_path)
    lines = map(json.loads, madkv("export", "--salvage", tmp_path).stdout.splitlines())
    assert {line["key"].encode(): line["value"].encode() for line in lines}.items() >= acknowledged.items()
    check_start(tmp_path, acknowledged)


@pytest.mark.slow
def test_a_compaction_keeps_every_write(tmp_path: Path) -> None:
    acknowledged = crash(tmp_path)
    assert madkv("compact", tmp_path).returncode == 0
    check_start(tmp_path, acknowledged)


@pytest.mark.slow
def test_going_on_alone_keeps_every_write(tmp_path: Path) -> None:
    with Machines(tmp_path, 3) as machines:
        machines.grow(3)
        leader = machines.leader("s0")
        follower, third = [each for each in machines.machines if each.replica != leader.replica]
        machines.kill(third)  # The follower now acknowledges every write.
        acknowledged = write_until_killed(machines.address, lambda: machines.kill(*machines.machines))
    check_front_log(machines.directory(follower))
    check_start(machines.directory(follower), acknowledged, "--alone")


@pytest.mark.slow
def test_a_start_on_a_full_disk_has_every_write(tmp_path: Path) -> None:
    need("root")
    subprocess.run(["unshare", "--mount", sys.executable, "-m", __name__, tmp_path], cwd=ROOT, check=True)


if __name__ == "__main__":
    full_disk.mount(sys.argv[1], "-o", "size=192m")
    acknowledged = crash(Path(sys.argv[1], "data"))
    full_disk.fill(Path(sys.argv[1], "filler"))
    check_start(Path(sys.argv[1], "data"), acknowledged)
