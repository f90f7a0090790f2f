"""Histograms for a daemon's metrics. The buckets are a plain list, so recording a value is cheap. No I/O."""

from bisect import bisect_left
from collections.abc import Sequence

SECONDS = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
)
"""Bucket bounds for request and commit latencies."""
ENTRIES = tuple(2**power for power in range(12))
"""Bucket bounds for the number of log entries in a commit."""


class Histogram:
    """Counts values in buckets with ascending upper bounds, plus an overflow bucket, and keeps their sum.

    Only one thread may add at a time. Any thread may read, but `counts` and `total` are not updated atomically.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float, times: int = 1) -> None:
        """Record a value, `times` times."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.total += value * times


def quantile(bounds: Sequence[float], counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile, given as a fraction; None if the histogram is empty.

    This interpolates linearly within a bucket. A quantile in the overflow bucket is reported as the last bound.
    """
    rank = fraction * sum(counts)
    below = 0
    for at, count in enumerate(counts):
        if count and below + count >= rank:
            if at == len(bounds):
                break
            low = bounds[at - 1] if at else 0.0
            return low + (bounds[at] - low) * (rank - below) / count
        below += count
    return bounds[-1] if any(counts) else None
