"""Latency statistics in bounded memory: an HDR histogram plus exact count, sum and extremes.

HDR histograms merge losslessly, so percentiles across clients are those of the combined calls. Their minimum, maximum
and mean are limited by bucket width, so these are tracked separately, to the nanosecond.
"""

from bisect import bisect_left
from collections import Counter
from itertools import accumulate
from typing import Self

LATENCY_NS_MAX = 24 * 3600 * 10**9
"""Cap on latencies in the percentiles; the exact statistics are unaffected."""
SIGNIFICANT_BITS = 11
"""Latencies share a bucket if they differ only in later bits. That keeps three significant digits."""


class Latencies:
    """Latencies of one kind of call, in nanoseconds."""

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        """The number of calls in each bucket, by the highest latency that it can hold."""
        self.count = 0
        self.sum_ns = 0
        self.min_ns = 0
        self.max_ns = 0

    def record(self, latency_ns: int) -> None:
        """Record one call."""
        if latency_ns < 0:
            raise ValueError(f"a call cannot have taken {latency_ns} ns")
        capped_ns = min(latency_ns, LATENCY_NS_MAX)
        width_ns = 1 << max(0, capped_ns.bit_length() - SIGNIFICANT_BITS)
        self._buckets[capped_ns | (width_ns - 1)] += 1
        self.min_ns = min(self.min_ns, latency_ns) if self.count else latency_ns
        self.max_ns = max(self.max_ns, latency_ns)
        self.count += 1
        self.sum_ns += latency_ns

    def merge(self, other: Self) -> None:
        """Add all calls recorded in `other`."""
        if not other.count:
            return
        self._buckets.update(other._buckets)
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
        bounds = sorted(self._buckets)
        calls_up_to = list(accumulate(self._buckets[bound] for bound in bounds))
        rank = int(percentile * self.count / 100 + 0.5)
        value = bounds[bisect_left(calls_up_to, rank)]
        return max(self.min_ns, min(self.max_ns, value))
