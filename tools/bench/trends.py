"""Generate the report's commentary from its results, so that text and data always agree."""

from collections.abc import Mapping

from tools.bench.noise import Noise, noise_of
from tools.bench.plots import OUTLIER, Points, outliers, points_of, worst_p99_us
from tools.bench.projects import Figure, Result

KIND_NAMES = {"INSERT": "an insert", "READ": "a read", "UPDATE": "an update", "SCAN": "a scan"}


def trend(figure: Figure, results: Mapping[str, Result]) -> str:
    """Return a paragraph or list that describes the figure."""
    noise = noise_of(figure, results)
    if figure.form != "workloads":
        text = _by_series(figure, results, noise)
    elif len(figure.series) > 1:
        text = _compared(figure, results, noise)
    else:
        text = _workloads(figure, results, noise)
    if not text:
        return "*Too few results to compare.*"
    return f"{text}\n\n{noise}{_scan_lengths(figure, results)}"


def _by_series(figure: Figure, results: Mapping[str, Result], noise: Noise) -> str:
    sentence = _throughput if figure.form == "throughput" else _latency
    lines = []
    for series in figure.series:
        points = points_of(series, results)
        if len(points) < 2:
            continue
        lines.append(f"* **{series.label}**: {sentence(points, noise)}")
        again = [each.name for x, each in series.points if x in outliers(points, noise)]
        if again and figure.form == "throughput":
            lines[-1] += (
                f" Slower than with fewer and with more clients ({OUTLIER} in the plot), which may be noise:"
                f" {_listed(again)}."
            )
    return "\n".join(lines)


def _throughput(points: Points, noise: Noise) -> str:
    first_x, first = points[0]
    last_x, last = points[-1]
    best = max(run.throughput for _, run in points)
    near_best = [(x, run) for x, run in points if noise.hides(run.throughput, best)]
    if near_best[0][0] != first_x:
        near_best = [(x, run) for x, run in near_best if not noise.hides(run.throughput, first.throughput)]
    enough_x, enough = near_best[0]
    text = f"{first.throughput:,.0f} calls per second with {_clients(first_x)}"
    if enough_x != first_x:
        gain = enough.throughput / first.throughput
        text += f", rising to {enough.throughput:,.0f} ({gain:.1f} times as many) with {enough_x}"
    if enough_x != last_x:
        text += "; more clients do not clearly raise it"
        if last.throughput < enough.throughput and not noise.hides(last.throughput, enough.throughput):
            text += f", and with {last_x} it falls to {last.throughput:,.0f}"
    return text + "."


def _latency(points: Points, noise: Noise) -> str:
    first_x, first = points[0]
    last_x, last = points[-1]
    text = (
        f"a call takes {_us(first.mean_us)} on average with {_clients(first_x)} and {_us(last.mean_us)} with {last_x},"
        f" {_times_as_long(last.mean_us, first.mean_us, noise)}"
    )
    text += "; the 99th percentile, of whichever kind of call is slower, is "
    text += f"{_us(worst_p99_us(first))} and {_us(worst_p99_us(last))}"
    waiting = last.throughput * last.mean_us / 1e6
    text += (
        f". In a closed loop clients = throughput x latency: {last.throughput:,.0f} per second times"
        f" {_us(last.mean_us)} is {waiting:.1f} of {last_x} clients awaiting a response at any time"
    )
    return text + "."


def _compared(figure: Figure, results: Mapping[str, Result], noise: Noise) -> str:
    """Compare each series with the first, over the same workloads."""
    first, *others = [(each.label, dict(points_of(each, results))) for each in figure.series]
    lines = []
    for label, points in others:
        ratios = {x: run.throughput / first[1][x].throughput for x, run in points.items() if x in first[1]}
        clear = {x: ratio for x, ratio in ratios.items() if not noise.hides(ratio, 1)}
        verdicts = {
            "lower on": [f"{x} ({ratio:.2f})" for x, ratio in clear.items() if ratio < 1],
            "higher on": [f"{x} ({ratio:.2f})" for x, ratio in clear.items() if ratio > 1],
            "within the noise on": [x for x in ratios if x not in clear],
        }
        if parts := [f"{verdict} {_listed(workloads)}" for verdict, workloads in verdicts.items() if workloads]:
            lines.append(f"* **{label}**, throughput relative to {first[0]}: {'; '.join(parts)}.")
    return "\n".join(lines)


def _workloads(figure: Figure, results: Mapping[str, Result], noise: Noise) -> str:
    points = points_of(figure.series[0], results)
    if len(points) < 2:
        return ""
    best, worst = (pick(run.throughput for _, run in points) for pick in (max, min))
    if noise.hides(worst, best):
        text = f"all workloads run at about the same speed, up to {best:,.0f} calls per second."
    else:
        fastest = [x for x, run in points if noise.hides(run.throughput, best)]
        slowest = [x for x, run in points if noise.hides(run.throughput, worst) and x not in fastest]
        text = (
            f"throughput is highest on {_listed(fastest)}, with up to {best:,.0f} calls per second,"
            f" and lowest on {_listed(slowest)}, down to {worst:,.0f}."
        )
    lines = [f"{figure.series[0].label}: {text}"]
    means: dict[str, list[float]] = {}
    for _, run in points:
        for kind, latency in run.latencies.items():
            means.setdefault(kind, []).append(latency.mean_us)
    spans = []
    for kind, name in KIND_NAMES.items():
        if kind in means:
            low, high = min(means[kind]), max(means[kind])
            spans.append(f"{name} {_us(low)}" + (f" to {_us(high)}" if high > low * 1.02 else ""))
    lines.append(f"Mean latency across workloads: {_listed(spans)}.")
    if "SCAN" in means and "READ" in means:
        ratio = _times_as_long(min(means["SCAN"]), sum(means["READ"]) / len(means["READ"]), noise)
        lines.append(f"A scan takes {ratio} as a read.")
    return "\n".join(lines)


def _scan_lengths(figure: Figure, results: Mapping[str, Result]) -> str:
    names = [each.name for series in figure.series for _, each in series.points if each.name in results]
    lengths = [f"{pairs} pairs in {name}" for name in names if (pairs := results[name].facts.get("pairs per scan"))]
    return f"\n\nOn average, a scan returned {_listed(lengths)}." if lengths else ""


def _times_as_long(one_us: float, other_us: float, noise: Noise) -> str:
    return "about as long" if noise.hides(one_us, other_us) else f"{one_us / other_us:.1f} times as long"


def _listed(parts: list[str]) -> str:
    return parts[0] if len(parts) == 1 else f"{', '.join(parts[:-1])} and {parts[-1]}"


def _clients(count: str) -> str:
    return "one client" if count == "1" else f"{count} clients"


def _us(microseconds: float) -> str:
    return f"{microseconds:.0f} us" if microseconds < 1000 else f"{microseconds / 1000:.2f} ms"
