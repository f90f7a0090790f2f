"""Plot a comparison: YCSB throughput and p99 latency on the left, the other cells on the right."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import matplotlib
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure as Canvas

from tools.bench.cells import Cell
from tools.bench.comparison import Record, Run, latency, measured_cells, median_of, runs_of, throughput
from tools.bench.plots import DOTS_PER_INCH, STYLE, bars

WIDTH_INCHES, HEIGHT_INCHES = 13.0, 8.4
YCSB_SHARE, OTHERS_SHARE = 3, 1

Heights = Mapping[str, Mapping[str, float]]
"""Bar heights by store and x-axis category."""


def draw(record: Record, path: Path) -> None:
    """Write the plot as PNG."""
    cells = measured_cells(record)
    ycsb = [cell for cell in cells if not cell.pipelined and not cell.by_latency]
    with matplotlib.rc_context(STYLE):
        canvas = Canvas(figsize=(WIDTH_INCHES, HEIGHT_INCHES), layout="constrained")
        FigureCanvasAgg(canvas)
        form = " (quick run)" if record["form"] == "quick" else ""
        canvas.suptitle(f"MadKV compared with other stores, medians{form}")
        grid = canvas.subplots(2, 2, width_ratios=[YCSB_SHARE, OTHERS_SHARE])
        clients = f"YCSB, {record['settings']['clients']} clients"
        panel(grid[0][0], f"{clients}: calls per second", *heights(record, ycsb, throughput), count)
        panel(grid[1][0], f"{clients}: 99th percentile, ms", *heights(record, ycsb, latency("p99"), 1000))
        pipelined = [cell for cell in cells if cell.name in ("pipe-write", "pipe-read")]  # Tables have the other sizes.
        panel(grid[0][1], "calls per second", *heights(record, pipelined, throughput), count)
        single = [cell for cell in cells if cell.by_latency]
        panel(grid[1][1], "median, us", *heights(record, single, latency("p50")), count)
        legend: dict[str, Artist] = {}
        for axes in canvas.axes:
            for handle, label in zip(*axes.get_legend_handles_labels(), strict=True):
                legend.setdefault(label, handle)
        canvas.legend(list(legend.values()), list(legend), loc="outside lower center", ncols=4, frameon=False)
        canvas.savefig(path, dpi=DOTS_PER_INCH)


def count(value: float) -> str:
    """Format a bar label."""
    return f"{value:,.0f}"


def panel(
    axes: Axes, title: str, categories: Sequence[str], groups: Heights, number: Callable[[float], str] | None = None
) -> None:
    """Draw one of the four panels, hiding its axes if it is empty."""
    axes.set_title(title)
    shown = [height for group in groups.values() for height in group.values()]
    if not shown:
        axes.set_axis_off()
        axes.set_title("")
        return
    bars(axes, categories, groups, {name: at for at, name in enumerate(groups)}, number=number, has_legend=False)
    if number is None:
        axes.set_ylim(bottom=min(shown) / 2, top=max(shown) * 1.5)
        axes.set_yscale("log")


def heights(
    record: Record, cells: Sequence[Cell], figure: Callable[[Run], float | None], unit: float = 1
) -> tuple[list[str], Heights]:
    """Return the categories and each store's heights. A store without data is included so that colours match."""
    categories = [cell.title.removeprefix("YCSB ").replace(", ", ",\n") for cell in cells]
    found: dict[str, dict[str, float]] = {}
    for name, system in record["systems"].items():
        medians = [median_of(runs_of(record, name, cell.name), figure) for cell in cells]
        found[system["title"]] = {
            place: middle / unit for place, middle in zip(categories, medians, strict=True) if middle is not None
        }
    return categories, found
