"""Latency summaries of a run, in microseconds."""

from collections.abc import Iterable, Sequence
from math import ceil

from tools.bench.histogram import Latencies

PERCENTILES = (50.0, 90.0, 99.0, 99.9)
Summary = dict[str, float]
"""`p50`, `p90`, `p99`, `p99.9`, `mean` and `max`, in microseconds; empty when there was no call."""


def name_of(percentile: float) -> str:
    """Return a percentile's label, such as `p50` or `p99.9`."""
    return f"p{percentile:g}"


def summary_of(latencies: Latencies) -> Summary:
    """Summarise a histogram."""
    if not latencies.count:
        return {}
    figures = {name_of(each): latencies.percentile_ns(each) / 1000 for each in PERCENTILES}
    return {**figures, "mean": latencies.mean_ns / 1000, "max": latencies.max_ns / 1000}


def exact_summary(nanoseconds: Iterable[int]) -> Summary:
    """Summarise raw latencies, using exact nearest-rank percentiles."""
    ordered = sorted(nanoseconds)
    if not ordered:
        return {}
    figures = {name_of(each): ranked(ordered, each) / 1000 for each in PERCENTILES}
    return {**figures, "mean": sum(ordered) / len(ordered) / 1000, "max": ordered[-1] / 1000}


def ranked(ordered: Sequence[int], percentile: float) -> int:
    """Return the nearest-rank percentile of a sorted sequence."""
    # Round first, so that floating-point error cannot push 99.9 percent of 1,000 above 999.
    return ordered[max(1, ceil(round(len(ordered) * percentile / 100, 6))) - 1]


def merge_all(latencies: Iterable[Latencies]) -> Latencies:
    """Merge histograms into a new one."""
    merged = Latencies()
    for each in latencies:
        merged.merge(each)
    return merged
