"""The row `life`: a busy store that exceeds its memory is backed up, grown, split, shrunk and restored.

No step has a timeout. A step fails if its command does, or if a machine exits.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from twisted.internet import threads

from madkv import BlockingClient, MadKVError
from madkv.operate.backups.backup_file import BackupReader, Record
from madkv.status.machines import spare_machines, spread_of
from madkv.status.partitions import changes
from madkv.status.statuses import Statuses, furthest_of, group_of, lag_of
from madkv.status.survey import survey_cluster
from tools.bench.conditions.life_data import (
    VALUE_BYTES,
    History,
    RecordedLoad,
    compare_restored,
    fill_partition,
    key_of,
)
from tools.bench.conditions.life_meter import Meter
from tools.bench.conditions.load import cells_of
from tools.bench.conditions.models import MACHINES
from tools.bench.conditions.stores import MadKV, Store
from tools.common.entry_point import complain
from tools.harness.cgroups import cgroup
from tools.harness.service import ServiceError

PARTITIONS = 8
PUTS_PER_SECOND = 400
LAG_ENTRIES_MAX = 100
FULL_MEGABYTES = 10_000
FULL_MEMORY_BYTES = 3 << 30
"""Each machine's memory at the full size. Other sizes have it in proportion."""
MEMORY_BYTES_MIN = 1 << 30
"""The replicas' buffers take hundreds of MiB, however small the files are."""
LOAD_SECONDS = 30
UNLIMITED_SECONDS = 7 * 86400
POLL_SECONDS = 3
PROGRESS_SECONDS = 60
SAMPLE_PAGES = 100
ADDRESSES = [f"127.0.0.1:{25777 + 10 * machine}" for machine in range(MACHINES + 1)]
"""Fixed, so that a filled store can be kept. The benchmark has a network namespace of its own."""
FLUSHING = "import madkv.limits as limits; limits.FLUSH_WRITES = 1"
"""Only entries that have been flushed can be compacted."""
REMOVED = 3
"""The exit status of a machine that has been removed."""
SPLIT_BEGINS = "copies keys to its new partition"
BACKUP_RESTARTS = "beginning again"


