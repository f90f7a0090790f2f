"""Benchmark progress under contention, on three partitions.

First it measures the rate of transfers between two partitions, by one client and by 50 on the same two accounts. Then
threads transfer money between a few accounts, and each transaction also reads one shared key. Meanwhile a distant
client reads all accounts with `get_many`, `scan` and a backup, and another client puts the shared key.
"""

import argparse
import asyncio
import io
import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AsyncExitStack, redirect_stderr, redirect_stdout
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from madkv.client.aio import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.client.blocking.transactions import BlockingTransaction
from madkv.client.coordination.transactions import AsyncTransaction
from madkv.errors import MadKVError
from madkv.operate.backups.backup import backup
from tools.bench.across import timed
from tools.bench.distant import delay_connections
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import Cluster, measure_on_cluster

COMMAND = "./justw bench::contention"
PARTITIONS = 3
ACCOUNTS_PER_PARTITION = 4
PROCESSES = 4
DELAY_SECONDS = 0.025
"""The network delay of the distant client, in each direction."""
SECONDS_MAX = {"get_many": 5.0, "scan": 5.0, "backup": 5.0, "put": 1.0}
TIMEOUT_SECONDS = 60.0
STOP = b"~stop"
"""The threads stop once this key exists."""


async def transfer_rate(managers: str, accounts: list[bytes], clients: int, seconds: float) -> float:
    """Return the transfers per second that this many clients achieve between two accounts."""

    async def move(txn: AsyncTransaction) -> None:
        for key, amount in zip(accounts, (-1, 1), strict=True):
            txn.put(key, b"%d" % (int(await txn.get(key) or b"0") + amount))

    async def work(store: AsyncClient, deadline: float) -> int:
        count = 0
        while time.monotonic() < deadline:
            await store.transact(move)
            count += 1
        return count

    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(AsyncClient(managers=managers)) for _ in range(clients)]
        await asyncio.gather(*[store.add(key, 0) for store in stores for key in accounts])  # opens the sessions
        started = time.monotonic()
        counts = await asyncio.gather(*[work(store, started + seconds) for store in stores])
        return sum(counts) / (time.monotonic() - started)


def transact_until_stopped(managers: str, accounts: list[bytes], shared: bytes, threads: int, ready: bytes) -> int:
    """Transfer money on several threads, and return the number of transfers. Each thread increments `ready` once."""
    is_stopped = threading.Event()

    def move(pair: list[bytes], txn: BlockingTransaction) -> None:
        for key, amount in zip(pair, (-1, 1), strict=True):
            txn.put(key, b"%d" % (int(txn.get(key) or b"0") + amount))
        txn.get(shared)

    def work() -> int:
        count = 0
        store.add(ready)
        while not is_stopped.is_set():
            store.transact(partial(move, random.sample(accounts, 2)))
            count += 1
        return count

    with BlockingClient(managers=managers, timeout=TIMEOUT_SECONDS) as store, ThreadPoolExecutor(threads) as pool:
        working = [pool.submit(work) for _ in range(threads)]
        try:
            while store.get(STOP) is None:
                time.sleep(0.2)  # poll rarely, so as not to add load
        finally:
            is_stopped.set()
        return sum([each.result() for each in working])


def read_from_afar(managers: str, accounts: list[bytes], repeats: int) -> dict[str, list[float]]:
    """Time each kind of snapshot read over delayed connections. Raises MadKVError if one fails or is inconsistent."""
    delay_connections(DELAY_SECONDS)

    def check(pairs: dict[bytes, bytes] | dict[bytes, bytes | None]) -> None:
        if total := sum([int(pairs.get(key) or b"0") for key in accounts]):
            raise MadKVError(f"the accounts sum to {total}, not 0")

    def back_up() -> None:
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            if backup(Path(directory, "backup"), managers, force=True):
                raise MadKVError(output.getvalue())

    with BlockingClient(managers=managers, timeout=TIMEOUT_SECONDS) as store, TemporaryDirectory() as directory:
        calls: dict[str, Callable[[], object]] = {
            "get_many": lambda: check(store.get_many(accounts)),
            "scan": lambda: check(dict(store.scan(min(accounts), max(accounts)))),
            "backup": back_up,
        }
        return {name: [timed(call) for _ in range(repeats)] for name, call in calls.items()}


def measure(cluster: Cluster, options: argparse.Namespace) -> bool:
    """Print all results. Return whether the bounds are met."""
    managers = cluster.address
    prefixes = [ranges[0][0] + b"!" for ranges in cluster.partition_map().ranges()]
    accounts = [prefix + b"%d" % number for number in range(ACCOUNTS_PER_PARTITION) for prefix in prefixes]
    shared, ready = prefixes[-1] + b"shared", b"~ready"
    for clients in (1, options.clients):
        rate = asyncio.run(transfer_rate(managers, accounts[:2], clients, options.seconds))
        print(f"{clients} on two accounts: {rate:,.0f} transfers/s", flush=True)
    if not options.threads:
        return True
    shares = [share for at in range(PROCESSES) if (share := len(range(at, options.threads, PROCESSES)))]
    with (
        ProcessPoolExecutor(len(shares) + 1, get_context("spawn")) as processes,
        BlockingClient(managers=managers, timeout=TIMEOUT_SECONDS) as store,
    ):
        loads = [processes.submit(transact_until_stopped, managers, accounts, shared, each, ready) for each in shares]
        try:
            while int(store.get(ready) or b"0") < options.threads and not any(each.done() for each in loads):
                time.sleep(0.1)  # poll until the other processes have started their threads
            started = time.monotonic()
            durations = processes.submit(read_from_afar, managers, accounts, options.repeats).result()
            durations["put"] = [timed(partial(store.put, shared, b"%d" % each)) for each in range(options.repeats)]
        finally:
            store.put(STOP, b"")
        rate = sum([each.result() for each in loads]) / (time.monotonic() - started)
    print(f"{options.threads} threads on {len(accounts)} accounts: {rate:,.0f} transfers/s")
    for name, seconds in durations.items():
        verdict = "kept" if max(seconds) <= SECONDS_MAX[name] else "NOT KEPT"
        print(
            f"{name}: {median(seconds):.2f} s in the median and {max(seconds):.2f} s at most; "
            f"bound: {SECONDS_MAX[name]:g} s: {verdict}"
        )
    return judge_time(options, all(max(seconds) <= SECONDS_MAX[name] for name, seconds in durations.items()))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--clients", type=whole, default=50, help="clients on two accounts (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each rate (default: %(default)s)")
    parser.add_argument("--threads", type=whole, default=48, help="0 measures only the rates (default: %(default)s)")
    parser.add_argument("--repeats", type=whole, default=3, help="calls of each kind (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of each partition (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if not (options.clients and options.repeats and options.seconds > 0):
        parser.error("clients, repeats and seconds must be more than 0")
    check_cluster(parser, options.rf)
    return measure_on_cluster("madkv contention", options.rf, lambda cluster: measure(cluster, options), PARTITIONS)


if __name__ == "__main__":
    run_tool(COMMAND, main)
