"""A store on a real Btrfs disk. The test runs this module as a program, in a mount namespace of its own."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from madkv import BlockingClient, OutOfSpace
from tests.needs import find_program, need
from tests.processes import ROOT, StoreProcess, madkv
from tests.waiting import wait_until

WARNING = "is copy-on-write (btrfs), so a full disk would also stop reads and deletes: stop the node"
BATCH = 500


def is_accepted(store: BlockingClient, keys: range) -> bool:
    try:
        store.put_many({f"{key:08}": os.urandom(1000) for key in keys})
    except OutOfSpace:
        return False
    return True


def fill_and_halve(machine: StoreProcess) -> None:
    """Fill the disk, delete half of the keys, and see writes resume."""
    with ExitStack() as stack:
        stack.callback(lambda: print(machine.output))
        store = stack.enter_context(BlockingClient(machine.address, timeout=60))
        end = 0
        while is_accepted(store, range(end, end + BATCH)):
            end += BATCH
        assert store.get(f"{0:08}") is not None
        assert store.delete_range(start=f"{end // 2:08}", end="a") >= end // 2
        wait_until(lambda: is_accepted(store, range(end, end + BATCH)))


def main(disk: Path) -> None:
    subprocess.run(["btrfs", "subvolume", "create", disk / "home"], check=True)  # It has its own device number.
    subprocess.run(["chattr", "+c", disk / "home"], check=True)  # Compression needs copy-on-write.
    data, backup = disk / "home" / "data", disk.parent / "backup"
    with StoreProcess(data) as machine:
        fill_and_halve(machine)
        assert madkv("backup", backup, "--address", machine.address).returncode == 0
        assert machine.stop() == 0 and WARNING not in machine.output

    # A copy into a plain directory is copy-on-write, like the files of version 0.9.0.
    subprocess.run(["mv", data, disk.parent / "data"], check=True)
    subprocess.run(["mv", disk.parent / "data", data], check=True)
    with StoreProcess(data) as machine:
        assert machine.stop() == 0 and WARNING in machine.output
    subprocess.run(["btrfs", "filesystem", "resize", "max", disk], check=True)  # The compacted copy needs room.
    assert madkv("compact", data).returncode == 0
    files = subprocess.run(["lsattr", *data.glob("*/*.mdb")], capture_output=True, text=True, check=True).stdout
    assert ["C" in line.split()[0] for line in files.splitlines()] == [True] * 4, files
    with StoreProcess(data) as machine:
        fill_and_halve(machine)
        assert machine.stop() == 0 and WARNING not in machine.output

    subprocess.run(["rm", "-r", data], check=True)
    os.sync()  # Btrfs frees the blocks at its next commit.
    with StoreProcess(data) as machine:
        assert madkv("restore", backup, "--address", machine.address).returncode == 0
        fill_and_halve(machine)
    print("done")


@pytest.mark.slow
def test_a_full_disk_serves_reads_and_deletes_also_after_a_compaction_and_a_restore(tmp_path: Path) -> None:
    need("root", "btrfs")
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["truncate", "--size=320M", image], check=True)
    subprocess.run([find_program("mkfs.btrfs"), "--quiet", "--byte-count=200M", image], check=True)
    script = 'mount -o loop "$0" "$1" && exec "$2" -m tests.e2e.test_btrfs "$1"'
    command = ["unshare", "--mount", "sh", "-c", script, image, disk, sys.executable]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert done.stdout.endswith("done\n"), done.stdout + done.stderr


if __name__ == "__main__":
    main(Path(sys.argv[1]))