class Life:
    """One run in the directory `root`, which may hold a filled store. `report` gets each step's title and cells."""

    def __init__(
        self, reactor: Any, root: Path, options: argparse.Namespace, report: Callable[[str, list[str]], None]
    ) -> None:
        self._reactor = reactor
        self._root = root
        self._report = report
        self._rate = options.life_rate
        self._load_seconds = options.seconds or LOAD_SECONDS
        self._partition_pairs = options.life * 10**6 // VALUE_BYTES // PARTITIONS
        self._memory_bytes = max(MEMORY_BYTES_MIN, FULL_MEMORY_BYTES * options.life // FULL_MEGABYTES)
        self._history = History(PARTITIONS * self._partition_pairs)
        self._history_at_backup = History(self._history.pairs)
        self._overwritten_before_backup: set[bytes] = set()
        root.mkdir(parents=True, exist_ok=True)
        self._backup = root / "backup"
        self._filled = root / "filled"
        """This file exists while the store is filled and unused."""
        self._system = MadKV(None, options=["--log-level=info"])
        self._store = Store(self._system, root, None, MACHINES, ADDRESSES)
        self._leaving: int | None = None
        self._is_interrupted = False
        self._meter = Meter(root)
        self._restarts = 0

    async def run(self, *, only_fill: bool) -> None:
        """Fill the store unless that has been done, and take all steps. A failure leaves only the machines' logs."""
        try:
            with ExitStack() as stack:
                stack.callback(self._delete_unless_filled)
                stack.callback(self._store.stop)
                if not self._filled.exists():
                    await self._step("fill", self._fill)
                if only_fill:
                    return
                for machine in range(len(ADDRESSES)):
                    group = stack.enter_context(cgroup("memory"))
                    group.limit_memory(self._memory_bytes)
                    self._store.prefixes[machine] = group.command()
                self._filled.unlink()
                await self._step("a cold start", self._start_cold)
                await self._step_under_load("load alone", lambda: self._pause(self._load_seconds))
                await self._step_under_load("a backup", self._back_up)
                await self._step_under_load("a machine added", self._add)
                await self._step_under_load("a split", self._split)
                await self._step_under_load("a leader's machine killed", self._kill)
                await self._step_under_load("a machine removed", self._remove)
                self._delete_store()
                await self._step("a restore", self._restore)
                await self._step("a comparison", self._compare)
        except BaseException:
            complain(f"the machines' logs are in {self._root}")
            raise

    def interrupt(self) -> None:
        """Make the current step fail at its next sample."""
        self._is_interrupted = True

    async def _step(self, title: str, operation: Callable[[], str | None]) -> None:
        notes = await threads.deferToThread(self._measure, operation)
        self._report(title, [*[""] * 5, ", ".join(notes)])

    async def _step_under_load(self, title: str, operation: Callable[[], str | None]) -> None:
        sent = len(self._history.sent)

        def work() -> list[str]:
            # The load's first call is not measured, and would hide a stall at the start of the step.
            self._wait("the client", lambda _: len(self._history.sent) > sent + 1)
            return self._measure(operation)

        load = RecordedLoad(self._reactor, self._address, self._rate, self._history)
        working = threads.deferToThread(work)
        # If the store has failed, calls never end. Closing the client fails them.
        working.addErrback(lambda failure: load.close().addCallback(lambda _: failure))
        figures = await load.run(UNLIMITED_SECONDS, until=working)
        notes = await working
        errors = sorted(load.errors) or ["0 failed"]
        self._report(title, cells_of(figures, self._meter.elections, *errors, *notes))

    def _delete_store(self) -> None:
        self._store.stop()
        for directory in self._store.directories:
            with suppress(FileNotFoundError):
                shutil.rmtree(directory / "data")

    def _delete_unless_filled(self) -> None:
        if not self._filled.exists():
            self._delete_store()
            self._backup.unlink(missing_ok=True)

    # --- Steps, which run on a thread, and may return a note ----------------------------------------------------------

    def _fill(self) -> str:
        self._delete_unless_filled()
        firsts = range(0, self._history.pairs, self._partition_pairs)
        self._create_empty([key_of(first) for first in firsts])
        for partition, first in enumerate(firsts):
            nodes = list(self._root.glob(f"machine*/data/s{partition}.?"))
            fill_partition(nodes, range(first, first + self._partition_pairs))
            self._sample()
        self._filled.touch()
        return f"{self._history.pairs:,} pairs"

    def _create_empty(self, first_keys: list[bytes]) -> None:
        """Leave a stopped store with these partitions. With `--partitions`, each replica would need a process."""
        self._store.system = MadKV(None, FLUSHING)
        self._store.start()
        self._madkv("copies", "--yes", str(MACHINES))
        for key in first_keys[1:]:
            self._madkv("split", "--yes", key.decode())
        self._wait("the partitions", _is_settled)
        with BlockingClient(self._address) as client:
            for key in first_keys:
                client.put(key, b"")  # This causes a flush. The fill overwrites it.
            self._wait("the flushes", _is_flushed)
        self._store.stop()
        self._store.system = self._system

    def _start_cold(self) -> str:
        for machine in range(MACHINES):
            self._start_machine(machine)
        self._wait("the start", _is_settled)
        return f"limit {self._memory_bytes >> 20} MiB"

    def _back_up(self) -> str:
        self._overwritten_before_backup = self._history.acknowledged.copy()
        self._restarts = self._madkv("backup", str(self._backup)).count(BACKUP_RESTARTS)
        self._history_at_backup.sent = self._history.sent.copy()
        return f"{self._backup.stat().st_size / 1e9:.2f} GB"

    def _add(self) -> None:
        def is_balanced(statuses: Statuses) -> bool:
            held = sum(node.group != "m" and node.replica == MACHINES for node in statuses)
            return held >= PARTITIONS * MACHINES // len(ADDRESSES) and _is_settled(statuses)

        self._start_machine(MACHINES)
        self._wait("the new machine's share", is_balanced)

    def _split(self) -> None:
        kept = self._partition_pairs // 2
        before = self._store.count_in_logs(SPLIT_BEGINS)
        self._madkv("split", "--yes", key_of(kept).decode())
        self._wait("the purge", lambda found: _is_settled(found) and furthest_of(found, "s0")["pairs"] <= kept)
        self._restarts = self._store.count_in_logs(SPLIT_BEGINS) - before - 1

    def _kill(self) -> str:
        machine = self._store.leader()[0]
        seconds = self._load_seconds / 3
        self._store.kill_machine(machine)
        self._pause(seconds)
        self._wait("new leaders", lambda found: spare_machines(found) is not None)
        self._start_machine(machine)
        self._wait("the machine to catch up", _is_settled)
        return f"down for at least {seconds:.0f} s"

    def _remove(self) -> None:
        self._leaving = 1
        self._madkv("remove", ADDRESSES[self._leaving])
        self._store.stop_machine(self._leaving)
        self._wait("the remaining machines", _is_settled)

    def _restore(self) -> None:
        self._store.start(1)
        self._madkv("restore", str(self._backup))

    def _compare(self) -> str:
        self._history_at_backup.check_backup(self._records(), self._overwritten_before_backup)
        with BlockingClient(self._address, timeout=UNLIMITED_SECONDS, notice=lambda _: self._sample()) as client:
            return f"all {compare_restored(self._records(), client.pairs()):,} pairs agree"

    # --- What the steps share -----------------------------------------------------------------------------------------

    @property
    def _address(self) -> str:
        return ",".join(ADDRESSES[machine] for machine in self._store.pids())

    def _measure(self, operation: Callable[[], str | None]) -> list[str]:
        self._meter = Meter(self._root)
        self._restarts = 0
        self._sample()
        began = time.monotonic()
        note = operation()
        took = f"took {time.monotonic() - began:.0f} s"
        self._sample()
        return [took, *filter(None, [note]), *self._meter.notes(self._restarts)]

    def _records(self) -> Iterator[Record]:
        for number, page in enumerate(BackupReader(self._backup).pages()):
            if number % SAMPLE_PAGES == 0:
                self._sample()
            yield from page

    def _start_machine(self, machine: int) -> None:
        """Start a machine with a cold cache. Pages that the fill has cached would not count against its limit."""
        for path in self._store.directories[machine].rglob("data.mdb"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._store.start_machine(machine)

    def _madkv(self, verb: str, *words: str) -> str:
        """Run a command, and return its output. Raises ServiceError."""
        command = [*self._system.program, verb, "--address", self._address, *words]
        with tempfile.TemporaryFile("w+") as output:
            with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
                try:
                    self._wait(f"madkv {verb}", lambda _: process.poll() is not None, process.pid)
                finally:
                    process.kill()
            output.seek(0)
            if process.returncode:
                raise ServiceError(f"madkv {verb}: {output.read().strip()}")
            return output.read()

    def _pause(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        self._wait("the end of a pause", lambda _: time.monotonic() >= deadline)

    def _wait(self, what: str, condition: Callable[[Statuses], bool], *command_pids: int) -> None:
        shown_at = time.monotonic()
        while not condition(statuses := self._sample(*command_pids)):
            if time.monotonic() - shown_at > PROGRESS_SECONDS:
                shown_at = time.monotonic()
                complain("; ".join([f"  waiting for {what}", *changes(spread_of(statuses) or {})]))
            time.sleep(POLL_SECONDS)  # Machines send no notice when a step has ended.

    def _sample(self, *command_pids: int) -> Statuses:
        """Update the meter, and return the statuses. Raises ServiceError if the run cannot go on."""
        if self._is_interrupted:
            raise ServiceError("interrupted")
        for machine, status in self._store.exited().items():
            if machine != self._leaving or status != REMOVED:
                raise ServiceError(f"machine {machine} has exited with status {status}")
        statuses: Statuses = {}
        if self._address:
            with suppress(MadKVError):
                statuses = survey_cluster(self._address, require_all=False).statuses
        for node, each in statuses.items():
            if each and each.get("damaged"):
                raise ServiceError(f"{node} is damaged: {each.get('damage')}")
        self._meter.sample(statuses, {"machine": [*self._store.pids().values()], "command": [*command_pids]})
        return statuses


def _is_settled(statuses: Statuses) -> bool:
    """Return whether nothing is moving, and every replica has caught up."""
    spread = spread_of(statuses) or {}
    lags = [lag_of(status or {}, group_of(statuses, node.group)) for node, status in statuses.items()]
    is_current = all(lag is not None and lag <= LAG_ENTRIES_MAX for lag in lags)
    return is_current and spread.get("at_rest", False) and not spread.get("moves") and bool(spare_machines(statuses))


def _is_flushed(statuses: Statuses) -> bool:
    """Return whether each server has flushed all that its group has applied."""
    return bool(statuses) and all(
        status and status.get("durable_applied") == furthest_of(statuses, node.group).get("applied")
        for node, status in statuses.items()
        if node.group != "m"
    )
