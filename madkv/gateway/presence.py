"""Tells a client that has given up on its replies from one that never wanted them.

Both send their commands and close the connection. They differ only in whether they have waited in between. Failed
requests to the store cannot decide it, because a frozen leader fails none, and may answer after the client has left.

Nor can the time at which the gateway notices the close, which is late if it is busy. So a client has waited only if its
socket was seen to be open, a while after its batch began.
"""

from collections.abc import Callable

from twisted.internet.interfaces import IDelayedCall, IReactorTime

WAITED_SECONDS_MIN = 0.05
"""Half of 0.1 s, a short socket timeout."""


class Presence:
    """Whether a connection's client is still there. The connection updates it, and the executor reads it for pops."""

    def __init__(self) -> None:
        self._has_left = False
        self._has_waited = False
        self._due_at = 0.0
        self._timer: IDelayedCall | None = None  # Consecutive batches share it.

    def begin_batch(self, clock: IReactorTime, is_open: Callable[[], bool]) -> None:
        """Start to time the client's wait. `is_open` returns False if the socket may hold an unread EOF."""
        self._has_waited = False
        self._due_at = clock.seconds() + WAITED_SECONDS_MIN
        if self._timer is None and not self._has_left:
            self._timer = clock.callLater(WAITED_SECONDS_MIN, self._check, clock, is_open)

    def _check(self, clock: IReactorTime, is_open: Callable[[], bool]) -> None:
        seconds_left = self._due_at - clock.seconds()
        if seconds_left > 0:
            self._timer = clock.callLater(seconds_left, self._check, clock, is_open)
        elif is_open():
            self._timer = None
            self._has_waited = True
        else:
            self._timer = clock.callLater(WAITED_SECONDS_MIN, self._check, clock, is_open)

    def leave(self) -> None:
        """Note that the client has disconnected."""
        self._has_left = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def is_connected(self) -> bool:
        """Return whether a reply could still reach the client."""
        return not self._has_left

    @property
    def has_given_up(self) -> bool:
        """Whether the client has waited for its last batch, and then disconnected."""
        return self._has_left and self._has_waited
