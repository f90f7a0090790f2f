"""Benchmark a contended counter: throughput and latency of increments by transaction and by `add`.

All clients increment the same key on a single-partition cluster. The final value must reflect each increment exactly
once.
"""

import argparse
import asyncio
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from itertools import repeat
from multiprocessing import get_context
from typing import NamedTuple

from madkv.client.aio import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.client.coordination.transactions import AsyncTransaction
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import measure_on_cluster

COMMAND = "./justw bench::counting"
KEY = b"counter"
PER_SECOND_MIN = {"transactions": 100, "add": 2000}
SECONDS_MAX = 2.0
"""Bounds for 50 clients on two cores: minimum total throughput per method, and maximum increment latency."""


class Counted(NamedTuple):
    """Results of the clients in one process."""

    seconds: list[float]
    """Latency of each increment, except each client's first, which connects and opens a session."""
    attempts: int
    per_second: float


def count(managers: str, clients: int, seconds_max: float, method: str) -> Counted:
    """Run `clients` incrementing clients in this process for `seconds_max`."""
    seconds: list[float] = []
    attempts = 0
    deadline = 0.0

    async def add(txn: AsyncTransaction) -> None:
        nonlocal attempts
        attempts += 1
        txn.put(KEY, b"%d" % (int(await txn.get(KEY) or b"0") + 1))

    async def worker(store: AsyncClient) -> None:
        nonlocal attempts
        while not seconds or time.monotonic() < deadline:  # even a very short run has a result
            started = time.monotonic()
            if method == "add":
                await store.add(KEY)
                attempts += 1
            else:
                await store.transact(add)
            seconds.append(time.monotonic() - started)

    async def run_workers() -> float:
        nonlocal deadline
        async with AsyncExitStack() as stack:
            stores = [await stack.enter_async_context(AsyncClient(managers=managers)) for _ in range(clients)]
            await asyncio.gather(*[store.add(KEY) for store in stores])
            started = time.monotonic()
            deadline = started + seconds_max
            await asyncio.gather(*map(worker, stores))
            return len(seconds) / (time.monotonic() - started)

    per_second = asyncio.run(run_workers())
    return Counted(seconds, attempts, per_second)


def measure(managers: str, options: argparse.Namespace) -> bool:
    """Print the results. Return whether the bounds are met."""
    shares = [options.clients // options.processes] * options.processes
    context = get_context("spawn")
    all_started = context.Barrier(len(shares))
    with (
        ProcessPoolExecutor(len(shares), context, all_started.wait) as processes,
        BlockingClient(managers=managers) as store,
    ):
        are_met = []
        for method, per_second_min in PER_SECOND_MIN.items():
            store.put(KEY, b"%d" % -sum(shares))
            done = list(processes.map(count, repeat(managers), shares, repeat(options.seconds), repeat(method)))
            total = int(store.get(KEY) or b"0")
            seconds = sorted(each for part in done for each in part.seconds)
            per_second = sum(part.per_second for part in done)
            is_correct, is_fast = total == len(seconds), per_second >= per_second_min and seconds[-1] <= SECONDS_MAX
            print(
                f"{sum(shares)} clients in {len(shares)} processes, by {method}: {per_second:,.0f} increments/s, "
                f"each within {seconds[len(seconds) // 2]:.2f} s in the median and {seconds[-1]:.2f} s at most, "
                f"{sum(part.attempts for part in done) / len(seconds):.1f} tries each; {len(seconds):,} made, "
                f"{total:,} counted\nbounds: {per_second_min} increments/s, {SECONDS_MAX:g} s, each counted once: "
                f"{'kept' if is_correct and is_fast else 'NOT KEPT'}"
            )
            are_met.append(judge_time(options, is_fast) and is_correct)
    return all(are_met)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--clients", type=whole, default=50, help="number of clients (default: %(default)s)")
    parser.add_argument("--processes", type=whole, default=1, help="client processes (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each run (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if not 1 <= options.processes <= options.clients or not options.seconds > 0:
        parser.error("clients, processes and seconds must be more than 0, and each process needs a client")
    check_cluster(parser, options.rf)
    return measure_on_cluster("madkv counting", options.rf, lambda cluster: measure(cluster.address, options))


if __name__ == "__main__":
    run_tool(COMMAND, main)
