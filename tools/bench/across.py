"""Benchmark cross-partition transactions and scans: single-client latency, and the impact of scans on writers.

First, a single client alternates between Puts and transfers across two partitions. Then one client scans all accounts,
once while workers transfer money between random accounts and once while clients put continuously. Every scan must see
the correct total balance.
"""

import argparse
import asyncio
import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median

from madkv.client.aio import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.client.blocking.transactions import BlockingTransaction
from madkv.client.coordination.transactions import AsyncTransaction
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import Cluster, measure_on_cluster

COMMAND = "./justw bench::across"
PUTS_MAX = 2.5
"""Upper bound on the median latency of a two-partition transaction, as a multiple of the Put latency."""
WRITE_SECONDS_MAX = 0.25
"""Upper bound on the latency that a scan may add to a Put."""
PARTITIONS = 5
REPLICAS = 3
INITIAL_BALANCE = 100
BUSY_ACCOUNTS = 60
"""Number of accounts in the transfer workload."""


def account(number: int) -> bytes:
    """Return the key of an account. The leading digits determine its partition."""
    return b"user:" + (b"%05d" % number)[::-1]


def timed(call: Callable[[], object]) -> float:
    """Return how many seconds a call takes."""
    started = time.perf_counter()
    call()
    return time.perf_counter() - started


def measure_single_client(cluster: Cluster, calls: int) -> bool:
    """Print single-client transaction and Put latencies. Return whether the bound is met."""
    owner = cluster.partition_map().partition_of
    one = account(0)
    other = next(key for key in map(account, range(10_000)) if owner(key) != owner(one))

    def move(txn: BlockingTransaction) -> None:
        balances = [int(txn.get(key) or b"0") for key in (one, other)]
        txn.put(one, b"%d" % (balances[0] - 1))
        txn.put(other, b"%d" % (balances[1] + 1))

    with BlockingClient(managers=cluster.address) as store:
        seconds: dict[Callable[[], object], list[float]] = {
            lambda: store.put(one, b"%d" % INITIAL_BALANCE): [],
            lambda: [store.put(key, b"%d" % INITIAL_BALANCE) for key in (one, other)]: [],
            lambda: store.transact(move): [],
        }
        for _ in range(calls // 10):
            for call, durations in seconds.items():
                durations += [timed(call) for _ in range(10)]
    put, both, transaction = map(median, seconds.values())
    is_met = transaction <= PUTS_MAX * put
    print(
        f"alone: a Put takes {1000 * put:.2f} ms, a transaction over two partitions {1000 * transaction:.2f} ms: "
        f"{transaction / put:.1f} times as long; bound: {PUTS_MAX}: {'kept' if is_met else 'NOT KEPT'}; "
        f"a Put in each of the two, without reads, takes {both / put:.1f} times as long"
    )
    return is_met


def work(managers: str, workers: int, accounts: int, moves: bool, seconds: float) -> list[float]:
    """Run `workers` clients for `seconds`, transferring money or putting unrelated keys. Return all latencies."""
    deadline = time.monotonic() + seconds
    durations: list[float] = []

    async def worker(store: AsyncClient) -> None:
        while not durations or time.monotonic() < deadline:  # even a very short run has a result
            started = time.monotonic()
            one, other = map(account, random.sample(range(accounts), 2))

            async def move(txn: AsyncTransaction, one: bytes = one, other: bytes = other) -> None:
                balances = [int(await txn.get(key) or b"0") for key in (one, other)]
                txn.put(one, b"%d" % (balances[0] - 1))
                txn.put(other, b"%d" % (balances[1] + 1))

            await (store.transact(move) if moves else store.put(one + b" name", b"x"))
            durations.append(time.monotonic() - started)

    async def run_workers() -> None:
        async with AsyncClient(managers=managers) as store:
            await asyncio.gather(*[worker(store) for _ in range(workers)])

    asyncio.run(run_workers())
    return durations


def measure_scans(cluster: Cluster, workers: int, accounts: int, moves: bool, options: argparse.Namespace) -> bool:
    """Scan all accounts under load and print the results. Return whether the bounds are met."""
    seconds = options.seconds
    with (
        ProcessPoolExecutor(1, get_context("spawn")) as processes,
        BlockingClient(managers=cluster.address) as store,
    ):
        quiet: list[float] = []
        busy: list[float] = []
        for each, scans in ((quiet, False), (busy, True)):
            working = processes.submit(work, cluster.address, workers, accounts, moves, seconds)
            durations: list[float] = []
            totals: set[int] = set()
            while not working.done():
                time.sleep(0.1)  # pause between scans, as a reporting job would
                if scans:
                    started = time.perf_counter()
                    pairs = store.scan(b"", b"\xff")
                    durations.append(time.perf_counter() - started)
                    totals.add(sum(int(value) for key, value in pairs if not key.endswith(b" name")))
            each += working.result()
    is_correct = totals == {INITIAL_BALANCE * accounts}
    print(
        f"{workers} {'workers move money' if moves else 'clients put'}: {len(durations)} scans of {accounts:,} "
        f"accounts take {median(durations):.2f} s in the median and {max(durations):.2f} s at most; "
        f"{len(busy) / seconds:.0f} calls/s and {max(busy):.2f} s at most; "
        f"without scans {len(quiet) / seconds:.0f} calls/s and {max(quiet):.2f} s; "
        f"{'all money found' if is_correct else f'WRONG TOTALS: {totals}'}"
    )
    return judge_time(options, moves or max(busy) <= max(quiet) + WRITE_SECONDS_MAX) and is_correct


def measure(cluster: Cluster, options: argparse.Namespace) -> bool:
    """Print all results. Return whether the bounds are met."""
    are_met = [judge_time(options, measure_single_client(cluster, options.calls))]
    for accounts, workers, moves in ((BUSY_ACCOUNTS, 40, True), (10_000, 10, False)):

        async def fill(accounts: int = accounts) -> None:
            async with AsyncClient(managers=cluster.address) as store:
                await asyncio.gather(
                    *[store.put(account(number), b"%d" % INITIAL_BALANCE) for number in range(accounts)]
                )

        asyncio.run(fill())
        are_met.append(measure_scans(cluster, workers, accounts, moves, options))
    return all(are_met)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--calls", type=whole, default=500, help="single-client calls per kind (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of the load (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if options.calls < 10 or not options.seconds > 0:
        parser.error("calls must be at least 10, and seconds must be positive")
    return measure_on_cluster("madkv across", REPLICAS, lambda cluster: measure(cluster, options), PARTITIONS)


if __name__ == "__main__":
    run_tool(COMMAND, main)
