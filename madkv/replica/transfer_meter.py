"""Estimates the progress of an outgoing snapshot. A store knows the size of its pages, but not that of its snapshot."""

from collections import deque

from madkv.model.status import Transfer

RATE_SECONDS = 20
"""The rate is the average over about this long."""
RECORD_OVERHEAD_BYTES = 16
"""About how much more a record takes in a page than in a snapshot."""


class TransferMeter:
    """The size, progress and rate of one stream."""

    def __init__(self, pairs: int, pair_page_bytes: int, page_bytes: int) -> None:
        """`page_bytes` counts the pages of both pairs and sessions. Until more is known, they count as half full."""
        self._pairs = pairs
        self._pair_page_bytes = pair_page_bytes
        self._session_bytes = max(0, page_bytes - pair_page_bytes) // 2
        self._total_bytes = pair_page_bytes // 2 + self._session_bytes
        self._samples: deque[tuple[float, int]] = deque(maxlen=RATE_SECONDS + 1)
        self._is_preloading = False
        self.sent_bytes = 0
        """What the peer has acknowledged."""

    def extrapolate(self, pairs: int, size_bytes: int) -> None:
        """Estimate the total from the size of the first pairs.

        They may be unlike the others, so the estimate stays between full pages and pages that are a third full.
        """
        least = self._pair_page_bytes // 3 - self._pairs * RECORD_OVERHEAD_BYTES
        estimate = max(least, size_bytes * self._pairs // pairs)
        self._total_bytes = min(estimate, self._pair_page_bytes) + self._session_bytes

    def sample(self, now: float, *, is_preloading: bool) -> None:
        """Note the progress. A preload holds the stream back, so its rate says nothing about the remaining time."""
        self._is_preloading = is_preloading
        if is_preloading:
            self._samples.clear()
        elif not self._samples or now >= self._samples[-1][0] + 1:
            self._samples.append((now, self.sent_bytes))

    def facts(self) -> Transfer:
        """Return the fields for Status, which docs/reference/formats.md describes."""
        total_bytes = max(1, self._total_bytes, self.sent_bytes)
        rate = None
        if len(self._samples) > 1:
            began, first_bytes = self._samples[0]
            ended, last_bytes = self._samples[-1]
            rate = round((last_bytes - first_bytes) / (ended - began))
        return {
            "sent_bytes": self.sent_bytes,
            "total_bytes": total_bytes,
            "percent": min(99, 100 * self.sent_bytes // total_bytes),
            "bytes_per_second": rate,
            "remaining_seconds": 1 + (total_bytes - self.sent_bytes) // rate if rate else None,
            "preloading": self._is_preloading,
        }
