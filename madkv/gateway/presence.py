"""Tells a client that has given up on its replies from one that never wanted them. No I/O.

Both send their commands and close the connection. They differ only in whether they have waited in between. Failed
requests to the store cannot decide it, because a frozen leader fails none, and may answer after the client has left.
"""

import attrs

WAITED_SECONDS_MIN = 0.08
"""Just below 0.1 s, a short socket timeout. Much less would mistake a busy host's delay for waiting."""


@attrs.define
class Presence:
    """Whether a connection's client is still there. The connection updates it, and the executor reads it for pops."""

    waiting_since: float = 0.0
    """When the running batch began to wait for the store."""
    has_given_up: bool = False
    """Whether the client has waited for that batch, and then disconnected."""
    _has_left: bool = False

    def leave(self, now: float) -> None:
        """Note that the client has disconnected."""
        self._has_left = True
        self.has_given_up = now - self.waiting_since >= WAITED_SECONDS_MIN

    def is_connected(self) -> bool:
        """Return whether a reply could still reach the client."""
        return not self._has_left
