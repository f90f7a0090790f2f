"""Benchmark one store with pipelined requests on one connection, using TwistedClient or its etcd equivalent.

Each combination of value size, operation, concurrency and rate runs once, with fresh processes and fresh data. Without
a rate the loop is closed and measures capacity; with a rate it is open and measures latency at that load (see
`pipeline.py`). Results are printed as they arrive and saved to load.json, with tables in load.md.
"""

import argparse
import datetime
import json
import tempfile
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any

from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.bench.cells import PIPELINED, CellFailed, run_pipelined
from tools.bench.comparison import shown, table
from tools.bench.disk import add_data, sync_us
from tools.bench.percentiles import PERCENTILES, name_of
from tools.bench.pipelined import IN_FLIGHT_MAX, KINDS, SIZE_MAX
from tools.bench.systems import BY_NAME, System, chosen, why_no_tls
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, add_shared, numbers, whole
from tools.harness.hardware import machine_facts
from tools.recipes import certificates

SYSTEM, SYSTEM_WITH_TLS = "madkv-rf3", "madkv-rf3-tls"
"""Default systems."""
SYSTEMS = ["madkv-rf1", SYSTEM_WITH_TLS, *PIPELINED]
SECONDS, QUICK_SECONDS = 20.0, 2.0
IN_FLIGHT = [1, 4, 16, 64, 256]
SIZES, QUICK_SIZES = [100, 1024, 16384, 65536], [1024]
RATED_IN_FLIGHT = 256
"""Default concurrency limit of an open loop, high enough not to be the bottleneck."""
HEAD = [
    "",
    "calls/s",
    *(f"{name_of(each)} ms" for each in PERCENTILES),
    "max ms",
    "unfinished",
    "started late, p99 ms",
    "CPU us, servers / client",
]

Run = dict[str, Any]


