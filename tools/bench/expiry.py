"""Measure what keys with a TTL cost a server: memory, restart time, CPU per Put, and YCSB A's rate while they expire.

One server is filled in batches, and measured with `against` keys and with `keys` keys. The last `expiring` keys
share a deadline. While the server deletes them, YCSB A alternates between it and a server without TTLs.
"""

import argparse
import asyncio
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import psutil

from madkv.client.aio import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.bench.cells import CELLS_BY_NAME, CellFailed, Settings, load_phase, run_phase, workload_of
from tools.bench.comparison import table
from tools.bench.cpu import cpu_of
from tools.bench.disk import add_data
from tools.bench.peers.launch import Deployment
from tools.bench.run import BenchError
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.transcript import Progress
from tools.common.verdict import judge_time
from tools.harness.cluster import Cluster
from tools.harness.fleet import Fleet

COMMAND = "./justw bench::expiry"
MEMORY_MIB_MAX = 512
RATE_KEPT_MIN = 0.9
LONG_SECONDS = 90 * 86_400
VALUE = b"v" * 32
BATCH_KEYS = 20_000
IN_FLIGHT = 64
YCSB, YCSB_RECORDS = CELLS_BY_NAME["a"], 1000
MARGIN = 1.4
"""The common deadline is set before the keys are loaded. This factor allows for a load that is slower than expected."""


def key_of(number: int) -> bytes:
    """Return a key with a TTL. They are loaded in key order, which is the fastest."""
    return b"session:%024d" % number


class Store:
    """A server that is filled with expiring keys."""

    def __init__(self, cluster: Cluster, client: BlockingClient) -> None:
        self._cluster = cluster
        self._client = client
        (self._node,) = cluster.shape.nodes("s0")
        self._progress = Progress()
        self.loaded = 0
        self.seconds_per_key = 0.0
        """The duration of the last `load`, per key."""
        self.peak_mib = 0.0

    @property
    def pid(self) -> int:
        """The server's process id."""
        return self._cluster.process(self._node).pid

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the server's process for the duration of the block."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)

    def expiring_keys(self) -> int:
        """Return the number of keys with a TTL, including those that have expired but are not yet deleted."""
        status = self._cluster.statuses([self._node])[self._node]
        if status is None:
            raise MadKVError("the server does not report its status")
        return int(status["expiring_keys"])

    def memory_mib(self) -> float:
        """Return the server's resident memory, without the pages of its files."""
        memory = psutil.Process(self.pid).memory_info()
        mib: float = (memory.rss - getattr(memory, "shared", 0)) / 2**20
        self.peak_mib = max(self.peak_mib, mib)
        return mib

    def load(self, total: int, deadline: float | None = None) -> None:
        """Add keys until there are `total`. They expire at `deadline`, or else long after the benchmark."""
        started, first = time.monotonic(), self.loaded
        while self.loaded < total:
            seconds = LONG_SECONDS if deadline is None else max(1.0, deadline - time.monotonic())
            numbers = range(self.loaded, min(self.loaded + BATCH_KEYS, total))
            self._client.put_many([(key_of(number), VALUE) for number in numbers], seconds)
            self.loaded = numbers.stop
            self.seconds_per_key = (time.monotonic() - started) / (self.loaded - first)
            self.memory_mib()
            self._progress.show(f"{self.loaded:,} keys loaded, {1 / self.seconds_per_key:,.0f} a second")
        self._progress.clear()

    def measure(self, puts: int, lasting: int) -> list[str]:
        """Return a row of the table.

        Puts with a TTL overwrite random ones of the first `lasting` keys. The others write next to such keys, so that
        both kinds touch as many pages.
        """
        rng = random.Random(self.loaded)
        memory_mib = self.memory_mib()
        plain_us = self._put_us([key_of(rng.randrange(lasting)) + b":plain" for _ in range(puts)], None)
        expiring_us = self._put_us([key_of(rng.randrange(lasting)) for _ in range(puts)], LONG_SECONDS)
        self.memory_mib()
        restart_seconds = self._restart()
        memory = f"{memory_mib:.0f} / {self.memory_mib():.0f}"
        return [f"{self.loaded:,}", memory, f"{restart_seconds:.2f}", f"{plain_us:.0f}", f"{expiring_us:.0f}"]

    def _put_us(self, keys: list[bytes], seconds: float | None) -> float:
        async def put(client: AsyncClient, share: list[bytes]) -> None:
            for key in share:
                await client.put(key, VALUE, seconds)

        async def put_all() -> None:
            async with AsyncClient(managers=self._cluster.address) as client:
                await asyncio.gather(*[put(client, keys[first::IN_FLIGHT]) for first in range(IN_FLIGHT)])

        before = cpu_of([self.pid])
        asyncio.run(put_all())
        return (cpu_of([self.pid]) - before) / len(keys) * 1e6

    def _restart(self) -> float:
        """Kill the server. Return the seconds from its start until it serves a key with its TTL."""
        self._cluster.kill(self._node)
        started = time.monotonic()
        self._cluster.start(self._node)
        self._cluster.wait_until_serving()
        with BlockingClient(managers=self._cluster.address) as client:  # a new client has no backoff
            if client.seconds_left(key_of(0)) is None:
                raise MadKVError("a key has lost its TTL in a restart")
        return time.monotonic() - started


