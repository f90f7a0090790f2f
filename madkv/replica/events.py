"""The latest events of a replica, for operators: elections, lost peers and their return, snapshots."""

from collections import deque
from typing import Any

from twisted.internet.interfaces import IReactorTime

EVENTS_KEPT = 32


class Events:
    """A fixed number of events. Each new one replaces the oldest."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._kept: deque[tuple[float, dict[str, Any]]] = deque(maxlen=EVENTS_KEPT)

    def add(self, what: str, **facts: Any) -> None:
        """Record an event that happens now. `facts` must be values that JSON can represent."""
        self._kept.append((self._clock.seconds(), {"what": what, **facts}))

    def recent(self) -> list[dict[str, Any]]:
        """Return all events, oldest first. `ago` is the age in seconds, since machines may not agree on the time."""
        now = self._clock.seconds()
        return [{"ago": round(now - at, 3), **facts} for at, facts in self._kept]
