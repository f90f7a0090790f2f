"""Remembers what has held a replica up lately, so that a slow call can be explained without timing its stages."""

from collections import defaultdict, deque
from enum import StrEnum

from twisted.internet.interfaces import IReactorTime

STALLS_KEPT = 1024
"""Enough for about half a minute of stalled ticks."""


class Bottleneck(StrEnum):
    """What a replica waits for. Each value completes the phrase "waited for".

    If several apply, the earlier one is the cause. For example, a commit on the reactor thread also delays the timers.
    """

    SPACE = "free disk space"
    DISK = "the disk"
    CPU = "the CPU, as the process was busy or paused"
    FLUSH = "a flush to the disk"
    APPLY = "earlier entries to be applied"
    COMMIT_QUORUM = "a quorum to commit"
    READ_QUORUM = "a quorum to confirm the read index"


class Stalls:
    """The recent periods in which something on this machine held the replica up."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._kept: deque[tuple[float, float, Bottleneck]] = deque(maxlen=STALLS_KEPT)  # end, seconds, cause

    def add(self, cause: Bottleneck, seconds: float) -> None:
        """Record a stall that ends now."""
        self._kept.append((self._clock.seconds(), seconds, cause))

    def seconds_since(self, began: float) -> defaultdict[Bottleneck, float]:
        """Return how long each cause has stalled the replica since `began`."""
        totals = defaultdict[Bottleneck, float](float)
        for ended, seconds, cause in reversed(self._kept):
            if ended <= began:
                break
            totals[cause] += min(seconds, ended - began)
        return totals
