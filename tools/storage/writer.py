"""A process that runs a workload against a store and reports each acknowledgement, until it finishes or is killed.

    python -m tools.storage.writer DIRECTORY SEED STEPS [CRASHED_AT ...]

Prints the acknowledged step count at start-up and after each step, and appends it to the recording if there is one.
Steps up to the last CRASHED_AT were executed by earlier processes, and are skipped. Like a server, it exits immediately
on a storage failure, with one line on stderr and status 1.

MADKV_STORAGE_MISTAKE selects a mutation that the crash test must detect: `sync` or `metasync` disables that LMDB
option, and `front-sync` the front log's sync.
"""

import os
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import lmdb

from madkv.errors import MadKVError
from madkv.storage import data_file, durable
from madkv.storage.directory.directory import Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.front_log import FrontLog
from tools.storage.recording import RECORDING_VARIABLE, acknowledgement
from tools.storage.workload import FIRST_CONFIGURATION, Workload, take

MUTATION_VARIABLE = "MADKV_STORAGE_MISTAKE"
LMDB_OPTIONS = "sync", "metasync"
MUTATIONS = *LMDB_OPTIONS, "front-sync"
FILE_AHEAD_BYTES = 1 << 20
"""Small, so that the file grows during the workload."""
REMOVED_ENTRIES_MAX = 7
CLUSTER, NODE, DISK = "crash", "1", bytes(range(16))


def open_store(path: Path, *, sync: bool = True) -> DurableStorage:
    """Open the store in `path` with the writer's settings."""
    directory = Directory(path, CLUSTER, NODE, DISK)
    try:
        return DurableStorage(directory, FIRST_CONFIGURATION, sync=sync, direct_pages=0)
    except BaseException:
        directory.close()
        raise


class Acknowledgements:
    """Reports acknowledgements to stdout and to the recording."""

    def __init__(self) -> None:
        path = os.environ.get(RECORDING_VARIABLE)
        self._recording = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644) if path else None

    def report(self, count: int) -> None:
        """Report that `count` steps are acknowledged."""
        if self._recording is not None:
            os.write(self._recording, acknowledgement(count))
        os.write(1, b"%d\n" % count)


def apply_mutation(name: str) -> None:
    """Patch the front log, or `lmdb.open` to disable one of its durability options."""
    if name not in MUTATIONS:
        raise SystemExit(f"{MUTATION_VARIABLE} is {name!r}, not one of {', '.join(MUTATIONS)}")
    original_open: Any = lmdb.open

    def mutated_open(*arguments: Any, **named: Any) -> Any:
        return original_open(*arguments, **named | {name: False})

    if name == "front-sync":
        mock.patch.object(FrontLog, "_sync").start()
    else:
        mock.patch.object(lmdb, "open", mutated_open).start()


def main(path: Path, seed: int, steps: int, crashed_at: list[int]) -> int:
    """Run the writer and return the exit status."""
    if mutation := os.environ.get(MUTATION_VARIABLE):
        apply_mutation(mutation)
    data_file.FILE_AHEAD_BYTES, durable.REMOVED_ENTRIES_MAX = FILE_AHEAD_BYTES, REMOVED_ENTRIES_MAX
    workload = Workload(seed)
    count = 0
    for crash in crashed_at:
        while count < crash:
            workload.taken(workload.next())
            count += 1
        workload.crashed()
    acknowledgements = Acknowledgements()
    try:
        # The tables have sums, which each check verifies.
        store = open_store(path)
        if mutation in LMDB_OPTIONS:
            store._wants_front = False  # The data file takes all commits.
        acknowledgements.report(count)
        while count < steps:
            step = workload.next()
            store.is_fragmented = count // 16 % 2 == 1
            take(store, step)
            count += 1
            acknowledgements.report(count)
            workload.taken(step)
    except MadKVError as error:
        print(f"madkv: {error}", file=sys.stderr, flush=True)
        return 1
    store.close()
    return 0


if __name__ == "__main__":
    directory, *numbers = sys.argv[1:]
    seed, steps, *crashes = map(int, numbers)
    sys.exit(main(Path(directory), seed, steps, crashes))
