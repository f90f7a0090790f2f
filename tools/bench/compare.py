"""Compare MadKV with alternative stores, using the same workloads, the same driver and durable writes.

Each cell is one store and one workload, run with fresh processes and fresh data. Stores are interleaved in rotating
order so that background noise affects them equally. Results are saved to compare.json after each cell; compare.md and
compare.png are generated at the end, even if the run is interrupted.
"""

import argparse
import datetime
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import attrs

from madkv.local.interrupts import interrupt_on_terminate
from tools.bench.cells import CELLS_BY_NAME, Cell, CellFailed, Settings, measure
from tools.bench.comparison import Record, document, figure_of, measured_cells, pauses_shown, shown
from tools.bench.comparison_plot import draw
from tools.bench.disk import add_data
from tools.bench.systems import BY_NAME, DEFAULTS, System, chosen, why_no_tls
from tools.common.entry_point import complain, run_tool
from tools.common.options import CLIENTS_MAX, Parser, add_shared, whole
from tools.harness.hardware import machine_facts
from tools.recipes import certificates

SECONDS, QUICK_SECONDS = 20.0, 2.0
LOAD_SECONDS, QUICK_LOAD_SECONDS = 60.0, 5.0
RECORDS, QUICK_RECORDS = 10_000, 1000
REPEATS, QUICK_REPEATS = 5, 1
FAULTS, QUICK_FAULTS = 20, 2


def interleaved_runs(
    systems: Sequence[System], cells: Sequence[Cell], repeats: int
) -> Iterator[tuple[int, Cell, System]]:
    """Yield all runs by repetition, then cell, then store, rotating the store order with each repetition."""
    for repetition in range(repeats):
        for cell in cells:
            for place in range(len(systems)):
                system = systems[(place + repetition) % len(systems)]
                if cell.suits(system):
                    yield repetition, cell, system


