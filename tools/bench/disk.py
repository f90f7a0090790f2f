"""The disk under a benchmark: its file system type and sync latency."""

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path

import lmdb

from madkv.system.sync import sync
from tools.harness.hardware import filesystem_of

IN_MEMORY = ("tmpfs", "ramfs")
SYNCS = 50
SYNCED_BYTES = 1024


def sync_us(directory: Path) -> float:
    """Return the median time to append and sync 1 KiB in the directory, in microseconds."""
    sync_data = getattr(os, "fdatasync", sync)  # macOS lacks it
    durations = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(SYNCS):
            started_ns = time.monotonic_ns()
            file.write(bytes(SYNCED_BYTES))
            sync_data(file.fileno())
            durations.append(time.monotonic_ns() - started_ns)
    return statistics.median(durations) / 1000


def commit_us(directory: Path) -> float:
    """Return the median time of a bare LMDB commit that appends 1 KiB, in microseconds."""
    durations = []
    with tempfile.TemporaryDirectory(dir=directory) as path, lmdb.open(path) as environment:
        for number in range(SYNCS):
            started_ns = time.monotonic_ns()
            with environment.begin(write=True) as transaction:
                transaction.put(number.to_bytes(8), bytes(SYNCED_BYTES), append=True)
            durations.append(time.monotonic_ns() - started_ns)
    return statistics.median(durations) / 1000


def add_data(parser: argparse.ArgumentParser) -> None:
    """Add the `--data` option: the parent of the stores' data directories."""
    help_text = "on-disk directory for the stores' temporary data (default: %(default)s)"
    parser.add_argument("--data", type=_durable, default=tempfile.gettempdir(), help=help_text)


def _durable(text: str) -> Path:
    directory = Path(text)
    if not directory.is_dir():
        raise argparse.ArgumentTypeError(f"{directory} is not a directory")
    kind = filesystem_of(directory)
    if kind in IN_MEMORY:
        raise argparse.ArgumentTypeError(f"{directory} is in memory ({kind}), where a sync costs nothing")
    return directory
