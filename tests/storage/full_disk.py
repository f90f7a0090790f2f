"""Let a writer fill a small real file system, and check that nothing is lost.

    python -m tests.storage.full_disk DIRECTORY

This mounts a tmpfs on DIRECTORY, so it needs mount privileges, for example from `unshare -U -r -m`.
"""

import errno
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

from madkv.errors import MadKVError
from madkv.machine.data_directory import DataDirectory
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import READERS_FILE
from madkv.storage.directory.machine_record import MachineRecord, TLSMode
from madkv.storage.offline.compaction import compact
from madkv.storage.records import DiskFull
from madkv.storage.room import RESERVE_BYTES_MIN
from tests.processes import ROOT
from tools.fixtures import stores
from tools.storage.crash import Expected, check_directory, check_writable, writer_command
from tools.storage.writer import open_store

SIZE, LARGER_SIZE = "500k", "64m"
TOO_SMALL = ("20k", "28k", "36k")
"""Too small even to create a store. LMDB reports different errors for these sizes."""
SEED = 5


def mount(path: str, *options: str) -> None:
    """Mount or remount a tmpfs."""
    subprocess.run(["mount", "-t", "tmpfs", *options, "tmpfs", path], check=True)


def fill(path: Path) -> None:
    """Use up all remaining space."""
    with open(path, "wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(512))
        except OSError as error:
            assert error.errno == errno.ENOSPC, error


def opened(path: Path, how: str) -> None:
    """Try to open a store, and print the outcome on one line."""
    try:
        open_store(path).close()
        print(f"{how}: opens")
    except MadKVError as error:
        print(f"{how}: {error}")


def retry_a_commit(path: Path) -> None:
    """Check that a commit that did not fit succeeds once there is room, without reopening the store."""
    path.mkdir()
    mount(str(path), "-o", "size=1m")
    with closing(stores.opened(str(path / "store"), sync=True)) as store:
        fill(path / "fill")
        batch = Batch(entries=(stores.entry(1, payload=bytes(100_000)),))
        for _ in range(2):
            with suppress(DiskFull):
                store.write(batch)
                raise AssertionError("the disk is not full")
            store.allocate()
        (path / "fill").unlink()
        stores.commit(store, batch)
        assert tuple(stores.log_of(store)) == batch.entries


def write_small_files(path: Path) -> None:
    """Check that the reserve leaves room for small files, and yields some at a start on a completely full disk."""
    path.mkdir()
    mount(str(path), "-o", "size=4m")
    node = str(path / "s0.0")
    with closing(stores.opened(node, sync=True)) as store:
        stores.commit(store, batch := Batch(entries=(stores.entry(1, payload=bytes(100_000)),)))
        store.keep_allocated(RESERVE_BYTES_MIN)
        store.allocate()
        DataDirectory(path).save(MachineRecord(("127.0.0.1", 1), TLSMode.OFF))
    fill(path / "fill")
    directory = DataDirectory(path)
    directory.lock()
    directory.save(MachineRecord(("127.0.0.1", 2), TLSMode.OFF))
    with closing(stores.opened(node, sync=True)) as store:
        assert tuple(stores.log_of(store)) == batch.entries


def use_a_disk_without_a_size(path: Path) -> None:
    """Check that a file system that reports no blocks at all does not count as full."""
    path.mkdir()
    mount(str(path), "-o", "size=0")
    with closing(stores.opened(str(path / "store"), sync=True)) as store:
        assert store.room() is None
        compact(store, path / "store", lambda done, total: None)


def main(directory: str) -> int:
    """Run the check. Return the exit status."""
    mount(directory, "-o", f"size={SIZE}")
    store = Path(directory, "store")
    done = subprocess.run(
        writer_command(store, SEED, 1 << 40), cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    acknowledged = int(done.stdout.split()[-1])
    print(f"the writer: status {done.returncode}, {acknowledged} acknowledged, said {done.stderr.strip()!r}")
    fill(Path(directory, "fill"))
    opened(store, "while it is full")
    (store / READERS_FILE).unlink()
    fill(Path(directory, "fill more"))
    opened(store, "without LMDB's table of readers")
    opened(Path(directory, "new"), "as a new one")
    mount(directory, "-o", f"remount,size={LARGER_SIZE}")
    for size in TOO_SMALL:
        small = Path(directory, f"of {size}")
        small.mkdir()
        mount(str(small), "-o", f"size={size}")
        opened(small / "new", f"a new one in {size}")
    retry_a_commit(Path(directory, "retried"))
    write_small_files(Path(directory, "machine"))
    use_a_disk_without_a_size(Path(directory, "unlimited"))
    steps = check_directory(store, Expected(SEED), acknowledged)
    check_writable(store)
    print(f"with more room: opens, holds {steps} steps, and goes on")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
