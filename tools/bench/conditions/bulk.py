"""The rows that walk a whole partition. Each starts one machine from a copy of a template, on a cold modelled disk."""

import os
import random
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from mmap import PAGESIZE
from pathlib import Path
from typing import Any

import attrs
import psutil
from twisted.internet import task, threads

from madkv import BlockingClient, MadKVError
from madkv.storage.trees import used_bytes
from tools.bench.conditions.load import Calls, Load, batches_of, cells_of
from tools.bench.conditions.models import cloud_disk, in_memory
from tools.bench.conditions.stores import Etcd, MadKV, Replica, Store, System
from tools.harness.cgroups import Cgroup, cgroup
from tools.harness.service import ServiceError

PUTS_PER_SECOND = 100
WARM_UP_SECONDS = 1
OPERATION_SECONDS_MAX = 900
SAMPLE_SECONDS = 0.25
TEMPLATE_TTL_SECONDS = 30 * 86400
MEMORY_BYTES_MIN = 128 << 20
"""A machine needs some memory, however small its file is."""
AHEAD_BYTES = 8 << 30
"""When a file's length is set, FUSE drops its cached pages. So a data file is this much longer than it needs to be."""
AS_IF_LARGE = (
    f"import madkv.storage.data_file as f; f.RANDOM_ACCESS_BYTES = 64 << 20; f.FILE_AHEAD_BYTES = {AHEAD_BYTES}; "
    "import madkv.replica.disk_work as w; w.LARGE_TABLE_BYTES = 64 << 20"
)
"""Lowers the thresholds of 1 GiB, so that a small store takes the paths of a large one. The last ended with 0.10.0."""
SCATTERING = "import madkv.limits as limits; limits.FLUSH_BYTES //= 8"
"""Small flushes scatter a table's pages over its file, as age does."""
ADDRESSES = ["127.0.0.1:24777", "127.0.0.1:24877"]
PEER_ADDRESSES = ["127.0.0.1:24977", "127.0.0.1:24978"]
DATA_FILE = "s0.0/data.mdb"


@attrs.frozen
class BulkRow:
    """An operation, and the condition of the machine that serves it."""

    title: str
    operation: Callable[["Run"], None]
    has_etcd: bool = False
    is_offline: bool = False
    has_ttl: bool = False
    cached_share: float = 0
    memory_share: float = 0
    """Each machine's memory limit, as a share of the data file. 0 means no limit."""


def template_of(system: System, row: BulkRow, pairs: int, kept: Path, scratch: Path) -> Path:
    """Return the directory of a stopped machine with these pairs. `system` fills it, unless `kept` has it already."""
    name = "madkv" if isinstance(system, MadKV) else "etcd"
    template = kept / f"bulk-{name}-{pairs}{'-ttls' * row.has_ttl}"
    if template.exists():
        return template
    with ExitStack() as stack:
        # Without a recent snapshot, etcd would send a new member its whole log.
        filler = MadKV(system.installed, SCATTERING) if isinstance(system, MadKV) else Etcd("--snapshot-count=10")
        store = _store_of(filler, stack.enter_context(in_memory(scratch)))
        stack.callback(store.stop)
        store.start()
        if row.has_ttl:
            with BlockingClient(ADDRESSES[0], timeout=OPERATION_SECONDS_MAX) as client:
                for batch in batches_of(pairs):
                    client.put_many(batch, TEMPLATE_TTL_SECONDS)
        else:
            filler.fill(ADDRESSES[0], batches_of(pairs))
        store.stop_machine(0)
        for path in store.directories[0].glob("data/*/data.mdb"):
            os.truncate(path, used_bytes(path))
        kept.mkdir(exist_ok=True)
        partial = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=kept)), "data")
        shutil.copytree(store.directories[0] / "data", partial)
        return partial.rename(template)