def names(known: Sequence[str]) -> Callable[[str], list[str]]:
    """Return an argparse type for a comma-separated list of known names."""

    def read(text: str) -> list[str]:
        found = [name for name in text.split(",") if name]
        if unknown := [name for name in found if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: unknown; choose from {', '.join(known)}")
        if not found:
            raise argparse.ArgumentTypeError("give at least one name")
        return found

    return read


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line and fill in the defaults that depend on `quick`."""
    parser = Parser(prog="./justw bench::compare", description=__doc__)
    parser.add_argument("--quick", choices=("yes", "no"), default="no", help="short smoke run (default: no)")
    parser.add_argument(
        "--systems",
        type=names(list(BY_NAME)),
        default=DEFAULTS,
        help=f"any of {','.join(BY_NAME)} (default: %(default)s)",
    )
    parser.add_argument(
        "--cells",
        type=names(list(CELLS_BY_NAME)),
        default=list(CELLS_BY_NAME),
        help=f"any of {','.join(CELLS_BY_NAME)} (default: all)",
    )
    parser.add_argument("--repeats", type=whole, help=f"runs of each cell (default: {REPEATS})")
    parser.add_argument("--seconds", type=float, help=f"duration of each run phase (default: {SECONDS:g})")
    parser.add_argument("--load-seconds", type=float, help=f"time limit of each load phase (default: {LOAD_SECONDS:g})")
    parser.add_argument("--records", type=whole, help=f"records to load (default: {RECORDS})")
    parser.add_argument("--faults", type=whole, help=f"faults in each run of kill and freeze (default: {FAULTS})")
    parser.add_argument("--clients", type=whole, default=10, help="number of line clients (default: %(default)s)")
    parser.add_argument("--seed", type=whole, default=1, help="workload seed (default: %(default)s)")
    add_data(parser)
    parser.add_argument(
        "--out", type=Path, default=Path("report/compare"), help="output directory (default: %(default)s)"
    )
    add_shared(parser, "tls")
    options = parser.parse_args(argv)
    if certificates.tls_enabled(options) and (why := why_no_tls(options.systems)):
        parser.error(why)
    is_quick = options.quick == "yes"
    for name, full, quick in (
        ("repeats", REPEATS, QUICK_REPEATS),
        ("seconds", SECONDS, QUICK_SECONDS),
        ("load_seconds", LOAD_SECONDS, QUICK_LOAD_SECONDS),
        ("faults", FAULTS, QUICK_FAULTS),
        ("records", RECORDS, QUICK_RECORDS),
    ):
        if getattr(options, name) is None:
            setattr(options, name, quick if is_quick else full)
        if getattr(options, name) <= 0:
            parser.error(f"{name.replace('_', '-')} must be more than 0")
    if not 1 <= options.clients <= CLIENTS_MAX:
        parser.error(f"clients must be 1 to {CLIENTS_MAX}")
    return options


def new_record(
    options: argparse.Namespace, settings: Settings, systems: Sequence[System], skipped: dict[str, str]
) -> Record:
    """Return the initial record of a comparison, with no runs yet."""
    return {
        "form": "quick" if options.quick == "yes" else "full",
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "machine": machine_facts(options.data),
        "settings": {**attrs.asdict(settings), "data": str(settings.data), "repeats": options.repeats},
        "systems": {
            system.name: {
                "title": system.title,
                "version": system.version(),
                "durability": system.durability,
                "remarks": system.remarks,
            }
            for system in systems
        },
        "skipped": skipped,
        "failed": [],
        "runs": [],
    }


def save(record: Record, out: Path) -> None:
    """Write compare.json atomically."""
    scratch = out / "compare.json.new"
    scratch.write_text(json.dumps(record, indent=1) + "\n")
    scratch.replace(out / "compare.json")


def compare(options: argparse.Namespace) -> int:
    """Run the comparison and return the exit status."""
    systems, skipped = chosen(options.systems)
    for name, why in skipped.items():
        print(f"skipped: {name}: {why}", flush=True)
    settings = Settings(
        options.seconds,
        options.load_seconds,
        options.records,
        options.clients,
        options.data,
        options.seed,
        options.faults,
    )
    todo = list(interleaved_runs(systems, [CELLS_BY_NAME[name] for name in options.cells], options.repeats))
    if not todo:
        complain("madkv compare: none of the selected cells applies to the selected stores")
        return 1
    options.out.mkdir(parents=True, exist_ok=True)
    record = new_record(options, settings, systems, skipped)
    print(f"{len(todo)} runs of {settings.seconds:g} s, plus a few seconds each to start and load", flush=True)
    status = 0
    try:
        for number, (repetition, cell, system) in enumerate(todo, 1):
            where = f"[{number} of {len(todo)}] {cell.name:<10} {system.name:<18}"
            try:
                run = measure(system, cell, repetition, settings)
            except CellFailed as error:
                record["failed"].append(str(error))
                status = 1
                print(f"{where} FAILED: {error}", flush=True)
            else:
                record["runs"].append(run)
                unit = "us" if cell.by_latency else "calls/s"
                figure = f"{shown(figure_of(cell)(run)):>8} {unit}"
                print(where, f"median / worst, s: {pauses_shown(run['pauses'])}" if cell.fault else figure, flush=True)
            save(record, options.out)
    except KeyboardInterrupt:
        complain(f"madkv compare: interrupted; {'partial results saved' if record['runs'] else 'nothing was measured'}")
        status = 130
    if record["runs"]:
        (options.out / "compare.md").write_text(document(record))
        if has_plot := bool(measured_cells(record)):
            draw(record, options.out / "compare.png")
        print(f"{options.out}/compare.md, {'compare.png, ' * has_plot}compare.json", flush=True)
    return status


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    options = parse_arguments(argv)
    interrupt_on_terminate()
    return compare(options)


if __name__ == "__main__":
    run_tool("madkv compare", main)
