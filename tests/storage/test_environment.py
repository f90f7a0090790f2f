"""Stores in processes with little address space, and system errors as distinct from corruption."""

import os
import re
import resource
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from madkv.limits import MIB
from madkv.raft.messages import HardState
from madkv.storage import environment
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.environment import KEPT_BYTES, MAP_BYTES, MAP_STEP_BYTES, Unavailable, largest_map
from madkv.storage.offline import check
from madkv.storage.offline.check import Report, check_data
from tests.processes import COMMAND_SECONDS_MAX, ROOT, free_address, madkv_command
from tools.fixtures.stores import commit, entries, opened

GIB = 1 << 30
ADDRESSES_39_BIT = 512 * GIB
PAGE_BYTES, LAST_PAGE_AT, COMMIT_AT = 4096, 136, 144
WRITE = """
import sys
from madkv.raft.messages import HardState
from tools.fixtures.stores import *
store = opened(sys.argv[1])
commit(store, Batch(HardState(1), entries(store.last_index + 1, store.last_index + 3)))
print(store.last_index, store.file.map_bytes)
"""
READ_AHEAD = """
import threading
from madkv.replica.readers import READER_THREADS, ReaderThreads
finish = threading.Event()
for _ in range(10):
    readers = ReaderThreads(lambda *call: None)
    for _ in range(READER_THREADS):
        readers.run(lambda: threading.current_thread().daemon and finish.wait(), print)
assert threading.active_count() > 10 * READER_THREADS
bytes(800 << 20)
"""


