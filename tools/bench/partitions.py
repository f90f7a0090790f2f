"""Measure what `madkv start --partitions` gains, with pipelined Gets and Puts on uniformly chosen keys.

First, one machine with one partition and with two. Then the CPU time per call of each process, in a store of three
machines that all run on this host. From that follows an upper limit for three machines with four cores each.
"""

import argparse
import math
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from madkv.errors import MadKVError
from madkv.limits import PARTITIONS_MAX
from madkv.local.interrupts import interrupt_on_terminate
from madkv.model.addresses import parse_address
from madkv.model.node_id import NodeId
from madkv.operate.admin import transfer_to
from madkv.operate.admin_client import AdminClient
from madkv.status.query import ask_status
from tools.bench.comparison import table
from tools.bench.cpu import cpu_of
from tools.bench.disk import add_data
from tools.bench.pipelined import key_of
from tools.common.checkout import ROOT
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, numbers, whole
from tools.harness.machines import Machines

COMMAND = "./justw bench::partitions"
KINDS = {"put": "write", "get": "read"}
KEYS, VALUE_BYTES = 1200, 100
MACHINES, CORES = 3, 4
IN_FLIGHT_SATURATING, IN_FLIGHT_PER_PARTITION = 128, 16
"""Concurrent calls: per client on one machine, and per partition on three."""
LOADING_SECONDS_MAX = 60.0


