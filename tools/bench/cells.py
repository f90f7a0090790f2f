"""One cell of a comparison: a store and a workload, measured once with fresh processes and fresh data."""

import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import attrs

from madkv.errors import MadKVError
from tools.bench.cpu import cpu_of
from tools.bench.disk import commit_us, sync_us
from tools.bench.failover import FREEZE, KILL, measure_pauses
from tools.bench.peers.launch import Deployment
from tools.bench.percentiles import merge_all, summary_of
from tools.bench.results import Phase
from tools.bench.run import Bench, BenchError
from tools.bench.systems import YCSB_PREFIX, System
from tools.bench.workload import Call, CoreWorkload, read_properties, workload_text
from tools.harness.fleet import Fleet

CALLS_PER_SECOND_MAX = 20_000
SCANS_PER_SECOND_MAX = 4_000
"""Rates that size a run phase's operation count. A faster store finishes slightly early; a larger count would spread
zipfian requests over records that are never inserted.
"""
PIPELINE_GRACE_SECONDS = 180.0
"""Extra time allowed for a pipelined client to start and load its data."""
STALL_SECONDS = 60.0


class CellFailed(Exception):
    """A cell produced no results; the message gives the reason."""


@attrs.frozen
class Settings:
    """Settings shared by all cells of a comparison."""

    seconds: float
    """Duration of the run phase."""
    load_seconds: float
    """Time limit of the load phase. The run phase uses the records loaded by then."""
    records: int
    clients: int
    data: Path
    """Parent of the stores' data directories."""
    seed: int
    faults: int = 1
    """Faults in each run of a failover cell."""


@attrs.frozen
class Cell:
    """A workload to compare the stores on."""

    name: str
    title: str
    workload: str = ""
    """YCSB workload letter; empty for a pipelined cell."""
    properties: Mapping[str, str] = attrs.field(factory=dict)
    clients: int | None = None
    """Number of clients; None uses `Settings.clients`."""
    pipelined: tuple[str, ...] = ()
    """The options of `tools.bench.pipelined`."""
    fault: signal.Signals | None = None
    """The signal that a failover cell sends to the leader."""

    def suits(self, system: System) -> bool:
        """Return whether this cell applies to the system."""
        if self.fault is not None:
            return system.name in FAILING_OVER
        return not self.pipelined or system.name in PIPELINED

    @property
    def by_latency(self) -> bool:
        """Whether the cell's metric is median latency rather than throughput."""
        return self.name == "put-1"


PIPELINED = ("madkv-rf3", "etcd-thin")
"""Systems with comparable durability and a client that pipelines requests on one connection."""
FAILING_OVER = ("madkv-rf3", "madkv-rf3-tls", "madkv-start3", "etcd-thin")
"""Systems with one replicated group, and a client that fails over."""
RECORD_BYTES = 1070
"""YCSB's record of 1 KB: ten fields of 100 bytes, and their names."""
_ONLY_PUTS = {
    "readproportion": "0",
    "updateproportion": "0",
    "insertproportion": "1",
    "requestdistribution": "uniform",
    "recordcount": "100",
}
_PIPELINED_VALUES = (
    ("", "1 KB", 1024, 64),
    ("-16k", "16 KB", 16_000, 64),
    ("-100k", "100 KB", 100_000, 16),
    ("-1m", "1 MB", 1_000_000, 8),
)
"""The end of a cell's name, the size of its values in words and in bytes, and its calls in flight."""
CELLS: tuple[Cell, ...] = (
    *(Cell(letter, f"YCSB {letter.upper()}", letter) for letter in "abcdef"),
    Cell("put-1", "Put 1 KB, 1 client", "a", _ONLY_PUTS, clients=1),
    *(
        Cell(
            f"pipe-{kind}{suffix}",
            f"{call} {size}, {in_flight} in flight",
            pipelined=(f"kind={kind}", f"in-flight={in_flight}", f"size={size_bytes}"),
        )
        for kind, call in (("write", "Put"), ("read", "Get"))
        for suffix, size, size_bytes, in_flight in _PIPELINED_VALUES
    ),
)
FAILOVER_CELLS = (
    Cell("kill", "the leader is killed", fault=KILL),
    Cell("freeze", "the leader falls silent", fault=FREEZE),
)
CELLS_BY_NAME = {cell.name: cell for cell in (*CELLS, *FAILOVER_CELLS)}


class Loading:
    """A workload's load phase, which may stop early. Tracks the contiguous prefix of stored records."""

    def __init__(self, core: CoreWorkload) -> None:
        self._core = core
        self._stored: set[int] = set()

    def load(self) -> Iterator[Call]:
        """Return the inserts."""
        return self._core.load()

    def calls(self, client: int) -> Iterator[Call]:
        """Return no calls: a load phase has only inserts."""
        return iter(())

    def acknowledged(self, call: Call) -> None:
        """Record a completed insert."""
        self._stored.add(call.number)

    @property
    def count(self) -> int:
        """Number of contiguous records stored, starting at record 0."""
        number = 0
        while number in self._stored:
            number += 1
        return number


def measure(system: System, cell: Cell, repetition: int, settings: Settings) -> dict[str, Any]:
    """Start the store, run the cell, clean up and return the results. Raises CellFailed."""
    started = time.monotonic()
    disk = {"sync_us": sync_us(settings.data), "commit_us": commit_us(settings.data)}
    with tempfile.TemporaryDirectory(prefix=f"madkv-{system.name}-", dir=settings.data) as root:
        try:
            with system.start(Path(root), cell.workload == "e") as deployment:
                run = failover if cell.fault else pipelined if cell.pipelined else run_line_clients
                figures = run(deployment, cell, repetition, settings)
        except (BenchError, CellFailed, MadKVError, OSError) as error:
            raise CellFailed(f"{system.name}, {cell.name}: {error}") from error
    return {
        "system": system.name,
        "cell": cell.name,
        "repetition": repetition,
        **figures,
        **disk,
        "whole_seconds": round(time.monotonic() - started, 1),
    }


