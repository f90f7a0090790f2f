"""Measure `madkv import`, `export`, `backup` and `restore`: duration, CPU time and peak memory.

One cluster imports the pairs, exports them and is backed up. A second one restores the backup. Memory is sampled, and
excludes the pages of mapped files; the servers' figure is that of the largest one.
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
from madkv.operate.backup_file import verify
from madkv.shell.jsonl import format_line
from tools.bench.cells import cpu_of
from tools.bench.comparison import table
from tools.bench.disk import add_data
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, whole
from tools.harness.cluster import Cluster

COMMAND = "./justw bench::backup"
HEADINGS = ["", "seconds", "CPU, s", "command", "servers", "MiB: command", "a server"]
SAMPLE_SECONDS = 0.05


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


def measure(cluster: Cluster, *words: str | Path) -> list[str]:
    """Run a `madkv` command, and return its row of the table. Raises MadKVError if it fails."""
    servers = [pid for node in cluster.shape.nodes() if (pid := cluster.pid(node)) is not None]
    command = [sys.executable, "-m", "madkv.cli", *words, "--managers", cluster.address]
    started, servers_before, command_before = time.monotonic(), cpu_of(servers), children_cpu()
    command_mib = server_mib = 0.0
    with tempfile.TemporaryFile() as log, subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log) as process:
        try:
            while process.poll() is None:
                command_mib = max(command_mib, memory_mib(process.pid))
                server_mib = max(server_mib, *map(memory_mib, servers))
                time.sleep(SAMPLE_SECONDS)
        finally:
            process.kill()
        if process.returncode:
            log.seek(0)
            raise MadKVError(f"`madkv {words[0]}` failed: {log.read().decode(errors='replace').strip()}")
    cpu = children_cpu() - command_before, cpu_of(servers) - servers_before
    seconds = [f"{each:.2f}" for each in (time.monotonic() - started, sum(cpu), *cpu)]
    return [str(words[0]), *seconds, f"{command_mib:.0f}", f"{server_mib:.0f}"]


def measure_all(root: Path, options: argparse.Namespace) -> list[list[str]]:
    """Return the rows of the table. Raises MadKVError if pairs were lost."""
    pairs, backup, again = root / "pairs.jsonl", root / "first.backup", root / "second.backup"
    write_pairs(pairs, options.pairs, options.size)
    with Cluster.local(root / "first", options.partitions, options.rf, 1) as cluster:
        rows = [measure(cluster, "import", pairs), measure(cluster, "export"), measure(cluster, "backup", backup)]
    with Cluster.local(root / "second", options.partitions, options.rf, 1) as cluster:
        rows.append(measure(cluster, "restore", backup))
        measure(cluster, "backup", again)
    if (restored := verify(again).pairs) != options.pairs:
        raise MadKVError(f"{restored:,} of {options.pairs:,} pairs were restored")
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--pairs", type=whole, default=1_000_000, help="number of pairs (default: %(default)s)")
    parser.add_argument("--size", type=whole, default=100, help="bytes in a value (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=1, help="replicas of each partition (default: %(default)s)")
    parser.add_argument("--partitions", type=whole, default=1, help="number of partitions (default: %(default)s)")
    add_data(parser)
    options = parser.parse_args(argv)
    if not min(options.pairs, options.rf, options.partitions) > 0 or options.size > VALUE_BYTES_MAX:
        parser.error(f"pairs, rf and partitions must be more than 0, and size at most {VALUE_BYTES_MAX}")
    interrupt_on_terminate()
    try:
        with tempfile.TemporaryDirectory(prefix="madkv-backup-", dir=options.data) as root:
            rows = measure_all(Path(root), options)
    except (MadKVError, OSError) as error:
        complain(f"{COMMAND}: {error}")
        return 1
    print(f"{options.pairs:,} pairs with values of {options.size:,} bytes, rf {options.rf}")
    print(table(HEADINGS, rows))
    return 0


if __name__ == "__main__":
    run_tool(COMMAND, main)
