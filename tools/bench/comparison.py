"""Render a comparison as Markdown: medians, ratios and spreads of its runs.

A `Record` is the JSON document with the machine, the settings, the store descriptions and every run's results. All
output is derived from it, so tables can always be regenerated.
"""

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from tools.bench.cells import CELLS, FAILOVER_CELLS, Cell

Record = dict[str, Any]
Run = Mapping[str, Any]
BASELINE = "madkv-rf3"
OWN_BASELINE = {"redis": "madkv-rf1"}
"""Per-peer overrides of BASELINE, so that a single-disk store is compared with single-disk MadKV."""
NONE = "–"


def median_of(runs: Sequence[Run], figure: Callable[[Run], float | None]) -> float | None:
    """Return the median of a metric over the runs that report it, or None if none does."""
    values = [value for run in runs if (value := figure(run)) is not None]
    return statistics.median(values) if values else None


def spread_of(runs: Sequence[Run], figure: Callable[[Run], float | None]) -> float | None:
    """Return (max - min) / median of a metric, or None with fewer than two runs."""
    values = [value for run in runs if (value := figure(run)) is not None]
    middle = statistics.median(values) if values else 0
    return (max(values) - min(values)) / middle if len(values) > 1 and middle else None


def throughput(run: Run) -> float | None:
    """Return calls per second."""
    value: float | None = run.get("throughput")
    return value


def load_throughput(run: Run) -> float | None:
    """Return calls per second in the load phase."""
    value: float | None = run.get("load", {}).get("throughput")
    return value


def latency(name: str) -> Callable[[Run], float | None]:
    """Return a getter for a latency percentile over all calls, in microseconds."""
    return lambda run: run.get("latency_us", {}).get(name)


def figure_of(cell: Cell) -> Callable[[Run], float | None]:
    """Return the getter for the cell's primary metric."""
    return latency("p50") if cell.by_latency else throughput


def runs_of(record: Record, system: str, cell: str) -> list[Run]:
    """Return the runs of one store and cell."""
    return [run for run in record["runs"] if (run["system"], run["cell"]) == (system, cell)]


def cpu(who: str) -> Callable[[Run], float | None]:
    """Return a getter for `server` or `client` CPU time, in microseconds per call."""
    return lambda run: run.get(f"{who}_cpu_us")


def shown(value: float | None) -> str:
    """Format a value for display."""
    if value is None:
        return NONE
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def ratio(own: float | None, other: float | None) -> str:
    """Format the ratio `own / other`."""
    return f"{own / other:.2f}x" if own and other else NONE


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table, right-aligning all columns but the first."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def measured_cells(record: Record) -> list[Cell]:
    """Return the cells that have runs, in order."""
    names = {run["cell"] for run in record["runs"]}
    return [cell for cell in CELLS if cell.name in names]


def by_system(record: Record, value: Callable[[str, Cell], str]) -> tuple[list[str], list[list[str]]]:
    """Return a table header and rows, with one row per cell and one column per store."""
    systems = list(record["systems"])
    titles = [record["systems"][name]["title"] for name in systems]
    rows = [[title_of(cell, record), *(value(name, cell) for name in systems)] for cell in measured_cells(record)]
    return ["", *titles], rows


def title_of(cell: Cell, record: Record) -> str:
    """Return a cell's row title."""
    if cell.pipelined or cell.clients:
        return cell.title
    clients = record["settings"]["clients"]
    return f"{cell.title}, {clients} client{'s' if clients > 1 else ''}"


def main_table(record: Record) -> str:
    """Tabulate median throughput, or median latency for latency cells."""

    def value(system: str, cell: Cell) -> str:
        middle = median_of(runs_of(record, system, cell.name), figure_of(cell))
        return shown(middle) + (" us" if cell.by_latency and middle is not None else "")

    head, rows = by_system(record, value)
    loads = [median_of(runs_of(record, name, "a"), load_throughput) for name in record["systems"]]
    if any(each is not None for each in loads):
        rows.insert(0, [f"YCSB load (of A), {record['settings']['clients']} clients", *map(shown, loads)])
    return table(head, rows)


def ratio_table(record: Record) -> str:
    """Tabulate the ratio of MadKV's median to each peer's."""

    def value(system: str, cell: Cell) -> str:
        base = OWN_BASELINE.get(system, BASELINE)
        if system.startswith("madkv-"):
            return NONE if system == base else ratio(*medians(base, system, cell))
        return ratio(*medians(base, system, cell))

    def medians(base: str, system: str, cell: Cell) -> tuple[float | None, float | None]:
        own, other = (median_of(runs_of(record, name, cell.name), figure_of(cell)) for name in (base, system))
        return own, other

    head, rows = by_system(record, value)
    head = [
        f"{title} ({record['systems'][OWN_BASELINE[name]]['title']})"
        if name in OWN_BASELINE and OWN_BASELINE[name] in record["systems"]
        else title
        for name, title in zip(["", *record["systems"]], head, strict=True)
    ]
    return table(head, rows)


