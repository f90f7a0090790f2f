"""Transactions and scans over several partitions: what one client pays, and what scans cost busy writers.

First, one client alone moves money between two partitions, and puts in between. Then workers move money between random
accounts, and other clients put without a pause, while one client scans all accounts. Each scan must find all money.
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
from madkv.client.coordination.blocking import BlockingTransaction
from madkv.client.coordination.transactions import AsyncTransaction
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole
from tools.harness.cluster import Cluster, measure_on_cluster

COMMAND = "./justw bench::across"
PUTS_MAX = 2.5
"""The bound for the median time of a transaction over two partitions, as a multiple of that of a Put."""
WRITE_SECONDS_MAX = 0.25
"""The bound for what a scan may add to the time of a Put."""
PARTITIONS = 5
REPLICAS = 3
MONEY = 100
BUSY_ACCOUNTS = 60
"""The accounts between which the workers move money."""


def account(number: int) -> bytes:
    """Return the key of an account. The first digits decide to which partition it belongs."""
    return b"user:" + (b"%05d" % number)[::-1]


def timed(call: Callable[[], object]) -> float:
    """Return how many seconds a call takes."""
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def measure_alone(cluster: Cluster, calls: int) -> bool:
    """Print what a transaction costs next to a Put, with one client. Return whether the bound is kept."""
    owner = cluster.partition_map().partition_of
    one = account(0)
    other = next(key for key in map(account, range(10_000)) if owner(key) != owner(one))

    def move(txn: BlockingTransaction) -> None:
        balances = [int(txn.get(key) or b"0") for key in (one, other)]
        txn.put(one, b"%d" % (balances[0] - 1))
        txn.put(other, b"%d" % (balances[1] + 1))

    with BlockingClient(managers=cluster.address) as store:
        seconds: dict[Callable[[], object], list[float]] = {
            lambda: store.put(one, b"%d" % MONEY): [],
            lambda: [store.put(key, b"%d" % MONEY) for key in (one, other)]: [],
            lambda: store.transact(move): [],
        }
        for _ in range(calls // 10):
            for call, took in seconds.items():
                took += [timed(call) for _ in range(10)]
    put, both, transaction = map(median, seconds.values())
    is_kept = transaction <= PUTS_MAX * put
    print(
        f"alone: a Put takes {1000 * put:.2f} ms, a transaction over two partitions {1000 * transaction:.2f} ms: "
        f"{transaction / put:.1f} times as long; bound: {PUTS_MAX}: {'kept' if is_kept else 'NOT KEPT'}; "
        f"a Put in each of the two, without reads, takes {both / put:.1f} times as long"
    )
    return is_kept


def work(managers: str, workers: int, accounts: int, moves: bool, seconds: float) -> list[float]:
    """Let so many clients move money, or put what is not money, for a time. Return how long each call took."""
    ends, took = time.monotonic() + seconds, []

    async def go_on(store: AsyncClient) -> None:
        while (began := time.monotonic()) < ends:
            one, other = map(account, random.sample(range(accounts), 2))

            async def move(txn: AsyncTransaction, one: bytes = one, other: bytes = other) -> None:
                balances = [int(await txn.get(key) or b"0") for key in (one, other)]
                txn.put(one, b"%d" % (balances[0] - 1))
                txn.put(other, b"%d" % (balances[1] + 1))

            await (store.transact(move) if moves else store.put(one + b" name", b"x"))
            took.append(time.monotonic() - began)

    async def together() -> None:
        async with AsyncClient(managers=managers) as store:
            await asyncio.gather(*[go_on(store) for _ in range(workers)])

    asyncio.run(together())
    return took


def measure_scans(cluster: Cluster, workers: int, accounts: int, moves: bool, seconds: float) -> bool:
    """Scan all accounts while clients work. Print the figures. Return whether the bounds are kept."""
    with (
        ProcessPoolExecutor(1, get_context("spawn")) as processes,
        BlockingClient(managers=cluster.address) as store,
    ):
        quiet: list[float] = []
        busy: list[float] = []
        for each, scans in ((quiet, False), (busy, True)):
            working = processes.submit(work, cluster.address, workers, accounts, moves, seconds)
            took: list[float] = []
            totals: set[int] = set()
            while not working.done():
                time.sleep(0.1)  # a pause between two scans, as in a program that reports totals
                if scans:
                    began = time.perf_counter()
                    pairs = store.scan(b"", b"\xff")
                    took.append(time.perf_counter() - began)
                    totals.add(sum(int(value) for key, value in pairs if not key.endswith(b" name")))
            each += working.result()
    is_kept = totals == {MONEY * accounts} and (moves or max(busy) <= max(quiet) + WRITE_SECONDS_MAX)
    print(
        f"{workers} {'workers move money' if moves else 'clients put'}: {len(took)} scans of {accounts:,} accounts "
        f"take {median(took):.2f} s in the median and {max(took):.2f} s at most; {len(busy) / seconds:.0f} calls/s and "
        f"{max(busy):.2f} s at most; without scans {len(quiet) / seconds:.0f} calls/s and {max(quiet):.2f} s; "
        f"{'all money found' if totals == {MONEY * accounts} else f'WRONG TOTALS: {totals}'}"
    )
    return is_kept


def measure(cluster: Cluster, options: argparse.Namespace) -> bool:
    """Print all figures. Return whether the bounds are kept."""
    are_kept = [measure_alone(cluster, options.calls)]
    for accounts, workers, moves in ((BUSY_ACCOUNTS, 40, True), (10_000, 10, False)):

        async def fill(accounts: int = accounts) -> None:
            async with AsyncClient(managers=cluster.address) as store:
                await asyncio.gather(*[store.put(account(number), b"%d" % MONEY) for number in range(accounts)])

        asyncio.run(fill())
        are_kept.append(measure_scans(cluster, workers, accounts, moves, options.seconds))
    return all(are_kept)


def main(argv: Sequence[str] | None = None) -> int:
    """Measure; return the exit status, 1 if a bound is not kept."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--calls", type=whole, default=500, help="of each kind, for one client (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="how long others work (default: %(default)s)")
    options = parser.parse_args(argv)
    if options.calls < 10 or not options.seconds > 0:
        parser.error("there must be 10 calls and some seconds")
    return measure_on_cluster("madkv across", REPLICAS, lambda cluster: measure(cluster, options), PARTITIONS)


if __name__ == "__main__":
    run_tool(COMMAND, main)
