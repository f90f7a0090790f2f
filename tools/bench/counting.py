"""How fast many clients count in one key, by transactions and by `add`, and how long each increment takes.

All clients add to the same counter of a cluster with one partition. At the end, the counter must have counted each
increment once.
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
from tools.common.options import Parser, check_cluster, whole
from tools.harness.cluster import measure_on_cluster

COMMAND = "./justw bench::counting"
KEY = b"counter"
PER_SECOND_MIN = {"transactions": 100, "add": 2000}
SECONDS_MAX = 2.0
"""The bounds for 50 clients on two cores: all increments per second in each way, and the longest of them."""


class Counted(NamedTuple):
    """What some of the clients did."""

    seconds: list[float]
    """The time of each increment, except the first one of each client, which connects and opens a session."""
    tries: int
    per_second: float


def count(managers: str, clients: int, seconds_max: float, way: str) -> Counted:
    """Let so many clients count in this process for a time."""
    seconds: list[float] = []
    tries = 0
    ends = 0.0

    async def add(txn: AsyncTransaction) -> None:
        nonlocal tries
        tries += 1
        txn.put(KEY, b"%d" % (int(await txn.get(KEY) or b"0") + 1))

    async def go_on(store: AsyncClient) -> None:
        nonlocal tries
        while (began := time.monotonic()) < ends:
            if way == "add":
                await store.add(KEY)
                tries += 1
            else:
                await store.transact(add)
            seconds.append(time.monotonic() - began)

    async def together() -> float:
        nonlocal ends
        async with AsyncExitStack() as stack:
            stores = [await stack.enter_async_context(AsyncClient(managers=managers)) for _ in range(clients)]
            await asyncio.gather(*[store.add(KEY) for store in stores])
            began = time.monotonic()
            ends = began + seconds_max
            await asyncio.gather(*map(go_on, stores))
            return len(seconds) / (time.monotonic() - began)

    per_second = asyncio.run(together())
    return Counted(seconds, tries, per_second)


def measure(managers: str, options: argparse.Namespace) -> bool:
    """Print the figures. Return whether the bounds are kept."""
    shares = [options.clients // options.processes] * options.processes
    context = get_context("spawn")
    all_started = context.Barrier(len(shares))
    with (
        ProcessPoolExecutor(len(shares), context, all_started.wait) as processes,
        BlockingClient(managers=managers) as store,
    ):
        are_kept = []
        for way, per_second_min in PER_SECOND_MIN.items():
            store.put(KEY, b"%d" % -sum(shares))
            done = list(processes.map(count, repeat(managers), shares, repeat(options.seconds), repeat(way)))
            total = int(store.get(KEY) or b"0")
            seconds = sorted(each for part in done for each in part.seconds)
            per_second = sum(part.per_second for part in done)
            is_kept = total == len(seconds) and per_second >= per_second_min and seconds[-1] <= SECONDS_MAX
            are_kept.append(is_kept)
            print(
                f"{sum(shares)} clients in {len(shares)} processes, by {way}: {per_second:,.0f} increments/s, "
                f"each within {seconds[len(seconds) // 2]:.2f} s in the median and {seconds[-1]:.2f} s at most, "
                f"{sum(part.tries for part in done) / len(seconds):.1f} tries each; {len(seconds):,} made, "
                f"{total:,} counted\nbounds: {per_second_min} increments/s, {SECONDS_MAX:g} s, each counted once: "
                f"{'kept' if is_kept else 'NOT KEPT'}"
            )
    return all(are_kept)


def main(argv: Sequence[str] | None = None) -> int:
    """Measure; return the exit status, 1 if a bound is not kept."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--clients", type=whole, default=50, help="how many clients (default: %(default)s)")
    parser.add_argument("--processes", type=whole, default=1, help="which share them equally (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="how long they count (default: %(default)s)")
    options = parser.parse_args(argv)
    if not 1 <= options.processes <= options.clients or not options.seconds > 0:
        parser.error("clients, processes and seconds must be more than 0, and each process needs a client")
    check_cluster(parser, options.rf)
    return measure_on_cluster("madkv counting", options.rf, lambda cluster: measure(cluster.address, options))


if __name__ == "__main__":
    run_tool(COMMAND, main)
