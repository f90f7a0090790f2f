"""Histograms of a daemon's work. They are plain lists, so adding a value is cheap. Pure."""

from bisect import bisect_left
from collections.abc import Sequence

SECONDS = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
)
"""Bounds for the times of calls and commits."""
ENTRIES = tuple(2**power for power in range(12))
"""Bounds for the number of log entries in a commit."""


class Histogram:
    """Counts values between ascending bounds and above the last one, and adds them up.

    One thread at a time may add. Any thread may read, but `counts` and `total` may belong to different moments.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = SECONDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float, times: int = 1) -> None:
        """Count a value, or the same value several times."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.total += value * times


def quantile(bounds: Sequence[float], counts: Sequence[int], share: float) -> float | None:
    """Return the value below which about this share of all values lies; None if there are no values.

    This assumes that values are spread evenly between two bounds. For values above the last bound, return that bound.
    """
    rank = share * sum(counts)
    below = 0
    for at, count in enumerate(counts):
        if count and below + count >= rank:
            if at == len(bounds):
                break
            low = bounds[at - 1] if at else 0.0
            return low + (bounds[at] - low) * (rank - below) / count
        below += count
    return bounds[-1] if below or any(counts) else None
