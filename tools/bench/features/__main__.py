"""Measure the CPU time of each feature, by interface and size, as a ratio to etcd's.

A figure is the CPU time of servers and client for one operation. Both stores have three copies, and take turns.
The command is compared with etcdctl, and all other interfaces with a thin etcd client on asyncio. Where etcd has no
counterpart, MadKV's figure stands alone. The rows `across-*` give MadKV three partitions, and `tls-*` use TLS.
"""

import argparse
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from itertools import groupby

from madkv.errors import MadKVError
from madkv.node.process import raise_file_limit
from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.bench.disk import add_data
from tools.bench.features.interfaces import INTERFACES
from tools.bench.features.report import Cell, summary_of, table_of
from tools.bench.features.rows import ROWS, SIZES
from tools.bench.features.stores import Store, running_store
from tools.bench.features.trial import Trial, TrialFailed
from tools.bench.peers.launch import missing_program
from tools.common.entry_point import complain, need_linux, run_tool
from tools.common.options import Parser
from tools.common.transcript import Progress
from tools.faults.case import at_least_one
from tools.harness.gateway import running_gateway
from tools.harness.service import ServiceError

COMMAND = "./justw bench::features"


def chosen_cells(options: argparse.Namespace) -> list[Cell]:
    """Return the cells that the options select, in the order of the table."""
    cells = []
    for name in filter(options.rows.__contains__, ROWS):
        row = ROWS[name]
        for label, size, names in zip(SIZES, row.sizes, [row.interfaces, row.large_interfaces], strict=False):
            if label in options.sizes:
                cells += [
                    Cell(name, each, size) for each in (names or row.interfaces).split() if each in options.interfaces
                ]
    return cells


def repeat_once(cells: Sequence[Cell], madkv: Store, etcd: Store | None, seconds: float) -> None:
    """Add a repeat to the cells of one row and size. Those with the same peer share its trial."""
    peers: dict[str, float] = {}
    for cell in cells:
        row = ROWS[cell.row]
        peer = "etcdctl" if cell.interface == "command" else "etcd"
        try:
            if etcd and row.has_peer:
                if peer not in peers:
                    peers[peer] = Trial(etcd, peer, cell.size, seconds).run(row.workload)
                cell.theirs.append(peers[peer])
            cell.ours.append(Trial(madkv, cell.interface, cell.size, seconds).run(row.workload))
        except TrialFailed as error:
            cell.failure = str(error)


def measure(cells: Sequence[Cell], options: argparse.Namespace, show: Callable[[Cell, str], None]) -> None:
    """Start the stores for cells that have the same setup, and measure them."""
    setup = ROWS[cells[0].row].setup
    with ExitStack() as stack:
        show(cells[0], "starting the stores")
        madkv = stack.enter_context(running_store(options.data, setup, is_etcd=False))
        etcd = stack.enter_context(running_store(options.data, setup, is_etcd=True)) if options.etcd == "yes" else None
        if any(cell.interface == "gateway" for cell in cells):
            gateway = running_gateway(madkv.address, madkv.root / "gateway.log", "--prefix", "redis/")
            madkv = madkv._replace(gateway=stack.enter_context(gateway))
        for _, members in groupby(cells, lambda cell: (cell.row, cell.size)):
            group = list(members)
            for number in range(1, options.repeats + 1):
                show(group[0], f"repeat {number} of {options.repeats}")
                repeat_once([cell for cell in group if not cell.failure], madkv, etcd, options.seconds)


def add_selection(parser: Parser, option: str, known: Collection[str], text: str) -> None:
    """Add an option that takes some of the known names, and by default all."""

    def read(value: str) -> list[str]:
        if unknown := [name for name in value.split(",") if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(known)}")
        return value.split(",")

    parser.add_argument(option, type=read, default=known, help=f"any of {text}, with commas (default: all)")


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    lines = [
        f"  {name:17} {row.workload.__doc__} (N: {' or '.join(map(str, row.sizes))})" for name, row in ROWS.items()
    ]
    epilog = "\n".join(["rows, and what one operation is:", *lines]).replace(" (N: 1)", "")
    parser = Parser(
        prog=COMMAND, description=__doc__, epilog=epilog, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_selection(parser, "--rows", ROWS, "the rows below")
    add_selection(parser, "--interfaces", INTERFACES, ", ".join(INTERFACES))
    add_selection(parser, "--sizes", SIZES, ", ".join(SIZES))
    parser.add_argument("--repeats", type=at_least_one, default=3, help="trials of each cell (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=0.15, help="duration of a trial (default: %(default)s)")
    parser.add_argument("--etcd", choices=("yes", "no"), default="yes", help="measure etcd too (default: %(default)s)")
    add_data(parser)
    options = parser.parse_args(argv)
    if not 0 < options.seconds <= 30:
        parser.error(f"seconds must be more than 0 and at most 30, not {options.seconds:g}")
    if not chosen_cells(options):
        parser.error("these rows have no cell with these interfaces and sizes; leave out interfaces= or sizes=")
    lack = missing_program("etcd", "etcd-server") or missing_program("etcdctl", "etcd-client")
    if lack and options.etcd == "yes":
        parser.error(f"{lack}, or use etcd=no")
    return options


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit status."""
    options = parse_arguments(argv)
    need_linux(COMMAND, "the CPU clocks of other processes")
    interrupt_on_terminate()
    raise_file_limit(10_000)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Otherwise, each run of a command might compile MadKV.
    cells = chosen_cells(options)
    progress = Progress()

    def show(cell: Cell, text: str) -> None:
        progress.show(f"[{cells.index(cell) + 1} of {len(cells)}] {cell.row}, size {cell.size:,}: {text}")

    try:
        for _, group in groupby(cells, lambda cell: ROWS[cell.row].setup):
            measure(list(group), options, show)
    except (MadKVError, ServiceError) as error:
        raise SystemExit(f"{COMMAND}: {error}") from None
    finally:
        progress.clear()
    print(f"{table_of(cells)}\n\n{summary_of(cells)}")
    failed = [cell for cell in cells if cell.failure]
    for cell in failed:
        complain(f"{COMMAND}: {cell} failed: {cell.failure}")
    return 1 if failed else 0


if __name__ == "__main__":
    run_tool(COMMAND, main)
