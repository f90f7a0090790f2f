"""A replica's recent events, for operators: elections, peers lost and regained, snapshots."""

from collections import deque
from typing import Any

from twisted.internet.interfaces import IReactorTime

EVENTS_KEPT = 32


class Events:
    """A ring buffer of events."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._kept: deque[tuple[float, dict[str, Any]]] = deque(maxlen=EVENTS_KEPT)

    def add(self, what: str, **facts: Any) -> None:
        """Record an event at the current time. `facts` must be JSON-serialisable."""
        self._kept.append((self._clock.seconds(), {"what": what, **facts}))

    def recent(self) -> list[dict[str, Any]]:
        """Return all events, oldest first. `ago` is an age in seconds, since the machines' clocks may disagree."""
        now = self._clock.seconds()
        return [{"ago": round(now - at, 3), **facts} for at, facts in self._kept]
