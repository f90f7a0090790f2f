"""Measure how throughput scales with data size, by running the same workloads on a large and a small store.

Two clusters (rf 3) run side by side. Each is loaded once; then they alternate on YCSB A, C and E, so that background
noise affects both equally. One is idle while the other is measured. (E's inserts persist, so the small store grows
slightly.) Medians and their ratio go to stdout, and all results to growth.json.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.bench.cells import CELLS_BY_NAME, Cell, CellFailed, Settings, load_phase, run_phase, workload_of
from tools.bench.comparison import table
from tools.bench.disk import add_data
from tools.bench.run import BenchError
from tools.bench.systems import BY_NAME
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, whole
from tools.harness.fleet import Fleet
from tools.harness.hardware import machine_facts

SYSTEM = "madkv-rf3"
WORK = [CELLS_BY_NAME[name] for name in "ace"]
LOAD_SECONDS_MAX = 3600.0


class Store:
    """One of the two clusters, with its clients and current record count."""

    def __init__(self, stack: ExitStack, root: Path, settings: Settings) -> None:
        """Start and load the cluster; `stack` stops it."""
        root.mkdir()
        self._settings = settings
        self._deployment = stack.enter_context(BY_NAME[SYSTEM].start(root, True))
        self._fleet = stack.enter_context(Fleet(self._deployment.client, settings.clients))
        core = workload_of(WORK[0], settings, 0, settings.seed)
        self.loading, self._records = load_phase(self._fleet, core, settings.load_seconds)
        if self._records < settings.records:
            raise CellFailed(f"only {self._records:,} of {settings.records:,} records were loaded in time")

    def measure(self, cell: Cell, repetition: int) -> dict[str, Any]:
        """Run one cell once and return its results."""
        core = workload_of(cell, self._settings, self._records, self._settings.seed + repetition)
        core.skip_load()
        figures = run_phase(self._deployment, self._fleet, core, self._settings.seconds)
        self._records = core.stored
        named = {"records": self._settings.records, "cell": cell.name, "repetition": repetition}
        return {**named, "stored": self._records, **figures}


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = Parser(prog="./justw bench::growth", description=__doc__)
    parser.add_argument("--records", type=whole, default=1_000_000, help="large store size (default: %(default)s)")
    parser.add_argument("--against", type=whole, default=10_000, help="small store size (default: %(default)s)")
    parser.add_argument("--repeats", type=whole, default=5, help="runs of each workload (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of each run (default: %(default)g)")
    parser.add_argument("--clients", type=whole, default=10, help="number of clients (default: %(default)s)")
    parser.add_argument("--seed", type=whole, default=1, help="workload seed (default: %(default)s)")
    add_data(parser)
    parser.add_argument(
        "--out", type=Path, default=Path("report/growth"), help="output directory (default: %(default)s)"
    )
    options = parser.parse_args(argv)
    if min(options.records, options.against, options.repeats, options.clients, options.seconds) <= 0:
        parser.error("records, against, repeats, clients and seconds must be more than 0")
    if options.records <= options.against:
        parser.error(f"records must be greater than against ({options.against})")
    return options


def summary(runs: Sequence[dict[str, Any]], few: int, many: int) -> str:
    """Tabulate the medians of all runs."""

    def figure(cell: Cell, records: int, name: str) -> float:
        return median(run[name] for run in runs if (run["cell"], run["records"]) == (cell.name, records))

    rows = []
    measured = {(run["cell"], run["records"]) for run in runs}
    for cell in WORK:
        if not {(cell.name, few), (cell.name, many)} <= measured:
            continue  # interrupted before this cell
        before, after = (figure(cell, records, "throughput") for records in (few, many))
        cpu = " / ".join(f"{figure(cell, records, 'server_cpu_us'):.0f}" for records in (few, many))
        rows.append([cell.title, f"{before:,.0f}", f"{after:,.0f}", f"{after / before:.2f}x", cpu])
    return table(["calls/s", f"{few:,} records", f"{many:,} records", "keeps", "CPU us a call, servers"], rows)


def growth(options: argparse.Namespace) -> None:
    """Load, measure and print. On an error or interrupt, print the partial results and re-raise."""
    options.out.mkdir(parents=True, exist_ok=True)
    runs: list[dict[str, Any]] = []
    record = {
        "machine": machine_facts(options.data),
        "seconds": options.seconds,
        "clients": options.clients,
        "runs": runs,
    }
    few, many = options.against, options.records
    print(f"loading {few:,} and {many:,} records: a million takes several minutes", flush=True)
    try:
        with ExitStack() as stack:
            data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="madkv-growth-", dir=options.data)))
            stores = []
            for records in (few, many):
                settings = Settings(
                    options.seconds, LOAD_SECONDS_MAX, records, options.clients, options.data, options.seed
                )
                stores.append(Store(stack, data / str(records), settings))
                print(f"loaded {records:,} records at {stores[-1].loading.throughput:,.0f} a second", flush=True)
            for repetition, cell in product(range(options.repeats), WORK):
                for store in stores if repetition % 2 else stores[::-1]:
                    runs.append(store.measure(cell, repetition))
                    print(f"{cell.name}  {runs[-1]['records']:>9,}  {runs[-1]['throughput']:,.0f} calls/s", flush=True)
                    (options.out / "growth.json").write_text(json.dumps(record, indent=1) + "\n")
    finally:
        if runs:
            print(f"{summary(runs, few, many)}\n{options.out}/growth.json", flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    options = parse_arguments(argv)
    interrupt_on_terminate()
    try:
        growth(options)
    except (BenchError, CellFailed, MadKVError, OSError) as error:
        complain(f"madkv growth: {error}")
        return 1
    return 0


if __name__ == "__main__":
    run_tool("madkv growth", main)