class WorkloadA:
    """YCSB A on line clients, against a cluster of one server."""

    def __init__(self, cluster: Cluster, fleet: Fleet, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self._fleet = fleet
        self._settings = Settings(options.seconds, 60.0, YCSB_RECORDS, options.clients, options.data, seed=1)
        _, self._records = load_phase(fleet, workload_of(YCSB, self._settings, 0, 1), self._settings.load_seconds)

    def rate(self) -> float:
        """Run the workload. Return the calls per second."""
        core = workload_of(YCSB, self._settings, self._records, 1)
        core.skip_load()
        nothing = Deployment(client=[], pipelined=[], pids=[])
        return float(run_phase(nothing, self._fleet, core, self._settings.seconds)["throughput"])


@contextmanager
def workload_a(options: argparse.Namespace) -> Iterator[WorkloadA]:
    """Start a cluster and its clients, and load YCSB's records."""
    with (
        tempfile.TemporaryDirectory(prefix="madkv-expiry-", dir=options.data) as root,
        Cluster.local(Path(root), partitions=1, rf=1, managers=1) as cluster,
        Fleet([sys.executable, "-m", "madkv.client", "--managers", cluster.address], options.clients, True) as fleet,
    ):
        yield WorkloadA(cluster, fleet, options)


def measure(ycsb: WorkloadA, baseline: WorkloadA, client: BlockingClient, options: argparse.Namespace) -> bool:
    """Print all results. Return whether the bounds are met."""
    store, lasting = Store(ycsb.cluster, client), options.keys - options.expiring
    store.load(options.against)
    started = time.monotonic()
    rows = [store.measure(options.puts, options.against)]
    measuring_seconds = time.monotonic() - started
    store.load(lasting)
    needed_seconds = MARGIN * (options.expiring * store.seconds_per_key + 2 * measuring_seconds)
    deadline = time.monotonic() + needed_seconds
    store.load(options.keys, deadline)
    rows.append(store.measure(options.puts, lasting))
    headings = ["keys with a TTL", "MiB loaded / restarted", "restart, s", "CPU us a Put", "with a TTL"]
    print(table(headings, rows), flush=True)

    time.sleep(max(0.0, deadline - time.monotonic()))  # until the keys are due
    # Group time stood still during the restart.
    ycsb.cluster.wait_until(lambda: client.get(key_of(lasting)) is None, "keys expire")
    rates = []
    for _ in range(options.rounds):
        during = ycsb.rate()
        with store.paused():  # otherwise it would delete the remaining keys at full speed
            rates.append((during, baseline.rate()))
    deleted = options.keys - store.expiring_keys()
    store.memory_mib()
    ratio = median(during / without for during, without in rates)
    keeps_rate, keeps_memory = ratio >= RATE_KEPT_MIN, store.peak_mib <= MEMORY_MIB_MAX
    during, without = map(median, zip(*rates, strict=True))
    print(
        f"YCSB A: {without:,.0f} calls/s without TTLs and {during:,.0f} while {options.expiring:,} keys expire, of "
        f"which {deleted:,} were deleted: {ratio:.2f} of its rate; "
        f"bound: {RATE_KEPT_MIN}: {'kept' if keeps_rate else 'NOT KEPT'}"
    )
    print(
        f"memory: at most {store.peak_mib:.0f} MiB; bound: {MEMORY_MIB_MAX}: {'kept' if keeps_memory else 'NOT KEPT'}"
    )
    return judge_time(options, keeps_rate) and keeps_memory


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--keys", type=whole, default=5_000_000, help="large store size (default: %(default)s)")
    parser.add_argument("--against", type=whole, default=500_000, help="small store size (default: %(default)s)")
    parser.add_argument("--expiring", type=whole, default=1_000_000, help="keys that expire (default: %(default)s)")
    parser.add_argument("--puts", type=whole, default=20_000, help="Puts of each kind (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of a YCSB run (default: %(default)g)")
    parser.add_argument("--rounds", type=whole, default=10, help="YCSB runs on each server (default: %(default)s)")
    parser.add_argument("--clients", type=whole, default=10, help="number of YCSB clients (default: %(default)s)")
    add_data(parser)
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if not min(options.against, options.expiring, options.puts, options.clients, options.rounds, options.seconds) > 0:
        parser.error("against, expiring, puts, clients, rounds and seconds must be more than 0")
    if options.keys < options.against + options.expiring:
        parser.error(f"keys must be at least against + expiring ({options.against + options.expiring})")
    interrupt_on_terminate()
    try:
        with (
            workload_a(options) as ycsb,
            workload_a(options) as baseline,
            BlockingClient(managers=ycsb.cluster.address) as client,
        ):
            return 0 if measure(ycsb, baseline, client, options) else 1
    except (BenchError, CellFailed, MadKVError, OSError) as error:
        complain(f"madkv expiry: {error}")
        return 1


if __name__ == "__main__":
    run_tool(COMMAND, main)