def ratios(record: Record) -> list[str]:
    """Return the ratio section, which is empty if only one store was measured."""
    if len(record["systems"]) == 1:
        return []
    return [
        "## MadKV, rf 3, relative to each store (Redis: rf 1)",
        "Throughput ratios, except for Put with 1 client: a latency ratio, where lower is better. The "
        "pipelined rows use one connection.",
        ratio_table(record),
    ]


def latency_table(record: Record) -> str:
    """Tabulate median and 99th percentile latency over all calls, in milliseconds."""

    def value(system: str, cell: Cell) -> str:
        runs = runs_of(record, system, cell.name)
        both = [median_of(runs, latency(name)) for name in ("p50", "p99")]
        return " / ".join(NONE if each is None else f"{each / 1000:.2f}" for each in both)

    return table(*by_system(record, value))


def cpu_table(record: Record) -> str:
    """Tabulate total server CPU and client CPU, in microseconds per call."""

    def value(system: str, cell: Cell) -> str:
        runs = runs_of(record, system, cell.name)
        both = [median_of(runs, cpu(who)) for who in ("server", "client")]
        return " / ".join(map(shown, both))

    return table(*by_system(record, value))


def spread_table(record: Record) -> str:
    """Tabulate the number of runs and their spread."""

    def value(system: str, cell: Cell) -> str:
        runs = runs_of(record, system, cell.name)
        apart = spread_of(runs, figure_of(cell))
        return NONE if not runs else f"{len(runs)}" if apart is None else f"{len(runs)}, {apart:.0%}"

    return table(*by_system(record, value))


def document(record: Record) -> str:
    """Render the whole comparison as Markdown that links to `compare.png` in the same directory."""
    settings = record["settings"]
    systems = [
        [each["title"], each["version"], each["durability"], each["remarks"]] for each in record["systems"].values()
    ]
    quick = " **Quick run: too short to quote.**" if record["form"] == "quick" else ""
    lines = [
        "# MadKV compared with other stores",
        f"Generated by `just bench::compare` on {record['date']}.{quick} Each figure is a median of runs with fresh "
        f"processes and fresh data, {settings['seconds']:g} s each, stores interleaved; YCSB with "
        f"{settings['records']:,} records and {settings['clients']} clients, each a process on a pipe that makes one "
        "call at a time. Every response was checked. Everything runs on this one machine:",
        "\n".join(f"* {name}: {fact}" for name, fact in [*record["machine"].items(), *disk_latencies(record)]),
        "## The stores",
        table(["", "version", "durable when acknowledged", "settings and clients"], systems),
        *[f"* {name} was skipped: {why}" for name, why in record["skipped"].items()],
        *[f"* failed: {why}" for why in record["failed"]],
        *(rate_sections(record) if measured_cells(record) else ()),
        *failover_section(record),
    ]
    return "\n\n".join(lines) + "\n"


def pauses_shown(pauses: Sequence[float]) -> str:
    """Format the median and the longest of some pauses, and their number."""
    return f"{statistics.median(pauses):.3f} / {max(pauses):.3f} ({len(pauses)})" if pauses else NONE


def failover_section(record: Record) -> list[str]:
    """Tabulate the pauses of all runs together. The section is empty if no failover cell was measured."""
    if not any("pauses" in run for run in record["runs"]):
        return []

    def value(system: str, cell: Cell) -> str:
        return pauses_shown([pause for run in runs_of(record, system, cell.name) for pause in run["pauses"]])

    rows = [[cell.title, *(value(name, cell) for name in record["systems"])] for cell in FAILOVER_CELLS]
    return [
        "## Pause of writes under load, median / worst, s (number of faults)",
        table(["", *(each["title"] for each in record["systems"].values())], rows),
    ]


def rate_sections(record: Record) -> list[str]:
    """Return the sections about throughput, latency and CPU time."""
    return [
        "## Calls per second (for Put with 1 client: median latency)",
        main_table(record),
        *ratios(record),
        "## Latency of all calls, median / 99th percentile, ms",
        latency_table(record),
        "## CPU per call, all server processes / client, us",
        cpu_table(record),
        "## Number of runs and their spread, (max - min) / median",
        spread_table(record),
        *incomplete_loads(record),
        "![calls per second](compare.png)",
    ]


def disk_latencies(record: Record) -> Iterator[tuple[str, str]]:
    """Summarise the disk's latencies before each run. High variance indicates contention and noisy results."""
    for figure, title in (("sync_us", "append and sync 1 KiB"), ("commit_us", "bare LMDB commit of 1 KiB")):
        if durations := [run[figure] for run in record["runs"] if figure in run]:
            yield title, f"{statistics.median(durations):,.0f} us ({min(durations):,.0f} to {max(durations):,.0f})"


def incomplete_loads(record: Record) -> list[str]:
    """List the stores that reached the load time limit before loading all records."""
    wanted = record["settings"]["records"]
    cells = {cell.name for cell in CELLS if not cell.pipelined and "recordcount" not in cell.properties}
    found: dict[str, int] = {}
    for run in record["runs"]:
        if run["cell"] in cells and run["records"] < wanted:
            found[run["system"]] = min(found.get(run["system"], wanted), run["records"])
    return [
        f"{record['systems'][name]['title']} loaded as few as {least:,} records within the time limit."
        for name, least in found.items()
    ]
