"""Measure CPU time per call in the line client and the server, and the line client's start-up time.

CPU time is user plus system time as accounted by the kernel, over a mix of half GET and half SWAP (110 bytes) on 1,000
records. The loop is closed: each client is sent its next line once the previous response has arrived.
"""

import argparse
import random
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence

import psutil

from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.verdict import judge_time
from tools.harness.fleet import Fleet
from tools.harness.service import Service

RECORDS = 1000
RECORD_BYTES = 1080
UPDATE_BYTES = 110
CLIENT_US_MAX = 120.0
SERVER_US_MAX = 80.0
START_MS_MAX = 150.0
REPLY_SECONDS_MAX = 30.0


class CallFailed(Exception):
    """A client failed to respond correctly."""


def cpu_seconds(process: psutil.Process) -> float:
    """Return the user plus system time of a process so far."""
    times = process.cpu_times()
    return float(times.user + times.system)


def cpu_of(pids: Iterable[int]) -> float:
    """Return the total CPU seconds of the processes, ignoring any that have exited."""
    total = 0.0
    for pid in pids:
        try:
            total += cpu_seconds(psutil.Process(pid))
        except psutil.NoSuchProcess:
            pass
    return total


def client_process(pid: int) -> psutil.Process:
    """Return the Python process of a client started by a recipe: its innermost descendant."""
    process = psutil.Process(pid)
    while children := process.children():
        process = children[0]
    return process


def exchange(fleet: Fleet, lines: Sequence[list[bytes]]) -> None:
    """Feed all clients concurrently, one line at a time each."""
    left = [iter(each) for each in lines]
    for number, mine in enumerate(left):
        fleet.send(number, next(mine))
    active = len(left)
    while active:
        completions = fleet.wait(REPLY_SECONDS_MAX)
        if not completions:
            raise CallFailed(f"no response within {REPLY_SECONDS_MAX:g} s")
        for completion in completions:
            if completion.reply is None:
                raise CallFailed(f"client {completion.client} exited: {fleet.clients[completion.client].stderr_lines}")
            line = next(left[completion.client], None)
            if line is None:
                active -= 1
            else:
                fleet.send(completion.client, line)


def measure(just: str, address: str, server: psutil.Process, clients: int, calls: int) -> tuple[float, float, float]:
    """Return client and server CPU microseconds per call, and calls per second, for this number of clients."""
    rng = random.Random(clients)
    update = bytes(rng.choices(range(ord("!"), 0x7F), k=UPDATE_BYTES))
    record = bytes(rng.choices(range(ord("!"), 0x7F), k=RECORD_BYTES))
    keys = [b"usertable_user%d" % number for number in range(RECORDS)]
    with Fleet([just, "p1::client", address], clients) as fleet:
        exchange(fleet, [[b"PUT %b %b" % (key, record) for key in keys[number::clients]] for number in range(clients)])
        lines = [
            [
                b"GET %b" % key if rng.random() < 0.5 else b"SWAP %b %b" % (key, update)
                for key in rng.choices(keys, k=calls // clients)
            ]
            for _ in range(clients)
        ]
        processes = [client_process(each.process.pid) for each in fleet.clients]
        before = [cpu_seconds(process) for process in (server, *processes)]
        started = time.monotonic()
        exchange(fleet, lines)
        seconds = time.monotonic() - started
        used = [cpu_seconds(process) - was for process, was in zip((server, *processes), before, strict=True)]
    made = sum(map(len, lines))
    return sum(used[1:]) / made * 1e6, used[0] / made * 1e6, made / seconds


def start_milliseconds(just: str, address: str) -> float:
    """Time a `p1::client` that makes one call and exits."""
    started = time.monotonic()
    command = [just, "p1::client", address]
    answer = subprocess.run(command, input=b"GET a\nSTOP\n", stdout=subprocess.PIPE, check=True)
    if not answer.stdout.startswith(b"GET a "):
        raise CallFailed(f"the client answered {answer.stdout!r}")
    return (time.monotonic() - started) * 1000


def verdict(name: str, value: float, bound: float, unit: str) -> bool:
    """Print a value next to its bound. Return whether the bound is met."""
    kept = value <= bound
    print(f"  {name:<44} {value:8.1f} {unit}   bound {bound:g} {unit}: {'kept' if kept else 'NOT KEPT'}")
    return kept


def measure_all(options: argparse.Namespace) -> bool:
    """Run all measurements against a fresh server. Return whether every bound is met."""
    kept = True
    with Service.solo(options.just) as service:
        address = service.address
        server = client_process(service.pids[0])
        starts = [start_milliseconds(options.just, address) for _ in range(options.starts)]
        print(f"line client, medians (Python {sys.version.split()[0]}):")
        kept &= verdict("start of the recipe to its end after 2 answers", statistics.median(starts), START_MS_MAX, "ms")
        for clients in (1, 10):
            results = [measure(options.just, address, server, clients, options.calls) for _ in range(options.runs)]
            client_us, server_us, rate = (statistics.median(each) for each in zip(*results, strict=True))
            print(f"{clients} client(s), {options.calls:,} calls, half GET, half SWAP: {rate:,.0f} calls/s")
            kept &= verdict("line client, CPU a call", client_us, CLIENT_US_MAX, "us")
            kept &= verdict("server, CPU a call", server_us, SERVER_US_MAX, "us")
    return kept


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog="./justw bench::cpu", description=__doc__)
    parser.add_argument("--calls", type=whole, default=30_000, help="calls in each run (default: %(default)s)")
    parser.add_argument("--runs", type=whole, default=3, help="runs to take the median of (default: %(default)s)")
    parser.add_argument("--starts", type=whole, default=20, help="client starts (default: %(default)s)")
    parser.add_argument(
        "--just", default=shutil.which("just") or "just", help="the just program (default: %(default)s)"
    )
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if min(options.calls, options.runs, options.starts) < 1:
        parser.error("calls, runs and starts must be at least 1")
    interrupt_on_terminate()
    try:
        return 0 if judge_time(options, measure_all(options)) else 1
    except (CallFailed, MadKVError, subprocess.CalledProcessError) as error:
        complain(f"madkv cpu: {error}")
        return 1


if __name__ == "__main__":
    run_tool("madkv cpu", main)
