"""Measure `madkv import`, `export`, `backup`, `restore` and a restart: duration, CPU time and peak memory.

One store imports the pairs, exports them and is backed up. A second one is partitioned `--like` the backup, restores
it, and restarts. Memory is sampled, and excludes the pages of mapped files; the servers' figure is that of the largest.
"""

import argparse
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from madkv.errors import MadKVError
from madkv.limits import MIB, VALUE_BYTES_MAX
from madkv.local.interrupts import interrupt_on_terminate
from madkv.model.node_id import NodeId
from madkv.operate.backups.backup_file import verify
from madkv.shell.jsonl import format_line
from tools.bench.comparison import table
from tools.bench.cpu import cpu_of
from tools.bench.disk import add_data
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, numbers, whole
from tools.harness.machines import Machines

COMMAND = "./justw bench::backup"
HEADINGS = ["", "seconds", "CPU, s", "command", "servers", "MiB: command", "a server"]
SAMPLE_SECONDS = 0.05
START_SECONDS_MAX = 600.0


def write_pairs(path: Path, count: int, value_bytes: int) -> None:
    """Write a file for `madkv import`, in key order, as `madkv export` would."""
    rng = random.Random(1)
    with path.open("wb") as file:
        for number in range(count):
            file.write(format_line(b"user:%012d" % number, rng.randbytes(value_bytes).hex()[:value_bytes].encode(), 0))


def memory_mib(pid: int) -> float:
    """Return the resident memory of a process, without the pages of its files; 0 if it has exited."""
    with suppress(psutil.NoSuchProcess):
        memory = psutil.Process(pid).memory_info()
        return float(memory.rss - getattr(memory, "shared", 0)) / MIB
    return 0.0


def children_cpu() -> float:
    """Return the CPU seconds of all child processes that have been waited for."""
    times = psutil.Process().cpu_times()
    return float(times.children_user + times.children_system)


def server_pids(store: Machines) -> list[int]:
    """Return the ids of the store's processes."""
    return [process.pid for process in store.processes()]


def row(name: str, started: float, cpu: tuple[float, float], mib: tuple[float, float]) -> list[str]:
    """Return a row of the table. Each pair has the command's figure, and that of the servers."""
    seconds = [f"{each:.2f}" for each in (time.monotonic() - started, sum(cpu), *cpu)]
    return [name, *seconds, *(f"{each:.0f}" for each in mib)]


def measure(store: Machines, *words: str | Path) -> list[str]:
    """Run a `madkv` command, and return its row of the table. Raises MadKVError if it fails."""
    servers = server_pids(store)
    command = [sys.executable, "-m", "madkv.cli", *words, "--managers", store.address]
    started, servers_before, command_before = time.monotonic(), cpu_of(servers), children_cpu()
    command_mib = server_mib = 0.0
    with tempfile.TemporaryFile() as log, subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log) as process:
        try:
            while process.poll() is None:
                command_mib = max(command_mib, memory_mib(process.pid))
                server_mib = max(server_mib, *map(memory_mib, servers))
                time.sleep(SAMPLE_SECONDS)  # the sampling interval for peak memory
        finally:
            process.kill()
        if process.returncode:
            log.seek(0)
            raise MadKVError(f"`madkv {words[0]}` failed: {log.read().decode(errors='replace').strip()}")
    cpu = children_cpu() - command_before, cpu_of(servers) - servers_before
    return row(str(words[0]), started, cpu, (command_mib, server_mib))


def measure_start(store: Machines, name: str, machines: Sequence[NodeId]) -> list[str]:
    """Start machines, and return the row for the time until they serve. All their processes count as servers."""
    started, peak_mib = time.monotonic(), 0.0
    for machine in machines:
        store.log(machine).unlink(missing_ok=True)
        store.start(machine)

    def serve() -> bool:
        nonlocal peak_mib
        peak_mib = max([peak_mib, *map(memory_mib, server_pids(store))])
        return all(b"serving on" in store.log(machine).read_bytes() for machine in machines)

    store.wait_until(serve, name, START_SECONDS_MAX)
    return row(name, started, (0, cpu_of(server_pids(store))), (0, peak_mib))


def measure_all(root: Path, count: int, options: argparse.Namespace) -> list[list[str]]:
    """Return the rows of the table. Raises MadKVError if pairs were lost."""
    pairs, backup, again = root / "pairs.jsonl", root / "first.backup", root / "second.backup"
    write_pairs(pairs, count, options.size)
    with Machines(root / "first", options.rf) as store:
        store.grow(options.rf)
        rows = [measure(store, "import", pairs), measure(store, "export"), measure(store, "backup", backup)]
    store = Machines(root / "second", options.rf, partitions=options.partitions, splitting=("--like", str(backup)))
    try:
        rows.append(measure_start(store, "start --like" if options.partitions > 1 else "start", store.machines[:1]))
        store.grow(options.rf)
        rows.append(measure(store, "restore", backup))
        store.stop()
        rows.append(measure_start(store, "restart", store.machines))
        measure(store, "backup", again)
    finally:
        store.stop()
    if (restored := verify(again).pairs) != count:
        raise MadKVError(f"{restored:,} of {count:,} pairs were restored")
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument(
        "--pairs", type=numbers(1, 10**9), default="100000,1000000", help="numbers of pairs (default: %(default)s)"
    )
    parser.add_argument("--size", type=whole, default=100, help="bytes in a value (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=1, help="number of machines (default: %(default)s)")
    parser.add_argument("--partitions", type=whole, default=2, help="in the second store (default: %(default)s)")
    add_data(parser)
    options = parser.parse_args(argv)
    if not min(options.rf, options.partitions) > 0 or options.size > VALUE_BYTES_MAX:
        parser.error(f"rf and partitions must be more than 0, and size at most {VALUE_BYTES_MAX}")
    interrupt_on_terminate()
    try:
        for count in options.pairs:
            with tempfile.TemporaryDirectory(prefix="madkv-backup-", dir=options.data) as root:
                rows = measure_all(Path(root), count, options)
            print(f"{count:,} pairs with values of {options.size:,} bytes, rf {options.rf}")
            print(table(HEADINGS, rows), flush=True)
    except (MadKVError, OSError) as error:
        complain(f"{COMMAND}: {error}")
        return 1
    return 0


if __name__ == "__main__":
    run_tool(COMMAND, main)
