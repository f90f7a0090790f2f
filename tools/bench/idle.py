"""Measure the cost of an idle store: wake-ups, CPU time and memory per process.

A wake-up is a voluntary context switch as counted by the kernel. Memory is the proportional set size, which divides
shared pages among processes. Three deployments are measured in sequence: one machine (`madkv start`), the same store on
three machines, and a cluster of three managers and three replicas.
"""

import argparse
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from madkv.errors import MadKVError
from madkv.limits import KIB, MIB
from madkv.local.interrupts import interrupt_on_terminate
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser
from tools.harness.cluster import Cluster
from tools.harness.machines import Machines

COMMAND = "./justw bench::idle"
REPLICAS = 3


def usage(pid: int) -> tuple[int, float]:
    """Return the wake-ups and the CPU seconds of a process so far."""
    wakes, nanoseconds = 0, 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        (line,) = (line for line in (thread / "status").read_text().splitlines() if line.startswith("voluntary_"))
        wakes += int(line.split()[1])
        nanoseconds += int((thread / "schedstat").read_text().split()[0])
    return wakes, nanoseconds / 1e9


def memory_bytes(pid: int) -> int:
    """Return the proportional set size of a process."""
    (line,) = (line for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines() if line.startswith("Pss:"))
    return int(line.split()[1]) * KIB


def measure(cluster: Cluster, options: argparse.Namespace) -> None:
    """Print the resource usage of an idle cluster's processes."""
    time.sleep(options.settle)
    pids = {str(node): pid for node in cluster.shape.nodes() if (pid := cluster.pid(node))}
    before = {process: usage(pid) for process, pid in pids.items()}
    started = time.monotonic()
    time.sleep(options.seconds)
    seconds = time.monotonic() - started

    def show(name: str, figures: Sequence[float]) -> None:
        wakes, cpu, memory = figures
        print(f"{name:<15} {wakes:6.1f} wake-ups/s  {cpu:7.2%} of a core  {memory / MIB:4.0f} MiB", flush=True)

    rows = []
    for process, pid in pids.items():
        wakes, cpu = ((now - was) / seconds for now, was in zip(usage(pid), before[process], strict=True))
        rows.append((wakes, cpu, memory_bytes(pid)))
        show(f"  {process}", rows[-1])
    show(f"{len(pids)} process{'es' * (len(pids) > 1)}", [sum(column) for column in zip(*rows, strict=True)])


def main(argv: Sequence[str] | None = None) -> int:
    """Run all measurements and return the exit status."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="duration of each measurement (default: %(default)s)"
    )
    parser.add_argument(
        "--settle", type=float, default=5.0, help="seconds to wait before measuring (default: %(default)s)"
    )
    options = parser.parse_args(argv)
    if not options.seconds > 0 or options.settle < 0:
        parser.error("seconds must be positive, and settle must not be negative")
    interrupt_on_terminate()
    try:
        with tempfile.TemporaryDirectory(prefix="madkv-idle-") as root:
            with Machines(Path(root) / "store", REPLICAS) as store:
                measure(store, options)
                store.grow(REPLICAS)
                measure(store, options)
            with Cluster.local(Path(root), 1, REPLICAS, REPLICAS) as cluster:
                measure(cluster, options)
        return 0
    except MadKVError as error:
        complain(f"madkv idle: {error}")
        return 1


if __name__ == "__main__":
    run_tool(COMMAND, main)