def with_addresses(size: int, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Run a command with its address space limited to `size` bytes."""
    limited = ["/bin/sh", "-c", f'ulimit -v {size // 1024} && exec "$@"', "sh", *command]
    return subprocess.run(limited, cwd=ROOT, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    store = opened(str(tmp_path))
    commit(store, Batch(HardState(1), entries(1, 3)))
    store.close()
    return tmp_path


def claim_pages(path: Path, count: int) -> None:
    """Forge the meta page so that the last commit appears to use this many pages."""
    with open(path / DATA_FILE, "r+b") as file:
        metas = [file.read(PAGE_BYTES) for _ in range(2)]
        newest = max((0, 1), key=lambda page: metas[page][COMMIT_AT : COMMIT_AT + 8][::-1])
        file.seek(newest * PAGE_BYTES + LAST_PAGE_AT)
        file.write(struct.pack("=Q", count - 1))


@pytest.mark.gate
def test_a_store_written_under_one_limit_opens_under_another(path: Path) -> None:
    """512 GiB is the address space of a system with 39-bit addresses, or of `ulimit -v 536870912`."""
    last = 3
    for limit in (ADDRESSES_39_BIT, 8 * GIB):
        done = with_addresses(limit, [sys.executable, "-c", WRITE, str(path)])
        assert done.returncode == 0, done.stderr
        index, map_bytes = map(int, done.stdout.split())
        assert index == (last := last + 3)
        assert limit * 3 // 4 < map_bytes < limit - KEPT_BYTES
        assert re.search(r"data.mdb can hold [0-9.]+ GiB at most, since this process has little address", done.stderr)
        done = with_addresses(limit, madkv_command("check", path))
        assert (done.returncode, done.stdout.splitlines()[-1]) == (0, f"{path}: sound")
    store = opened(str(path))
    assert (store.last_index, store.file.map_bytes) == (last, MAP_BYTES)
    store.close()


@pytest.mark.slow
def test_too_little_address_space_is_reported(path: Path) -> None:
    done = with_addresses(3 * GIB // 2, [sys.executable, "-c", WRITE, str(path)])
    assert done.stderr.endswith("cannot be opened: this process has too little address space, see ulimit -v\n")
    done = with_addresses(3 * GIB // 2, madkv_command("check", path))
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, f"{path}: sound")


@pytest.mark.slow
def test_data_that_does_not_fit_into_the_address_space_is_not_damaged(path: Path) -> None:
    """The same page count does indicate damage if the file is too short to hold it."""
    claim_pages(path, 8 * GIB // PAGE_BYTES)
    check_command = madkv_command("check", path)
    assert "damaged: " in with_addresses(4 * GIB, check_command).stdout
    os.truncate(path / DATA_FILE, 8 * GIB)
    done = with_addresses(4 * GIB, check_command)
    why = f"{path}/data.mdb holds 8,589,934,592 bytes, more than the address space of this process: see ulimit -v\n"
    assert (done.returncode, done.stdout, done.stderr) == (2, "", f"madkv check: {why}")
    done = with_addresses(4 * GIB, [sys.executable, "-c", WRITE, str(path)])
    assert done.stderr.endswith(why)


@pytest.mark.parametrize("space", [ADDRESSES_39_BIT, 100 * GIB + 5 * MIB, 2 * GIB, GIB, 0])
def test_the_largest_map_that_fits_is_chosen(monkeypatch: pytest.MonkeyPatch, space: int) -> None:
    monkeypatch.setattr(environment, "_fits", lambda size: size <= space)
    longest = largest_map()
    assert longest == 0 or longest + KEPT_BYTES <= space
    assert longest + MAP_STEP_BYTES + KEPT_BYTES > space


def test_a_32_bit_system_is_refused(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "maxsize", (1 << 31) - 1)
    with pytest.raises(Unavailable, match="32-bit"):
        opened(str(path))


def test_an_incompatible_lmdb_is_not_damage(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a build against the system's LMDB 1.0. This is simulated by requesting a version that no build
    has.
    """
    opened(str(path)).close()
    monkeypatch.setattr(environment, "LIBRARY", 77)
    with pytest.raises(Unavailable, match="the installed py-lmdb has only LMDB"):
        opened(str(path))
    with pytest.raises(Unavailable, match="the installed py-lmdb has only LMDB"):
        check_data(path, report := Report(), lambda node: None, lambda table, done, total: None)
    assert not report.damage


def test_too_few_open_files_are_not_damage(path: Path) -> None:
    free = os.dup(0)
    os.close(free)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
    try:
        with pytest.raises(Unavailable, match="cannot be opened: Too many open files"):
            check_data(path, report := Report(), lambda node: None, lambda table, done, total: None)
        with pytest.raises(Exception, match="Too many open files"):
            opened(str(path))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not report.damage


def test_too_little_memory_is_not_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupt length can also cause a MemoryError, but then there is still enough memory for a record."""
    check._raise_if_system_error(MemoryError())
    monkeypatch.setattr(check, "RECORD_MEMORY_BYTES", 1 << 60)
    with pytest.raises(Unavailable, match="too little memory"):
        check._raise_if_system_error(MemoryError())


@pytest.mark.slow
@pytest.mark.parametrize(("by", "status"), [("SIGKILL", 2), ("SIGTERM", 2), ("SIGBUS", 1)])
def test_a_check_that_is_killed_from_outside_does_not_blame_the_data(path: Path, by: str, status: int) -> None:
    """The OOM killer may do this, for example."""
    script = "import os, signal, sys; from madkv import cli; from madkv.operate import check\n"
    script += f"check.check_data = lambda *_: os.kill(os.getpid(), signal.{by})\n"
    script += "sys.exit(cli.main(['check', sys.argv[1]]))"
    done = subprocess.run([sys.executable, "-c", script, path], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert by in done.stdout + done.stderr
    assert ("damaged" in done.stdout) == (status == 1)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces ulimit -v")
def test_a_machine_starts_and_restarts_with_little_address_space(tmp_path: Path) -> None:
    """The manager opens its store first in a new directory, and last on a restart."""
    command = madkv_command("start", free_address(), "--dir", tmp_path, "--prepare")
    for _ in range(2):
        done = with_addresses(4 * GIB, command)
        assert done.returncode == 0, done.stderr
    done = with_addresses(3 * GIB // 2, command)
    assert done.returncode == 1
    assert done.stderr.endswith("cannot be opened: this process has too little address space, see ulimit -v\n")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces ulimit -v")
def test_the_reader_threads_of_many_servers_leave_most_of_the_kept_address_space(path: Path) -> None:
    done = with_addresses(4 * GIB, [sys.executable, "-c", WRITE + READ_AHEAD, str(path)])
    assert done.returncode == 0, done.stderr


def test_the_stores_of_one_process_share_its_address_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_fits", lambda size: size <= 12 * GIB + KEPT_BYTES)
    assert largest_map(shares=3) == 4 * GIB
