"""Measure the throughput of stores relative to the first, in short alternating rounds.

All stores keep running, and each round is paired with that of the first store. So a ratio stays accurate on a machine
whose speed drifts, where the separate runs of `bench::compare` differ by more than the stores do.
"""

import argparse
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.bench.cells import CELLS_BY_NAME, Cell, CellFailed, Settings, load_phase, run_phase, workload_of
from tools.bench.comparison import table
from tools.bench.disk import add_data
from tools.bench.run import BenchError
from tools.bench.systems import BY_NAME, System
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, whole
from tools.common.transcript import Progress
from tools.harness.fleet import Fleet

COMMAND = "./justw bench::ratios"
CELLS = {name: cell for name, cell in CELLS_BY_NAME.items() if cell.workload}
HEADINGS = ["cell", "store", "calls/s", "ratio", "quartiles", "CPU us: servers", "client", "driver"]
LOAD_SECONDS = 60.0


def measure(systems: Sequence[System], cell: Cell, options: argparse.Namespace) -> list[list[dict[str, Any]]]:
    """Return the results of each store's rounds."""
    settings = Settings(options.seconds, LOAD_SECONDS, options.records, options.clients, options.data, seed=1)
    rounds: list[list[dict[str, Any]]] = [[] for _ in systems]
    progress, stores = Progress(), []
    with ExitStack() as stack:
        for system in systems:
            root = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"madkv-{system.name}-", dir=options.data))
            deployment = stack.enter_context(system.start(Path(root), cell.workload == "e"))
            fleet = stack.enter_context(Fleet(deployment.client, cell.clients or options.clients))
            stores.append((deployment, fleet, load_phase(fleet, workload_of(cell, settings, 0, 1), LOAD_SECONDS)[1]))
        for number in range(options.rounds):
            progress.show(f"{cell.name}: round {number + 1} of {options.rounds}")
            for offset in range(len(stores)):
                at = (number + offset) % len(stores)
                deployment, fleet, records = stores[at]
                workload = workload_of(cell, settings, records, number)
                workload.skip_load()
                rounds[at].append(run_phase(deployment, fleet, workload, options.seconds))
    progress.clear()
    return rounds


def figures(own: Sequence[dict[str, Any]], first: Sequence[dict[str, Any]]) -> list[str]:
    """Return a store's medians, with the ratios of its rounds to the first store's."""
    low, middle, high = quantiles(a["throughput"] / b["throughput"] for a, b in zip(own, first, strict=True))
    names = "throughput", "server_cpu_us", "client_cpu_us", "driver_cpu_us"
    rate, *cpu = (f"{median(each[name] for each in own):,.0f}" for name in names)
    return [rate, f"{middle:.2f}", f"{low:.2f} to {high:.2f}", *cpu]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--systems", default="madkv-rf3,madkv-rf3-tls", help="as in compare (default: %(default)s)")
    parser.add_argument("--cells", default="a,c", help=f"any of {','.join(CELLS)} (default: %(default)s)")
    parser.add_argument("--rounds", type=whole, default=40, help="rounds for each store (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=0.4, help="duration of a round (default: %(default)g)")
    parser.add_argument("--records", type=whole, default=2000, help="records to load (default: %(default)s)")
    parser.add_argument("--clients", type=whole, default=10, help="number of line clients (default: %(default)s)")
    add_data(parser)
    options = parser.parse_args(argv)
    if options.rounds < 2 or not min(options.seconds, options.records, options.clients) > 0:
        parser.error("rounds must be at least 2, and seconds, records and clients more than 0")
    try:
        systems = [BY_NAME[name] for name in options.systems.split(",")]
        cells = [CELLS[name] for name in options.cells.split(",")]
    except KeyError as unknown:
        parser.error(f"{unknown} is no store or cell: stores are {','.join(BY_NAME)}; cells are {','.join(CELLS)}")
    for system in systems:
        if why := system.missing() or next((f"no cell {cell.name}" for cell in cells if not cell.suits(system)), ""):
            parser.error(f"{system.name}: {why}")
    interrupt_on_terminate()
    rows = []
    try:
        for cell in cells:
            rounds = measure(systems, cell, options)
            rows += [[cell.name, each.name, *figures(rounds[at], rounds[0])] for at, each in enumerate(systems)]
    except (BenchError, CellFailed, MadKVError, OSError) as error:
        complain(f"madkv ratios: {error}")
        return 1
    print(table(HEADINGS, rows))
    return 0


if __name__ == "__main__":
    run_tool(COMMAND, main)
