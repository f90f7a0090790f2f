"""Measure the overhead that idle watches impose on a writer.

One client writes to a single-partition cluster, alternately without and with watches. Because machine speed drifts,
each run with watches is compared with the mean of the runs before and after it. Each watch has its own client, hence
its own connection, and covers an empty range.
"""

import argparse
import asyncio
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence

from madkv.client.aio import AsyncClient
from madkv.client.coordination.watches import Change
from madkv.node.process import raise_file_limit
from tools.common.checkout import ROOT
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import Cluster, measure_on_cluster

COMMAND = "./justw bench::watchers"
GROUP = "s0"
COST_MAX = 0.10
"""Upper bound on the fraction of write throughput lost to watches."""
IN_FLIGHT = 1, 64
FILES = 100
"""File descriptors that a process needs in addition to its connections."""


async def hold(managers: str, count: int) -> None:
    """Hold `count` watches at low priority, since real watchers would run on other machines."""
    os.nice(19)
    raise_file_limit(count + FILES)

    async def follow(number: int) -> Change:
        async with AsyncClient(managers=managers, notice=lambda line: None) as store:
            return await anext(change async for change in store.watch(prefix=b"watched.%d." % number) if change.key)

    changes = await asyncio.gather(*map(follow, range(count)))
    raise AssertionError(f"unexpected changes in unwritten ranges: {changes}")


async def write(managers: str, in_flight: int, seconds: float) -> float:
    """Write for `seconds` and return writes per second."""
    async with AsyncClient(managers=managers) as store:
        await store.put(b"written", b"")
        numbers = itertools.count()
        deadline = time.monotonic() + seconds

        async def put() -> None:
            while time.monotonic() < deadline:
                number = next(numbers)
                await store.put(b"written.%d" % (number % 1000), b"%0100d" % number)

        await asyncio.gather(*[put() for _ in range(in_flight)])
        return next(numbers) / seconds


def waiting(cluster: Cluster) -> int:
    """Return the number of watches pending at the leader."""
    leader = cluster.leader(GROUP)
    status = None if leader is None else cluster.statuses([leader])[leader]
    return 0 if status is None else int(status["watches"])


def measure(cluster: Cluster, options: argparse.Namespace) -> bool:
    """Print all results. Return whether the bound is met."""
    without: dict[int, list[float]] = {each: [] for each in IN_FLIGHT}
    watched: dict[int, list[float]] = {each: [] for each in IN_FLIGHT}

    def add_to(speeds: dict[int, list[float]]) -> None:
        for each in IN_FLIGHT:
            speeds[each].append(asyncio.run(write(cluster.address, each, options.seconds)))

    asyncio.run(write(cluster.address, max(IN_FLIGHT), options.seconds))  # warm-up
    add_to(without)
    for _ in range(options.runs):
        words = "tools.bench.watchers", f"count={options.count}", f"hold={cluster.address}"
        with subprocess.Popen([sys.executable, "-m", *words], cwd=ROOT) as watchers:
            try:
                cluster.wait_until(lambda: waiting(cluster) >= options.count, f"{options.count} watches")
                add_to(watched)
            finally:
                watchers.kill()
        cluster.wait_until(lambda: not waiting(cluster), "all watches to close")
        add_to(without)
    is_met = True
    for each in IN_FLIGHT:
        around = [statistics.mean(two) for two in itertools.pairwise(without[each])]
        found = list(zip(around, watched[each], strict=True))
        cost = statistics.median(1 - with_them / without_them for without_them, with_them in found)
        is_met &= cost <= COST_MAX
        speeds = [statistics.median(speeds) for speeds in zip(*found, strict=True)]
        print(
            "  each run:", ", ".join(f"{without_them:,.0f} and {with_them:,.0f}" for without_them, with_them in found)
        )
        print(
            f"{each} in flight: {speeds[0]:,.0f} writes/s, {speeds[1]:,.0f} with {options.count:,} watches; cost "
            f"{cost:.1%}, bound {COST_MAX:.0%}: {'kept' if cost <= COST_MAX else 'NOT KEPT'}",
            flush=True,
        )
    return judge_time(options, is_met)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if the bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--count", type=whole, default=1000, help="number of watches (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    parser.add_argument("--runs", type=whole, default=5, help="runs to take the median of (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each run (default: %(default)s)")
    parser.add_argument("--hold", help=argparse.SUPPRESS)
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if min(options.count, options.runs) < 1 or not options.seconds > 0:
        parser.error("count, runs and seconds must be more than 0")
    check_cluster(parser, options.rf)
    if options.hold:
        asyncio.run(hold(options.hold, options.count))
    return measure_on_cluster("madkv watchers", options.rf, lambda cluster: measure(cluster, options))


if __name__ == "__main__":
    run_tool(COMMAND, main)
