"""Detects that a process lacks CPU time, from how late its timers fire. No I/O.

There are two time scales. A replica must react before its followers' election timeout, so `CpuShortage` needs only a
few ticks. The operator should not be warned of a mere burst, so `SustainedCpuShortage` needs many samples.
"""

from collections import deque

STARVED_SECONDS = 0.008
"""Timers that are this late indicate a lack of CPU time."""
LATE_SECONDS_MAX = 0.1
LATE_WEIGHT = 1 / 16
"""With this cap and weight, one late timer, such as after a stalled disk, keeps the average below STARVED_SECONDS."""
SAMPLES = 20
LATE_SAMPLES_MIN = 7
BUSY_SHARE_MIN = 0.03
"""A process that uses less of a core is idle. Its timers may be late because the system saves power."""


class CpuShortage:
    """A moving average of how late a replica's ticks are."""

    def __init__(self) -> None:
        self._late_seconds = 0.0

    def timer_fired(self, late_seconds: float) -> None:
        """Note how late a timer has fired."""
        self._late_seconds += LATE_WEIGHT * (min(late_seconds, LATE_SECONDS_MAX) - self._late_seconds)

    @property
    def is_starved(self) -> bool:
        """Whether this process lacks CPU time now."""
        return self._late_seconds >= STARVED_SECONDS


class SustainedCpuShortage:
    """Counts the recent samples in which a busy process's timer was late."""

    def __init__(self) -> None:
        self._are_late: deque[bool] = deque(maxlen=SAMPLES)

    def timer_fired(self, late_seconds: float, busy_share: float) -> None:
        """Note how late a timer has fired, and the share of a core that the process has used since the last time."""
        self._are_late.append(late_seconds >= STARVED_SECONDS and busy_share >= BUSY_SHARE_MIN)

    @property
    def is_starved(self) -> bool:
        """Whether this process has often lacked CPU time recently."""
        return sum(self._are_late) >= LATE_SAMPLES_MIN