def workload_of(cell: Cell, settings: Settings, records: int, seed: int) -> CoreWorkload:
    """Return the cell's workload for a store with `records` records (0 uses the default)."""
    rate_max = SCANS_PER_SECOND_MAX if cell.workload == "e" else CALLS_PER_SECOND_MAX
    clients = cell.clients or settings.clients
    properties = {
        **read_properties(workload_text(cell.workload)),
        "recordcount": str(settings.records),
        "operationcount": str(max(1, int(settings.seconds * rate_max / clients))),
        "writeallfields": "true",  # An update replaces the value, so YCSB's default of one field would shrink it.
        **cell.properties,
    }
    if cell.properties == _ONLY_PUTS:
        # Each round inserts new keys. For an overwrite, etcd would send the old value, and MadKV would not.
        properties["table"] = f"{YCSB_PREFIX}{seed}"
    if records:
        properties["recordcount"] = str(records)
    return CoreWorkload(properties, seed, clients)


def run_line_clients(deployment: Deployment, cell: Cell, repetition: int, settings: Settings) -> dict[str, Any]:
    """Drive one line client per process through YCSB's load and run phases."""
    clients = cell.clients or settings.clients
    seed = settings.seed + repetition
    core = workload_of(cell, settings, 0, seed)
    with Fleet(deployment.client, clients) as fleet:
        load, stored = load_phase(fleet, core, settings.load_seconds)
        core = workload_of(cell, settings, stored, seed)
        core.skip_load()
        figures = run_phase(deployment, fleet, core, settings.seconds)
        for number, wrong in fleet.dismiss().items():
            raise CellFailed(f"client {number} {wrong}")
    return {
        "clients": clients,
        "records": stored,
        "load": {"calls": load.calls, "throughput": load.throughput},
    } | figures


def load_phase(fleet: Fleet, core: CoreWorkload, seconds: float) -> tuple[Phase, int]:
    """Load records for at most `seconds`. Return the phase and the number stored; raise CellFailed if that is 0."""
    loading = Loading(core)
    bench = Bench(fleet, loading, STALL_SECONDS)
    bench.ready()
    load = bench.phase("Load", [loading.load()] * len(fleet.clients), core.record_count, seconds)
    if not (stored := loading.count):
        raise CellFailed("no record was stored")
    return load, stored


def run_phase(deployment: Deployment, fleet: Fleet, core: CoreWorkload, seconds: float) -> dict[str, Any]:
    """Run the workload for `seconds` and return the results. Raises CellFailed if a value has the wrong size."""
    bench = Bench(fleet, core, STALL_SECONDS)
    pids = [client.process.pid for client in fleet.clients]
    cpu_before = cpu_of(deployment.pids), cpu_of(pids)
    run = bench.phase("Run", [core.calls(client) for client in range(len(pids))], seconds=seconds)
    cpu_after = cpu_of(deployment.pids), cpu_of(pids)
    if wrong := sorted(bench.tally.value_sizes - {RECORD_BYTES}):
        raise CellFailed(f"a record has {RECORD_BYTES} bytes, but one of {wrong[0]} was read or written")
    servers_us, clients_us = (
        (after - before) / max(1, run.calls) * 1e6 for before, after in zip(cpu_before, cpu_after, strict=True)
    )
    return {
        **_figures_of(run),
        "latency_us": summary_of(merge_all(bench.latencies.values())),
        "by_kind_us": {kind: summary_of(each) for kind, each in bench.latencies.items()},
        "server_cpu_us": servers_us,
        "client_cpu_us": clients_us,
        "driver_cpu_us": bench.cpu_us_per_call,
    }


def _figures_of(run: Phase) -> dict[str, Any]:
    return {"calls": run.calls, "seconds": run.milliseconds / 1000, "throughput": run.throughput}


def failover(deployment: Deployment, cell: Cell, repetition: int, settings: Settings) -> dict[str, Any]:
    """Run a failover cell."""
    members, seed = deployment.members, settings.seed + repetition
    assert members is not None and cell.fault is not None
    with Fleet(members.client, settings.clients, expected_to_wait=True) as fleet:
        return {"pauses": measure_pauses(fleet, members, cell.fault, settings.faults, seed)}


def pipelined(deployment: Deployment, cell: Cell, repetition: int, settings: Settings) -> dict[str, Any]:
    """Run a cell with a single pipelined client process."""
    options = (*cell.pipelined, f"seconds={settings.seconds}", f"seed={settings.seed + repetition}")
    return run_pipelined(deployment, options, settings.seconds)


def run_pipelined(deployment: Deployment, options: Iterable[str], seconds: float) -> dict[str, Any]:
    """Run the pipelined client against a store and return its results. Raises CellFailed."""
    if not deployment.pipelined:
        raise CellFailed("this store has no pipelined client")
    command = [sys.executable, "-m", "tools.bench.pipelined", *deployment.pipelined, *options]
    command += [f"--server={pid}" for pid in deployment.pids]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + PIPELINE_GRACE_SECONDS)
    except subprocess.TimeoutExpired:
        raise CellFailed("the pipelined client timed out") from None
    if done.returncode:
        raise CellFailed(f"the pipelined client failed: {done.stderr.strip() or done.returncode}")
    figures: dict[str, Any] = json.loads(done.stdout)
    return figures