def kinds(text: str) -> list[str]:
    """Parse a comma-separated list of operation kinds."""
    found = text.split(",")
    if unknown := [kind for kind in found if kind not in KINDS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(KINDS)}")
    return found


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line and fill in the defaults that depend on `quick`."""
    parser = Parser(prog="./justw bench::load", description=__doc__)
    parser.add_argument("--quick", choices=("yes", "no"), default="no", help="short smoke run (default: no)")
    parser.add_argument("--system", choices=SYSTEMS, help=f"(default: {SYSTEM}, or {SYSTEM_WITH_TLS})")
    add_shared(parser, "tls")
    parser.add_argument("--kind", type=kinds, default=list(KINDS), help="write, read, or both (the default)")
    parser.add_argument("--size", type=numbers(1, SIZE_MAX), help=f"value size in bytes (default: {SIZES})")
    parser.add_argument(
        "--in-flight",
        type=numbers(1, IN_FLIGHT_MAX),
        help=f"concurrent calls (default: {IN_FLIGHT}; with a rate at most {RATED_IN_FLIGHT})",
    )
    parser.add_argument(
        "--rate", type=numbers(1, 1_000_000), default=[0], help="open-loop calls per second (default: closed loop)"
    )
    parser.add_argument("--seconds", type=float, help=f"duration of each run (default: {SECONDS:g})")
    parser.add_argument("--seed", type=whole, default=1, help="workload seed (default: %(default)s)")
    add_data(parser)
    parser.add_argument("--out", type=Path, default=Path("report/load"), help="output directory (default: %(default)s)")
    options = parser.parse_args(argv)
    is_quick = options.quick == "yes"
    with_tls = certificates.tls_enabled(options)
    options.system = options.system or (SYSTEM_WITH_TLS if with_tls else SYSTEM)
    if with_tls and (why := why_no_tls([options.system])):
        parser.error(why)
    if options.seconds is None:
        options.seconds = QUICK_SECONDS if is_quick else SECONDS
    options.size = options.size or (QUICK_SIZES if is_quick else SIZES)
    options.in_flight = options.in_flight or ([RATED_IN_FLIGHT] if options.rate != [0] else IN_FLIGHT)
    if options.seconds <= 0:
        parser.error("seconds must be more than 0")
    return options


def measure(system: System, options: argparse.Namespace, kind: str, size: int, in_flight: int, rate: int) -> Run:
    """Run one combination. Raises CellFailed."""
    settings = {"kind": kind, "size": size, "in-flight": in_flight, "rate": rate, "seed": options.seed}
    before_us = sync_us(options.data)
    with tempfile.TemporaryDirectory(prefix=f"madkv-{system.name}-", dir=options.data) as root:
        try:
            with system.start(Path(root), False) as deployment:
                given = [f"{name}={value}" for name, value in settings.items()]
                figures = run_pipelined(deployment, [*given, f"seconds={options.seconds}"], options.seconds)
        except (OSError, MadKVError) as error:
            raise CellFailed(str(error)) from error
    return {**settings, **figures, "sync_us": before_us}


def row(run: Run) -> list[str]:
    """Format a run as a table row."""

    def milliseconds(figures: dict[str, float], name: str) -> str:
        return f"{figures[name] / 1000:.2f}" if name in figures else "–"

    latency = run["latency_us"]
    return [
        f"{run['in-flight']} in flight" + (f", {run['rate']:,} calls/s due" if run["rate"] else ""),
        shown(run["throughput"]),
        *(milliseconds(latency, name_of(each)) for each in PERCENTILES),
        milliseconds(latency, "max"),
        str(run["unfinished"]),
        milliseconds(run["started_late_us"], "p99"),
        f"{run['server_cpu_us']:.0f} / {run['client_cpu_us']:.0f}",
    ]


def document(record: dict[str, Any]) -> str:
    """Render all runs as Markdown."""
    quick = " **Quick run: too short to quote.**" if record["form"] == "quick" else ""
    parts = [
        f"# {record['title']} with many calls in flight",
        f"Generated by `just bench::load` on {record['date']}; {record['seconds']:g} s each, one connection.{quick} "
        "In an open loop (fixed rate), latency is measured from a call's scheduled start.",
        "\n".join(f"* {name}: {fact}" for name, fact in record["machine"].items()),
        f"* durable when acknowledged: {record['durability']}",
    ]
    for kind, size in dict.fromkeys((run["kind"], run["size"]) for run in record["runs"]):
        rows = [row(run) for run in record["runs"] if (run["kind"], run["size"]) == (kind, size)]
        parts += [f"## {kind.capitalize()}s, values of {size:,} bytes", table(HEAD, rows)]
    return "\n\n".join(parts) + "\n"


def save(record: dict[str, Any], out: Path) -> None:
    """Write load.json and load.md, each atomically."""
    for name, text in (("load.json", json.dumps(record, indent=1) + "\n"), ("load.md", document(record))):
        scratch = out / f"{name}.new"
        scratch.write_text(text)
        scratch.replace(out / name)


def load(options: argparse.Namespace) -> int:
    """Run all combinations and return the exit status."""
    available, skipped = chosen([options.system])
    if not available:
        complain(f"madkv load: {options.system}: {skipped[options.system]}")
        return 1
    system = BY_NAME[options.system]
    options.out.mkdir(parents=True, exist_ok=True)
    record: dict[str, Any] = {
        "form": "quick" if options.quick == "yes" else "full",
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "title": system.title,
        "durability": system.durability,
        "version": system.version(),
        "seconds": options.seconds,
        "machine": machine_facts(options.data),
        "runs": [],
    }
    status = 0
    for settings in product(options.kind, options.size, options.in_flight, options.rate):
        kind, size, _, _ = settings
        try:
            run = measure(system, options, *settings)
        except CellFailed as error:
            print(f"{kind} {size} B: FAILED: {error}", flush=True)
            status = 1
            continue
        record["runs"].append(run)
        cells = [f"{name} {cell}" for name, cell in zip(HEAD[1:], row(run)[1:], strict=True)]
        print(f"{kind} {size} B, {row(run)[0]}: {', '.join(cells)}", flush=True)
        save(record, options.out)
    print(f"{options.out}/load.md, load.json", flush=True)
    return status


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    options = parse_arguments(argv)
    interrupt_on_terminate()
    return load(options)


if __name__ == "__main__":
    run_tool("madkv load", main)
