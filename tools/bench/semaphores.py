"""Measure how a semaphore's throughput depends on the number of waiters.

Each waiter has its own client, and acquires and releases a permit in a loop. Because machine speed drifts, each run
with many waiters is compared with the mean of the runs with 10 waiters before and after it.
"""

import argparse
import asyncio
import itertools
import statistics
import time
from collections.abc import Sequence

from madkv.client.aio import AsyncClient
from madkv.node.process import raise_file_limit
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import Cluster, measure_on_cluster

COMMAND = "./justw bench::semaphores"
FEW = 10
RATIO_MIN = 0.7
"""The minimum throughput with many waiters, as a fraction of the throughput with FEW waiters."""
FILES_PER_WAITER = 10


async def throughput(managers: str, waiters: int, count: int, seconds: float) -> float:
    """Return acquisitions per second. Measurement starts once every waiter has connected and held a permit."""
    acquisitions = 0
    is_running = True

    async def contend(is_warm: asyncio.Event) -> None:
        nonlocal acquisitions
        async with AsyncClient(managers=managers) as store:
            while is_running:
                async with store.semaphore(b"contended", count):
                    acquisitions += 1
                is_warm.set()

    async with asyncio.TaskGroup() as tasks:
        events = [asyncio.Event() for _ in range(waiters)]
        for event in events:
            tasks.create_task(contend(event))
        for event in events:
            await event.wait()
        before, started = acquisitions, time.monotonic()
        await asyncio.sleep(seconds)
        is_running = False
        return (acquisitions - before) / (time.monotonic() - started)


def measure(cluster: Cluster, options: argparse.Namespace) -> bool:
    """Print all results. Return whether the bound is met."""
    order = [FEW, *[options.waiters, FEW] * options.runs]
    rates = [asyncio.run(throughput(cluster.address, each, options.count, options.seconds)) for each in order]
    few, many = [statistics.mean(two) for two in itertools.pairwise(rates[::2])], rates[1::2]
    runs = list(zip(few, many, strict=True))
    ratio = statistics.median(with_many / with_few if with_few else 0 for with_few, with_many in runs)
    print("  each run:", ", ".join(f"{with_few:,.0f} and {with_many:,.0f}" for with_few, with_many in runs))
    print(
        f"{statistics.median(few):,.0f} acquisitions/s with {FEW} waiters, {statistics.median(many):,.0f} with "
        f"{options.waiters:,}; ratio {ratio:.2f}, bound {RATIO_MIN}: {'kept' if ratio >= RATIO_MIN else 'NOT KEPT'}"
    )
    return judge_time(options, ratio >= RATIO_MIN)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if the bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--waiters", type=whole, default=100, help="number of waiters (default: %(default)s)")
    parser.add_argument("--count", type=whole, default=3, help="number of permits (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    parser.add_argument("--runs", type=whole, default=5, help="runs to take the median of (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if min(options.waiters, options.count, options.runs) < 1 or not options.seconds > 0:
        parser.error("waiters, count, runs and seconds must be more than 0")
    check_cluster(parser, options.rf)
    raise_file_limit(FILES_PER_WAITER * (options.waiters + FEW))
    return measure_on_cluster("madkv semaphores", options.rf, lambda cluster: measure(cluster, options))


if __name__ == "__main__":
    run_tool(COMMAND, main)
