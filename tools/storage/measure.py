"""Benchmark a store with 1,000,000 values of 1 KB against its performance bounds.

    ./justw storage::measure [keys=NUMBER]

Each phase (tools/storage/phases.py) runs in its own process, whose memory is sampled throughout. The exit status is 1
if a bound is missed. All files are in a temporary directory, which is removed afterwards.
"""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import IO

import psutil

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.checkout import ROOT
from tools.common.entry_point import complain, need_linux, run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.verdict import judge_time

RESTART_SECONDS_MAX = 3.0
ANONYMOUS_MB_MAX = 200.0
SNAPSHOT_MB_S_MIN = 50.0
STALL_MS_MAX = 200.0
POLL_SECONDS = 0.01
KEYS = 1_000_000
DISK_BYTES_PER_KEY = 9_000
"""Covers two stores, a second generation in one of them, and pages that LMDB has freed but not reused."""


class Phase:
    """A running phase process."""

    def __init__(self, name: str, path: Path, keys: int, stdin: IO[bytes] | None = None) -> None:
        command = [sys.executable, "-m", "tools.storage.phases", name, str(path), str(keys)]
        self.name = name
        self.process = subprocess.Popen(
            command, cwd=ROOT, stdin=stdin or subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
        )
        assert self.process.stdout is not None
        self.stdout = self.process.stdout
        self.anonymous_mb = 0.0

    def poll(self) -> bool:
        """Sample the process's memory, wait briefly, and return whether it is still running."""
        self.anonymous_mb = max(self.anonymous_mb, _anonymous_mb(self.process.pid))
        try:
            self.process.wait(POLL_SECONDS)
        except subprocess.TimeoutExpired:
            return True
        if self.process.returncode:
            raise SystemExit(f"storage::measure: {self.name} failed")
        return False

    def finish(self) -> dict[str, float]:
        """Wait for the process to exit, and return its measurements."""
        while self.poll():
            pass
        with self.stdout as stdout:
            results: dict[str, float] = json.loads(stdout.read())
        return results


def _anonymous_mb(pid: int) -> float:
    """Return a process's anonymous memory. Mapped store pages are excluded, since the kernel can reclaim them."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0.0
    return next((int(line.split()[1]) * 1024 / 1e6 for line in status.splitlines() if line.startswith("RssAnon")), 0.0)


class Report:
    """Prints results, and tracks whether all bounds were met."""

    def __init__(self) -> None:
        self.is_fast = self.fits_memory = True

    def add(self, what: str, figure: str, within: bool | None = None, bound: str = "") -> None:
        """Print one result. `within` is whether its bound was met, or None if it has none."""
        verdict = "" if within is None else f"  {'ok' if within else 'MISSED'} ({bound})"
        print(f"  {what:<52}{figure:>14}{verdict}", flush=True)

    def at_most(self, what: str, figure: float, unit: str, bound: float) -> None:
        """Print a duration with its upper bound."""
        self.is_fast &= figure <= bound
        self.add(what, f"{figure:,.1f} {unit}", figure <= bound, f"at most {bound:g}")

    def at_least(self, what: str, figure: float, unit: str, bound: float) -> None:
        """Print a throughput with its lower bound."""
        self.is_fast &= figure >= bound
        self.add(what, f"{figure:,.0f} {unit}", figure >= bound, f"at least {bound:g}")

    def memory(self, phase: Phase) -> None:
        """Print a phase's peak memory."""
        fits, bound = phase.anonymous_mb <= ANONYMOUS_MB_MAX, f"at most {ANONYMOUS_MB_MAX:g}"
        self.fits_memory &= fits
        self.add(f"anonymous memory, {phase.name}", f"{phase.anonymous_mb:,.1f} MB", fits, bound)


def measure(scratch: Path, keys: int) -> Report:
    """Run all phases, and return their report."""
    report = Report()
    one, other = scratch / "one", scratch / "other"

    def run(name: str, path: Path) -> dict[str, float]:
        phase = Phase(name, path, keys)
        results = phase.finish()
        report.memory(phase)
        return results

    (scratch / "fresh").mkdir()
    print(f"64 writers of 1 KB, one replica, {keys:,} keys, initially empty", flush=True)
    results = run("throughput", scratch / "fresh")
    report.add("commits of 64 writes", f"{results['commits/s']:,.0f} /s")
    report.add("writes", f"{results['writes/s']:,.0f} /s")
    report.add("LMDB alone, the same pairs in one table: commits", f"{results['raw commits/s']:,.0f} /s")
    report.add("LMDB alone: writes", f"{results['raw writes/s']:,.0f} /s")
    report.add("the store relative to LMDB alone", f"{100 * results['writes/s'] / results['raw writes/s']:.0f} %")
    shutil.rmtree(scratch / "fresh")

    print(f"{keys:,} keys of 1 KB", flush=True)
    results = run("load", one)
    report.add("loading", f"{results['seconds']:,.1f} s")
    results = run("restart", one)
    what = f"restart, cold cache, {results['entries']:,.0f} entries in the log"
    report.at_most(what, results["seconds"], "s", RESTART_SECONDS_MAX)

    results = run("snapshot", one)
    report.at_least("reading a snapshot", results["MB/s"], "MiB/s", SNAPSHOT_MB_S_MIN)
    report.at_least("reading a snapshot under write load", results["MB/s beside writers"], "MiB/s", SNAPSHOT_MB_S_MIN)
    report.at_most("slowest commit during that read", results["stall ms"], "ms", STALL_MS_MAX)
    report.add("slowest commit without it", f"{results['alone ms']:,.1f} ms")

    subprocess.run(["cp", "-r", "--sparse=always", str(one), str(other)], check=True)
    sender = Phase("send", one, keys)
    receiver = Phase("install", other, keys, sender.stdout)
    sender.stdout.close()
    while sender.poll():
        receiver.poll()
    results = receiver.finish()
    report.memory(sender)
    report.memory(receiver)
    report.at_least("installing it over a store of equal size", results["MB/s"], "MiB/s", SNAPSHOT_MB_S_MIN)
    report.at_most("slowest commit, including its wait for a chunk", results["stall ms"], "ms", STALL_MS_MAX)
    report.at_most("dropping the replaced keys", results["dropping ms"], "ms", STALL_MS_MAX)
    report.at_most("slowest commit after that", results["slowest commit after dropping ms"], "ms", STALL_MS_MAX)
    report.add("mean commit after that", f"{results['ms a commit after dropping']:,.1f} ms")

    results = run("restart", other)
    report.at_most("restart with a partial snapshot to discard", results["seconds"], "s", RESTART_SECONDS_MAX)
    return report


def main() -> int:
    parser = Parser(prog="./justw storage::measure", description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=whole, default=KEYS, help="number of keys (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args()
    if options.keys < 1000:
        parser.error("keys must be at least 1000")
    need_linux(parser.prog, "the memory figures of /proc")
    interrupt_on_terminate()
    with tempfile.TemporaryDirectory(prefix="madkv-measure-") as name:
        needed, free = options.keys * DISK_BYTES_PER_KEY, shutil.disk_usage(name).free
        if free < needed:
            complain(f"storage::measure: {needed / 1e9:.1f} GB are needed in {name}, {free / 1e9:.1f} GB are free")
            return 1
        try:
            report = measure(Path(name), options.keys)
            return 0 if judge_time(options, report.is_fast) and report.fits_memory else 1
        finally:
            for phase in psutil.Process().children():  # left over after an interrupt
                phase.kill()


if __name__ == "__main__":
    run_tool("madkv storage::measure", main)