@contextmanager
def running_store(data: Path, machines: int, partitions: int) -> Iterator[Machines]:
    """Run a store whose partitions have equal shares of the keys, and whose leaders are spread and stay."""
    splits = b",".join(key_of(KEYS * each // partitions) for each in range(1, partitions)).decode()
    with (
        tempfile.TemporaryDirectory(prefix="madkv-partitions-", dir=data) as root,
        Machines(Path(root), machines, partitions=partitions, splitting=("--splits", splits)) as store,
    ):
        store.grow(machines)
        if machines > 1:
            admin = AdminClient(store.address)
            for partition in range(partitions):
                transfer_to(NodeId(partition, partition % machines), admin)
        yield store


def totals(store: Machines) -> dict[str, float]:
    """Return the servers' calls by kind, and the CPU seconds of the leaders, the followers and the parents."""
    found = defaultdict[str, float](float)
    for machine in store.machines:
        (host, port), (parent, *children) = parse_address(store.shape.address(machine)), store.processes(machine)
        found["parent"] += cpu_of([parent.pid] if children else [])
        for server in children or [parent]:
            partition = _partition_of(server) if children else 0
            status = ask_status(f"s{partition}@{host}:{port + (1 + partition) * bool(children)}")
            if isinstance(status, str):
                raise MadKVError(f"s{partition} on {machine} does not respond: {status or 'it may be overloaded'}")
            found[status["role"]] += cpu_of([server.pid])
            for kind in KINDS:
                found[kind] += sum(status["calls"][kind])
            found["terms"] += status["term"]
    return found


def _partition_of(child: psutil.Process) -> int:
    words = child.cmdline()
    return int(words[words.index("madkv.machine.child") + 1][1:].partition(".")[0])


def measure(store: Machines, kind: str, clients: int, in_flight: int, seconds: float) -> dict[str, float]:
    """Return the calls per second, and the CPU microseconds per call by role, once all clients have stored the keys."""
    command = [sys.executable, "-m", "tools.bench.pipelined", "madkv", store.address, f"--kind={KINDS[kind]}"]
    command += [f"--size={VALUE_BYTES}", f"--keys={KEYS}", f"--in-flight={in_flight}"]
    command += [f"--seconds={seconds + LOADING_SECONDS_MAX}"]
    loaded = totals(store)["put"] + clients * KEYS
    with ExitStack() as stack:
        processes = [stack.enter_context(subprocess.Popen(command, cwd=ROOT)) for _ in range(clients)]
        for process in processes:
            stack.callback(process.kill)
        store.wait_until(lambda: totals(store)["put"] >= loaded, "the clients' keys", LOADING_SECONDS_MAX)
        pids = [process.pid for process in processes]
        before, began, clients_before = totals(store), time.monotonic(), cpu_of(pids)
        time.sleep(seconds)  # the measured interval, which a slow sync can outlast
        store.wait_until(lambda: totals(store)[kind] > before[kind], "a call to complete")
        after, ended, clients_after = totals(store), time.monotonic(), cpu_of(pids)
        calls = after[kind] - before[kind]
        if any(process.poll() is not None for process in processes) or after["terms"] != before["terms"]:
            raise MadKVError("a client failed, or a leader changed: this host may be overloaded")
    cpu = {role: after[role] - before[role] for role in ("leader", "follower", "parent")}
    cpu["client"] = clients_after - clients_before
    return {role: each / calls * 1e6 for role, each in cpu.items()} | {"rate": calls / (ended - began)}


def calculated_rate(partitions: int, leader_us: float, follower_us: float) -> float:
    """Return the calls per second at which a leader fills its core, or the busiest machine all of its cores."""
    led = math.ceil(partitions / MACHINES)
    machine_us = (led * leader_us + (partitions - led) * follower_us) / partitions
    return 1e6 / max(leader_us / partitions, machine_us / CORES, 1e-3)


def scaling(options: argparse.Namespace) -> str:
    """Return the table for one machine."""
    rows = []
    for partitions in (1, 2):
        with running_store(options.data, 1, partitions) as store:
            for kind in KINDS:
                found = measure(store, kind, options.clients, IN_FLIGHT_SATURATING, options.seconds)
                cores = [f"{found[role] * found['rate'] / 1e6:.2f}" for role in ("leader", "client")]
                rows.append([kind, str(partitions), f"{found['rate']:,.0f}", f"{found['leader']:.0f}", *cores])
    return table(["", "partitions", "calls/s", "server, µs/call", "cores: servers", "clients"], sorted(rows))


def cpu_per_call(options: argparse.Namespace) -> str:
    """Return the table for three machines."""
    rows = []
    for partitions in options.partitions:
        with running_store(options.data, MACHINES, partitions) as store:
            for kind in KINDS:
                in_flight = math.ceil(IN_FLIGHT_PER_PARTITION * partitions / options.clients)
                found = measure(store, kind, options.clients, in_flight, options.seconds)
                leader, follower = found["leader"], found["follower"] / (MACHINES - 1)
                figures = leader, follower, found["parent"] / MACHINES, found["client"], found["rate"]
                limit = round(calculated_rate(partitions, leader, follower), -2)
                rows.append([kind, str(partitions), *(f"{each:,.0f}" for each in (*figures, limit))])
    head = ["", "partitions", "µs/call: leader", "a follower", "a parent", "client", "calls/s here", "calculated"]
    return table(head, sorted(rows, key=lambda row: row[0]))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="length of each measurement (default: %(default)s)")
    parser.add_argument("--clients", type=whole, default=2, help="client processes (default: %(default)s)")
    parser.add_argument(
        "--partitions",
        type=numbers(1, PARTITIONS_MAX),
        default="1,3,12",
        help="numbers of partitions for the CPU time per call (default: %(default)s)",
    )
    add_data(parser)
    options = parser.parse_args(argv)
    if not (0 < options.seconds < math.inf and options.clients > 0):
        parser.error("seconds and clients must be more than 0")
    interrupt_on_terminate()
    try:
        print(f"One machine, and {options.clients} client processes, on {psutil.cpu_count()} cores", flush=True)
        print(scaling(options), flush=True)
        print(
            f"\nThree machines on this host, with {IN_FLIGHT_PER_PARTITION} calls in flight per partition", flush=True
        )
        print(cpu_per_call(options))
    except (MadKVError, OSError) as error:
        complain(f"{COMMAND}: {error}")
        return 1
    print(f"The last column is a calculation: the most that the CPU of {MACHINES} machines with {CORES} cores allows.")
    return 0


if __name__ == "__main__":
    run_tool(COMMAND, main)