class Run:
    """One row on one system. Leaving `stack` removes its machines and disks."""

    def __init__(self, stack: ExitStack, row: BulkRow, system: System, template: Path, scratch: Path) -> None:
        self.seconds: float | None = None
        """How long the operation took, if it has succeeded."""
        self._row = row
        self._root = stack.enter_context(in_memory(scratch))
        if isinstance(system, MadKV):
            system = MadKV(system.installed, AS_IF_LARGE)
        self._store = _store_of(system, self._root)
        self._data = self._store.directories[0] / "data"
        self._commands: dict[str, int] = {}
        self._peak_bytes: Counter[str] = Counter()
        self._cgroups: list[Cgroup] = []
        self._notes: list[str] = []

        shutil.copytree(template, self._data)
        for path in self._data.glob(DATA_FILE):
            os.truncate(path, path.stat().st_size + AHEAD_BYTES)
        for directory in self._store.directories:
            stack.enter_context(cloud_disk(directory, scratch, is_cold=True))
        if row.cached_share:
            self._cache(used_bytes(template / DATA_FILE) // PAGESIZE)
        if row.memory_share:
            self._limit(stack, max(MEMORY_BYTES_MIN, int(row.memory_share * used_bytes(template / DATA_FILE))))
        stack.callback(self._store.stop)

    async def measure(self, reactor: Any, pairs: int) -> list[str]:
        """Run the operation, and return the row's cells. A process that its memory limit has killed is a result."""
        cells = [""] * 6
        sampling = task.LoopingCall(self._sample_memory)
        sampling.clock = reactor
        sampling.start(SAMPLE_SECONDS)
        try:
            if self._row.is_offline:
                await threads.deferToThread(self._operate)
            else:
                cells = await self._operate_beside_puts(reactor, pairs)
        except MadKVError, ServiceError:
            if not any(each.killed() for each in self._cgroups):
                raise
        finally:
            sampling.stop()
        took = "failed" if self.seconds is None else f"took {self.seconds:.1f} s"
        killed = [f"a process of machine {at} was KILLED" for at, each in enumerate(self._cgroups) if each.killed()]
        peaks = [f"{name} {size >> 20} MiB" for name, size in self._peak_bytes.items()]
        return [*cells[:-1], ", ".join(filter(None, [took, cells[-1], *killed, *self._notes, *peaks]))]

    async def _operate_beside_puts(self, reactor: Any, pairs: int) -> list[str]:
        def load() -> Load:
            calls = Calls(PUTS_PER_SECOND, has_ttl=self._row.has_ttl)
            return Load(reactor, isinstance(self._store.system, Etcd), ADDRESSES[0], calls, pairs)

        self._store.start()
        await load().run(WARM_UP_SECONDS)
        term = self._store.leader()[1].term
        working = threads.deferToThread(self._operate)
        try:
            figures = await load().run(OPERATION_SECONDS_MAX, until=working)
        finally:
            await working
        return cells_of(figures, self._store.leader()[1].term - term)

    def _cache(self, pages: int) -> None:
        with (self._data / DATA_FILE).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            for page in random.Random(0).sample(range(pages), int(pages * self._row.cached_share)):
                os.pread(file.fileno(), 1, page * PAGESIZE)

    def _limit(self, stack: ExitStack, size_bytes: int) -> None:
        self._notes.append(f"limit {size_bytes >> 20} MiB")
        for machine in range(len(ADDRESSES)):
            group = stack.enter_context(cgroup("memory"))
            group.limit_memory(size_bytes)
            self._cgroups.append(group)
            self._store.prefixes[machine] = group.command()

    def _sample_memory(self) -> None:
        machines = {f"machine {machine}": pid for machine, pid in self._store.pids().items()}
        for name, pid in (machines | self._commands).items():
            with suppress(psutil.NoSuchProcess):
                parent = psutil.Process(pid)
                for process in (parent, *parent.children(recursive=True)):
                    label = name if process is parent else f"{name}'s child"
                    memory = process.memory_info()
                    self._peak_bytes[label] = max(self._peak_bytes[label], memory.rss - memory.shared)

    # --- Operations, which run on a thread ----------------------------------------------------------------------------

    def _operate(self) -> None:
        began = time.monotonic()
        self._row.operation(self)
        self.seconds = time.monotonic() - began

    def join(self) -> None:
        """Add a second machine, and wait until it lags by at most a second's writes.

        A new etcd member may have its data up to 7 s before it responds, since it waits that long to repeat a request.
        """
        applied = self._store.leader()[1].applied

        def is_near(found: dict[int, Replica]) -> bool:
            return len(found) == 2 and found[1].applied >= max(applied, found[0].applied - PUTS_PER_SECOND)

        self._store.start_machine(1)
        self._store.wait(is_near, "the join", OPERATION_SECONDS_MAX)

    def back_up(self) -> None:
        """Take a backup. Writing its file costs no disk time."""
        path = str(self._root / "backup")
        if isinstance(self._store.system, Etcd):
            self._command("snapshot", "save", "--endpoints", ADDRESSES[0], path)
        else:
            self._command("backup", "--address", ADDRESSES[0], path)

    def split(self) -> None:
        """Move the upper half of the keys to a new partition."""
        self._command("split", "--address", ADDRESSES[0], "--yes", "k/8")

    def compare(self) -> None:
        """Compute the digests of the only replica. Further replicas would do the same at the same time."""
        self._command("compare", "--address", ADDRESSES[0])

    def check(self) -> None:
        """Check the directory of the stopped machine."""
        self._command("check", str(self._data))

    def _command(self, *words: str) -> None:
        system = self._store.system
        program = system.program if isinstance(system, MadKV) else ["etcdctl"]
        with subprocess.Popen(
            [*program, *words], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            self._commands["command"] = process.pid
            output = process.communicate()[0]
        if process.returncode:
            raise ServiceError(f"{words[0]}: {output.strip()}")


BULK_ROWS = {
    "bulk-join": BulkRow("cold, a join", Run.join, has_etcd=True),
    "bulk-backup": BulkRow("cold, a backup", Run.back_up, has_etcd=True),
    "bulk-split": BulkRow("cold, a split", Run.split),
    "bulk-compare": BulkRow("cold, compare", Run.compare),
    "bulk-check": BulkRow("cold, check", Run.check, is_offline=True),
    "bulk-cached": BulkRow("a third cached, a join", Run.join, cached_share=1 / 3),
    "bulk-ttls": BulkRow("cold, with TTLs, a join", Run.join, has_ttl=True),
    "bulk-limited": BulkRow("memory for half the file, a join", Run.join, memory_share=0.5),
}


def _store_of(system: System, root: Path) -> Store:
    """Return a store with fixed addresses, since a template contains them."""
    return Store(system, root, None, 1, ADDRESSES, PEER_ADDRESSES)
