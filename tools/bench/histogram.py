"""Latency statistics in bounded memory: an HDR histogram plus exact count, sum and extremes.

HDR histograms merge losslessly, so percentiles across clients are those of the combined calls. Their minimum, maximum
and mean are limited by bucket width, so these are tracked separately, to the nanosecond.
"""

from typing import Self

from hdrh.histogram import HdrHistogram

LATENCY_NS_MAX = 24 * 3600 * 10**9
"""Cap on latencies in the percentiles; the exact statistics are unaffected."""
SIGNIFICANT_DIGITS = 3


class Latencies:
    """Latencies of one kind of call, in nanoseconds."""

    def __init__(self) -> None:
        self._histogram = HdrHistogram(1, LATENCY_NS_MAX, SIGNIFICANT_DIGITS)
        self.count = 0
        self.sum_ns = 0
        self.min_ns = 0
        self.max_ns = 0

    def record(self, latency_ns: int) -> None:
        """Record one call."""
        if latency_ns < 0:
            raise ValueError(f"a call cannot have taken {latency_ns} ns")
        self._histogram.record_value(min(latency_ns, LATENCY_NS_MAX))
        self.min_ns = min(self.min_ns, latency_ns) if self.count else latency_ns
        self.max_ns = max(self.max_ns, latency_ns)
        self.count += 1
        self.sum_ns += latency_ns

    def merge(self, other: Self) -> None:
        """Add all calls recorded in `other`."""
        if not other.count:
            return
        self._histogram.add(other._histogram)
        self.min_ns = min(self.min_ns, other.min_ns) if self.count else other.min_ns
        self.max_ns = max(self.max_ns, other.max_ns)
        self.count += other.count
        self.sum_ns += other.sum_ns

    @property
    def mean_ns(self) -> float:
        """The exact mean; 0 when nothing was recorded."""
        return self.sum_ns / self.count if self.count else 0.0

    def percentile_ns(self, percentile: float) -> int:
        """Return the nearest-rank percentile to three significant digits, clamped to the exact extremes."""
        if not self.count:
            return 0
        value = int(self._histogram.get_value_at_percentile(percentile))
        return max(self.min_ns, min(self.max_ns, value))
