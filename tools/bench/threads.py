"""Compare the throughput of threads sharing one blocking client with that of one client per thread.

Each thread puts, gets, swaps and deletes its own keys, so it can predict every response. The two setups alternate.
"""

import argparse
import random
import statistics
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from madkv.client.blocking import BlockingClient
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.verdict import judge_time
from tools.harness.cluster import measure_on_cluster

COMMAND = "./justw bench::threads"
RATIO_MIN = 0.8
"""Lower bound on shared-client throughput, relative to one client per thread."""
KEYS = 10
"""Keys per thread."""


def call(store: BlockingClient, thread: int, calls: int, seed: int) -> int:
    """Make `calls` calls and return the number of incorrect responses."""
    rng = random.Random(f"{seed} {thread}")
    pairs: dict[bytes, bytes | None] = {b"threads.%d.%d" % (thread, number): None for number in range(KEYS)}
    for key in pairs:
        store.delete(key)
    wrong = 0
    for number in range(calls - KEYS):
        key, value = rng.choice(list(pairs)), b"%d.%d" % (thread, number)
        expected = pairs[key]
        kind = rng.randrange(6)
        if kind < 3:
            wrong += store.get(key) != expected
        elif kind == 3:
            wrong += store.put(key, value) != (expected is not None)
            pairs[key] = value
        elif kind == 4:
            wrong += store.swap(key, value) != expected
            pairs[key] = value
        else:
            wrong += store.delete(key) != (expected is not None)
            pairs[key] = None
    return wrong


def run(managers: str, clients: int, options: argparse.Namespace, seed: int) -> tuple[float, int]:
    """Run the threads on `clients` clients. Return calls per second and the number of incorrect responses."""
    with ExitStack() as stack, ThreadPoolExecutor(options.threads) as threads:
        stores = [stack.enter_context(BlockingClient(managers=managers)) for _ in range(clients)]
        calls = options.calls // options.threads
        started = time.monotonic()
        running = [
            threads.submit(call, stores[thread % clients], thread, calls, seed) for thread in range(options.threads)
        ]
        wrong = sum(each.result() for each in running)
        return calls * options.threads / (time.monotonic() - started), wrong


def measure(managers: str, options: argparse.Namespace) -> bool:
    """Print the results. Return whether the bounds are met."""
    ratios, wrong = [], 0
    for number in range(options.runs):
        speeds = {}
        for clients in (1, options.threads)[:: 1 if number % 2 else -1]:
            speeds[clients], more = run(managers, clients, options, number)
            wrong += more
        ratios.append(speeds[1] / speeds[options.threads])
        print(f"one client {speeds[1]:,.0f} calls/s, {options.threads} clients {speeds[options.threads]:,.0f} calls/s")
    is_fast = statistics.median(ratios) >= RATIO_MIN
    print(
        f"{options.threads} threads that share a client make {statistics.median(ratios):.2f} as many calls as with one "
        f"each; {wrong} wrong answers\nbounds: {RATIO_MIN:g}, no wrong answer: "
        f"{'kept' if is_fast and not wrong else 'NOT KEPT'}"
    )
    return judge_time(options, is_fast) and not wrong


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--threads", type=whole, default=16, help="number of threads (default: %(default)s)")
    parser.add_argument("--calls", type=whole, default=100_000, help="total calls per run (default: %(default)s)")
    parser.add_argument("--runs", type=whole, default=3, help="runs to take the median of (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if options.threads < 2 or options.runs < 1 or options.calls < 2 * KEYS * options.threads:
        parser.error(f"at least 1 run, 2 threads and {2 * KEYS} calls per thread are required")
    check_cluster(parser, options.rf)
    return measure_on_cluster("madkv threads", options.rf, lambda cluster: measure(cluster.address, options))


if __name__ == "__main__":
    run_tool(COMMAND, main)
