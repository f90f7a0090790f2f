"""Exponential backoff. The caller does the waiting, and adds any jitter."""

from math import inf


class Backoff:
    """A pause that doubles up to a bound. `seconds` is the length of the next one."""

    def __init__(self, seconds_min: float, seconds_max: float) -> None:
        self.seconds = self._seconds_min = seconds_min
        self._seconds_max = seconds_max

    def next_seconds(self, cap: float = inf) -> float:
        """Return the next pause, capped at `cap`. Later pauses double from the capped value."""
        seconds = min(self.seconds, cap)
        self.seconds = min(2 * seconds, self._seconds_max)
        return seconds

    def reset(self) -> None:
        """Begin again with the shortest pause."""
        self.seconds = self._seconds_min
