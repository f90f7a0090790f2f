"""The phases of `storage::measure`. Each runs as a process and prints its measurements as JSON.

    python -m tools.storage.phases PHASE DIRECTORY KEYS

Each commit models a single replica with 64 writers of 1 KB: log entries for 64 writes, plus the pairs, sessions and
applied index of the previous 64, which were applied in the meantime.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import BinaryIO

import lmdb

from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.durable import DurableStorage
from madkv.storage.snapshot import SnapshotHead
from tools.storage.workload import FIRST_CONFIGURATION, configuration
from tools.storage.writer import open_store

VALUE_BYTES = 1000
WRITERS = 64
LOAD_BATCH = 512
LOG_KEPT = 50_000
"""Log entries retained, which a restart has to read."""
COMPACT_EVERY = 1_000
THROUGHPUT_COMMITS = 1_500
BASELINE_COMMITS = 300
MIB = 1 << 20
_STRIDE = 0x9E3779B1
"""A large odd multiplier that scatters the key order."""

Results = dict[str, float]


def key_of(number: int) -> bytes:
    """Return the key with this number."""
    return b"usertable_user%010d" % number


class Writers:
    """Drives a store with the load of 64 writers, one commit at a time."""

    def __init__(self, store: DurableStorage, keys: int, seed: int = 0) -> None:
        self.store = store
        self._random = Random(seed)
        self._keys = keys
        self._applied: dict[bytes, bytes | None] = {}
        self.slowest_ms = 0.0
        self.commits = 0

    def commit(self, numbers: Iterator[int] | None = None, count: int = WRITERS) -> None:
        """Commit one batch, with the next keys from `numbers` or random ones."""
        store, first = self.store, self.store.last_index + 1
        chosen = [self._random.randrange(self._keys) if numbers is None else next(numbers) for _ in range(count)]
        changes: dict[bytes, bytes | None] = {key_of(number): self._random.randbytes(VALUE_BYTES) for number in chosen}
        entries = tuple(
            Entry(first + at, 1, EntryKind.OPERATION, key + (value or b""))
            for at, (key, value) in enumerate(changes.items())
        )
        applied = first - 1
        sessions = {b"s%08d" % writer: b"%040d" % applied for writer in range(WRITERS)}
        compact_to = None
        if applied // COMPACT_EVERY != (applied - count) // COMPACT_EVERY:
            compact_to = store.compaction_target(store.applied_index - LOG_KEPT)
        batch = Batch(HardState(1), entries, self._applied, sessions, applied, compact_to)
        started = time.perf_counter()
        store.write(batch)
        store.written(batch)
        self.slowest_ms = max(self.slowest_ms, (time.perf_counter() - started) * 1e3)
        self._applied = changes
        self.commits += 1


def load(path: Path, keys: int) -> Results:
    """Fill a store."""
    store = open_store(path)
    writers = Writers(store, keys)
    started = time.perf_counter()
    numbers = ((number * _STRIDE) % keys for number in range(keys))
    for at in range(0, keys, LOAD_BATCH):
        writers.commit(numbers, min(LOAD_BATCH, keys - at))
    writers.commit()  # flush the last applied batch
    seconds = time.perf_counter() - started
    with store._env.begin() as txn:
        held = txn.stat(store._pairs_table)["entries"]
    store.close()
    return {"seconds": seconds, "pairs": held, "MB/s": keys * VALUE_BYTES / 1e6 / seconds}


def restart(path: Path, keys: int) -> Results:
    """Time opening the store with a cold page cache."""
    with open(path / DATA_FILE, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    started = time.perf_counter()
    store = open_store(path)
    store.sessions()
    store.get(key_of(keys // 2))
    seconds = time.perf_counter() - started
    entries = store.last_index - store.snapshot_index
    store.close()
    return {"seconds": seconds, "entries": entries}


def snapshot(path: Path, keys: int) -> Results:
    """Read a snapshot at full speed on a separate thread under write load, and then again without the load."""
    os.sync()  # so that the timing excludes writeback from earlier phases
    store = open_store(path)
    writers = Writers(store, keys, seed=1)
    for _ in range(BASELINE_COMMITS):
        writers.commit()
    alone_ms, writers.slowest_ms = writers.slowest_ms, 0.0
    read: list[float] = []

    def read_all() -> None:
        seconds, size = _read_snapshot(store, lambda chunk: None)
        read.append(size / MIB / seconds)

    reader = threading.Thread(target=read_all)
    reader.start()
    while reader.is_alive():
        writers.commit()
    reader.join()
    stall_ms, commits = writers.slowest_ms, writers.commits - BASELINE_COMMITS
    seconds, size = _read_snapshot(store, lambda chunk: None)
    store.close()
    return {
        "MB/s": size / MIB / seconds,
        "MB/s beside writers": read[0],
        "stall ms": stall_ms,
        "commits": commits,
        "alone ms": alone_ms,
    }


def _read_snapshot(store: DurableStorage, take: Callable[[bytes], object]) -> tuple[float, int]:
    started, size = time.perf_counter(), 0
    reader = store.open_snapshot()
    while True:
        take(reader.chunk)
        size += len(reader.chunk)
        if reader.done:
            break
        reader.next()
    reader.close()
    return time.perf_counter() - started, size


def send(path: Path, keys: int) -> Results:
    """Stream a snapshot to stdout as length-prefixed chunks."""
    store = open_store(path)

    def put(chunk: bytes) -> None:
        sys.stdout.buffer.write(len(chunk).to_bytes(8, "big") + chunk)

    _read_snapshot(store, put)
    store.close()
    sys.stdout.flush()
    return {}


def install(path: Path, keys: int) -> Results:
    """Install the snapshot from stdin over a store of equal size, with one commit after each chunk.

    Then stage the first chunk of another snapshot, which drops the replaced generation.
    """
    os.sync()
    store = open_store(path)
    writers = Writers(store, keys, seed=2)
    index = store.last_index + 10_000_000
    head = SnapshotHead(index, 1, FIRST_CONFIGURATION)
    stall_ms = staging = 0.0
    size, first = 0, b""
    for chunk in _chunks(sys.stdin.buffer):
        first = first or chunk
        started = time.perf_counter()
        store.stage(head, size, chunk)
        staged = time.perf_counter()
        writers.commit()
        stall_ms = max(stall_ms, (time.perf_counter() - started) * 1e3)
        staging += staged - started
        size += len(chunk)
    started = time.perf_counter()
    store.install(head)
    store.installed(head)
    installing = time.perf_counter() - started
    results = {"MB/s": size / MIB / (staging + installing), "stall ms": max(stall_ms, installing * 1e3)}
    results |= {"commits": writers.commits, "slowest commit ms": writers.slowest_ms}
    other = SnapshotHead(index + 10_000_000, 1, configuration((1, 2)))
    after = Writers(store, keys, seed=3)
    started = time.perf_counter()
    store.stage(other, 0, first)
    results["dropping ms"] = (time.perf_counter() - started) * 1e3
    started = time.perf_counter()
    for _ in range(200):
        after.commit()
    results["ms a commit after dropping"] = (time.perf_counter() - started) * 1e3 / 200
    results["slowest commit after dropping ms"] = after.slowest_ms
    store.close()
    return results


def _chunks(stream: BinaryIO) -> Iterator[bytes]:
    while length := stream.read(8):
        yield stream.read(int.from_bytes(length, "big"))


def throughput(path: Path, keys: int) -> Results:
    """Compare commits of 64 writes of 1 KB in a store with the same pairs in a single raw LMDB table."""
    store = open_store(path / "store")
    writers = Writers(store, keys)
    ours = _rate(writers.commit)
    store.close()
    random = Random(0)
    with lmdb.open(str(path / "raw"), map_size=1 << 36, lib_version=0) as env:

        def commit() -> None:
            pairs = {key_of(random.randrange(keys)): random.randbytes(VALUE_BYTES) for _ in range(WRITERS)}
            with env.begin(write=True) as txn:
                for key in sorted(pairs):
                    txn.put(key, pairs[key])

        raw = _rate(commit)
    return {"commits/s": ours, "writes/s": ours * WRITERS, "raw commits/s": raw, "raw writes/s": raw * WRITERS}


def _rate(commit: Callable[[], None]) -> float:
    started = time.perf_counter()
    for _ in range(THROUGHPUT_COMMITS):
        commit()
    return THROUGHPUT_COMMITS / (time.perf_counter() - started)


PHASES = {each.__name__: each for each in (load, restart, snapshot, send, install, throughput)}

if __name__ == "__main__":
    name, directory, number = sys.argv[1:]
    results = PHASES[name](Path(directory), int(number))
    if results:
        print(json.dumps(results))
