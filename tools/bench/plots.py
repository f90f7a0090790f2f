"""Report plots, designed to be legible in greyscale.

Lines differ in marker and dash pattern and are labelled at their right end; bars differ in hatching. Points without a
result are omitted.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import LogLocator, NullLocator

from tools.bench.noise import Noise, noise_of
from tools.bench.projects import Figure, Result, Series
from tools.bench.results import KINDS, Phase

DOTS_PER_INCH = 160
WIDTH_INCHES = 9.0
COLOURS = ("#0b3c5d", "#b5651d", "#4c8c4a", "#7a3b69", "#888888", "#c2a300", "#c0392b", "#2a9d8f")
"""These colours are also distinguishable in greyscale."""
MARKERS = ("o", "s", "^", "D", "v", "P")
DASHES = ("-", (0, (6, 2)), (0, (1, 1.5)), (0, (6, 2, 1, 2)), (0, (3, 1)), (0, (9, 3)))
HATCHES = ("", "////", "....", "xxxx", "\\\\\\\\", "++", "oo", "--")
LABEL_SHARE = 0.03
"""Fraction of the x axis reserved on the right for line labels."""
LEGEND_POINTS = 27.0
"""Space reserved for a legend between the axes and their title."""
LABEL_GAP = 0.055
"""Minimum vertical distance between line labels, as a fraction of the y axis."""
STYLE: Any = {
    "font.size": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 11,
    "figure.titlesize": 13,
    "figure.titleweight": "bold",
    "hatch.linewidth": 0.7,
}

KIND_STYLES = {kind: len(COLOURS) - len(KINDS) + at for at, kind in enumerate(KINDS)}
"""The kinds of call have the last styles, which no series has."""

OUTLIER = "?"
"""Marker drawn above an outlier."""

Points = list[tuple[str, Phase]]


def points_of(series: Series, results: Mapping[str, Result]) -> Points:
    """Return the available points of a series, as (x value, run phase) pairs."""
    return [(x, results[each.name].run) for x, each in series.points if each.name in results]


def outliers(points: Points, noise: Noise) -> list[str]:
    """Return the x values whose throughput is clearly below both neighbours'.

    In a closed loop, adding clients cannot cause such a dip; it indicates interference from other processes.
    """
    rates = [run.throughput for _, run in points]
    return [
        x
        for (x, _), before, rate, after in zip(points[1:], rates, rates[1:], rates[2:], strict=False)
        if rate < min(before, after) and not noise.hides(rate, min(before, after))
    ]


def draw(figure: Figure, results: Mapping[str, Result], directory: Path) -> bool:
    """Write the figure to `directory` as PNG. Return False, without writing, if it would be empty."""
    with matplotlib.rc_context(STYLE):
        canvas = compose(figure, results)
        if canvas is None:
            return False
        canvas.savefig(directory / f"{figure.name}.png", dpi=DOTS_PER_INCH)
    return True


def compose(figure: Figure, results: Mapping[str, Result]) -> Canvas | None:
    """Draw the figure from the available results, or return None if it would be empty."""
    series = [(each.label, points_of(each, results)) for each in figure.series]
    if not any(points for _, points in series):
        return None
    canvas = Canvas(figsize=(WIDTH_INCHES, 4.2), layout="constrained")
    FigureCanvasAgg(canvas)
    canvas.suptitle(figure.title)
    match figure.form:
        case "workloads":
            draw_workloads(canvas, figure, series)
        case "throughput":
            draw_throughput(canvas, figure, series, noise_of(figure, results))
        case "latency":
            draw_latency(canvas, figure, series, noise_of(figure, results))
    return canvas


def draw_workloads(canvas: Canvas, figure: Figure, series: Sequence[tuple[str, Points]]) -> None:
    """Draw throughput by workload on the left and latency on the right, by kind of call if there is only one series."""
    left, right = canvas.subplots(1, 2)
    categories = [x for x, _ in figure.series[0].points]
    throughputs = {label: {x: run.throughput for x, run in points} for label, points in series}
    bars(left, categories, throughputs, _styles(figure), number=lambda value: f"{value:,.0f}")
    left.set_title("Throughput", pad=LEGEND_POINTS)
    left.set(xlabel=figure.x_label, ylabel="calls per second")
    if len(series) == 1:
        runs = series[0][1]
        kinds = [kind for kind in KINDS if any(kind in run.latencies for _, run in runs)]
        by_kind = {
            kind: {x: run.latencies[kind].mean_us / 1000 for x, run in runs if kind in run.latencies} for kind in kinds
        }
        worst = {
            kind: {x: run.latencies[kind].p99_us / 1000 for x, run in runs if kind in run.latencies} for kind in kinds
        }
        bars(right, categories, by_kind, KIND_STYLES, whiskers=worst)
        right.set_title("Latency: average (bar), 99th percentile (tick)", pad=LEGEND_POINTS)
    else:
        means = {label: {x: run.mean_us / 1000 for x, run in points} for label, points in series}
        bars(right, categories, means, _styles(figure))
        right.set_title("Latency, average over all calls", pad=LEGEND_POINTS)
    right.set(xlabel=figure.x_label, ylabel="milliseconds")


def draw_throughput(canvas: Canvas, figure: Figure, series: Sequence[tuple[str, Points]], noise: Noise) -> None:
    """Draw one line per series."""
    axes = canvas.subplots()
    rates = [(label, [(float(x), run.throughput) for x, run in points]) for label, points in series]
    _lines(axes, rates, _styles(figure))
    _mark(axes, series, noise, lambda run: run.throughput)
    axes.set(xlabel=figure.x_label, ylabel="calls per second")


def draw_latency(canvas: Canvas, figure: Figure, series: Sequence[tuple[str, Points]], noise: Noise) -> None:
    """Draw mean latency on the left, and the 99th percentile of the slowest kind of call on the right."""
    left, right = canvas.subplots(1, 2)
    means = [(label, [(float(x), run.mean_us / 1000) for x, run in points]) for label, points in series]
    worst = [(label, [(float(x), worst_p99_us(run) / 1000) for x, run in points]) for label, points in series]
    for axes, lines in ((left, means), (right, worst)):
        axes.set_yscale("log")
        _lines(axes, lines, _styles(figure))
    _mark(left, series, noise, lambda run: run.mean_us / 1000)
    _mark(right, series, noise, lambda run: worst_p99_us(run) / 1000)
    left.set(title="Average over all calls", xlabel=figure.x_label, ylabel="milliseconds")
    right.set(title="99th percentile of the slower kind of call", xlabel=figure.x_label, ylabel="milliseconds")


def worst_p99_us(run: Phase) -> int:
    """Return the highest 99th percentile among the kinds of call, since percentiles cannot be averaged."""
    return max(each.p99_us for each in run.latencies.values())


def _styles(figure: Figure) -> dict[str, int]:
    return {series.label: series.style for series in figure.series}


def _mark(axes: Axes, series: Sequence[tuple[str, Points]], noise: Noise, height: Callable[[Phase], float]) -> None:
    """Put a question mark above each outlier."""
    for _, points in series:
        outlier_xs = outliers(points, noise)
        for x, run in points:
            if x in outlier_xs:
                axes.annotate(
                    OUTLIER,
                    (float(x), height(run)),
                    (0, 7),
                    textcoords="offset points",
                    horizontalalignment="center",
                    fontweight="bold",
                )


def _lines(axes: Axes, lines: Sequence[tuple[str, list[tuple[float, float]]]], styles: Mapping[str, int]) -> None:
    ends = []
    for label, points in lines:
        if not points:
            continue
        xs, ys = zip(*points, strict=True)
        style = styles[label]
        axes.plot(
            xs,
            ys,
            color=COLOURS[style],
            marker=MARKERS[style],
            linestyle=DASHES[style],
            markerfacecolor="white" if style % 2 else None,
            markersize=6,
            linewidth=1.6,
        )
        ends.append((ys[-1], xs[-1], label, COLOURS[style]))
    is_log = axes.get_yscale() == "log"
    if is_log:
        heights = [y for _, points in lines for _, y in points]
        axes.set_ylim(bottom=min(heights) / 1.5, top=max(heights) * 1.8)
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_minor_locator(NullLocator())
    else:
        axes.set_ylim(bottom=0, top=axes.get_ylim()[1] * 1.05)
    axes.set_xlim(right=axes.get_xlim()[1] + LABEL_SHARE * (axes.get_xlim()[1] - axes.get_xlim()[0]))
    axes.set_xticks(sorted({x for _, points in lines for x, _ in points}))
    axes.grid(axis="y", color="#dddddd", linewidth=0.8)
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:g}")
    # Label the line ends, moving overlapping labels apart. Heights are fractions of the axis.
    to_share = axes.transScale.transform
    (_, bottom), (_, top) = to_share([(1, each) for each in axes.get_ylim()])
    lowest = -1.0
    for y, x, label, colour in sorted(ends):
        lowest = max((to_share((1, y))[1] - bottom) / (top - bottom), lowest + LABEL_GAP)
        axes.annotate(
            label,
            (x, lowest),
            xycoords=("data", "axes fraction"),
            xytext=(9, 0),
            textcoords="offset points",
            verticalalignment="center",
            color=colour,
            fontweight="bold",
        )


def bars(
    axes: Axes,
    categories: Sequence[str],
    groups: Mapping[str, Mapping[str, float]],
    styles: Mapping[str, int],
    whiskers: Mapping[str, Mapping[str, float]] | None = None,
    number: Callable[[float], str] | None = None,
    has_legend: bool = True,
) -> None:
    """Draw grouped bars, centring on each category the bars that have data for it."""
    width = 0.8 / max(1, max(sum(category in group for group in groups.values()) for category in categories))
    labelled: set[str] = set()
    for at, category in enumerate(categories):
        here = [name for name in groups if category in groups[name]]
        for slot, name in enumerate(here):
            x = at + (slot - (len(here) - 1) / 2) * width
            height = groups[name][category]
            axes.bar(
                x,
                height,
                width * 0.88,
                color="white",
                edgecolor=COLOURS[styles[name] % len(COLOURS)],
                hatch=HATCHES[styles[name] % len(HATCHES)],
                linewidth=1.2,
                label=None if name in labelled else name,
            )
            labelled.add(name)
            if whiskers is not None:
                top = whiskers[name][category]
                axes.plot([x, x], [height, top], color="black", linewidth=0.8)
                axes.plot([x], [top], color="black", marker="_", markersize=9)
            if number is not None:
                # Rotate the labels of grouped bars: horizontally, each would span several bars.
                rotation = 90 if len(groups) > 1 else 0
                axes.annotate(
                    number(height),
                    (x, height),
                    (0, 2),
                    textcoords="offset points",
                    ha="center",
                    va="bottom",
                    fontsize=8,
                    rotation=rotation,
                )
    axes.set_xticks(range(len(categories)), labels=list(categories))
    axes.set_ylim(bottom=0, top=axes.get_ylim()[1] * (1.12 if number is not None and len(groups) > 1 else 1.05))
    axes.grid(axis="y", color="#dddddd", linewidth=0.8)
    axes.set_axisbelow(True)
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:g}")
    if len(groups) > 1 and has_legend:
        handles, labels = axes.get_legend_handles_labels()
        in_order = sorted(zip(labels, handles, strict=True), key=lambda each: list(groups).index(each[0]))
        # Place the legend between the axes and the title, since inside the axes it would cover bars.
        axes.legend(
            [handle for _, handle in in_order],
            [label for label, _ in in_order],
            loc="lower center",
            bbox_to_anchor=(0.5, 1.0),
            borderaxespad=0.3,
            ncols=len(in_order),
            columnspacing=1.2,
            handlelength=1.6,
            frameon=False,
        )
