"""The table and the plot of the results."""

from pathlib import Path
from statistics import median

import attrs
import matplotlib
from matplotlib.figure import Figure

from tools.bench.plots import COLOURS, DOTS_PER_INCH, MARKERS, STYLE, WIDTH_INCHES
from tools.bench.scale.callers import WORKLOADS, Round
from tools.bench.scale.stores import COPIES, Shape

CONTROL = Shape("MadKV", COPIES, 1)
ETCD = Shape("etcd", COPIES, 1)
HEADINGS = [
    *("machines/partitions", "workload", "calls/s", "ratio to 3/1", "range", "longest ms"),
    *("failed", "elections", "leaders per machine", "generator's cores"),
]


@attrs.define
class Result:
    """The rounds of one workload on one store."""

    shape: Shape
    workload: str
    rounds: list[Round] = attrs.Factory(list)
    ratios: list[float] = attrs.Factory(list)
    """Each round's rate, divided by that of the control's round next to it."""
    elections: int = 0
    leaders: list[int] = attrs.Factory(list)

    def rate(self) -> float:
        """Return the median calls per second."""
        return median(each.rate for each in self.rounds)

    def cells(self) -> list[str]:
        """Return a row of the table."""
        return [
            str(self.shape),
            self.workload,
            f"{self.rate():,.0f}",
            f"{median(self.ratios):.2f}",
            f"{min(self.ratios):.2f} to {max(self.ratios):.2f}",
            f"{max(each.longest_seconds for each in self.rounds) * 1000:,.0f}",
            str(sum(each.failed for each in self.rounds)),
            str(self.elections),
            " ".join(map(str, self.leaders)),
            f"{max(each.generator_cores for each in self.rounds):.2f}",
        ]


def paired_rates(results: list[Result], workload: str) -> dict[Shape, float]:
    """Return each store's median ratio times the control's median rate, which cancels changes in the host's speed."""
    by_shape = {each.shape: each for each in results if each.workload == workload}
    return {shape: median(each.ratios) * by_shape[CONTROL].rate() for shape, each in by_shape.items()}


def draw(results: list[Result], cores: float, path: Path) -> None:
    """Plot calls against machines, with a panel for each workload."""
    grown = sorted({each.shape for each in results} - {CONTROL, ETCD})
    machines = [shape.machines for shape in grown]
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH_INCHES, 3.8), layout="constrained")
        figure.suptitle(f"Calls per second, with a quota of {cores:g} cores for each machine, on one host")
        for axes, workload in zip(figure.subplots(1, len(WORKLOADS)), WORKLOADS, strict=True):
            rates = paired_rates(results, workload)
            heights = [rates[shape] for shape in grown]
            axes.plot(machines, heights, color=COLOURS[0], marker=MARKERS[0], label="MadKV, a partition per machine")
            for point in zip(machines, heights, strict=True):
                axes.annotate(f"{point[1]:,.0f}", point, xytext=(2, 7), textcoords="offset points", ha="right")
            axes.plot(COPIES, rates[CONTROL], MARKERS[2], color=COLOURS[2], label="MadKV, one partition")
            if ETCD in rates:
                axes.axhline(rates[ETCD], color=COLOURS[1], linestyle="--", label="etcd on 3 machines, one thread each")
            axes.set(title=workload, xlabel="machines", xticks=sorted({COPIES, *machines}))
            axes.set(xlim=(1, machines[-1] + 0.5), ylim=(0, 1.15 * max(rates.values())))
            axes.yaxis.set_major_formatter("{x:,.0f}")
        figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
        figure.savefig(path, dpi=DOTS_PER_INCH)
