"""Tells subscribed clients who leads the group, so that they need not wait for a former leader that has gone silent."""

from collections.abc import Callable

from madkv.rpc.protocol import BoxProtocol
from madkv.wire import codec


class LeaderNews:
    """The last leader that this server has known, and the connections that have sent SubscribeLeader."""

    def __init__(self, other_fields: Callable[[], bytes]) -> None:
        """`other_fields` encodes the fields that every News has."""
        self._other_fields = other_fields
        self._leader = b""
        self._subscribers: dict[BoxProtocol, None] = {}  # ordered, so that simulations are deterministic

    def subscribe(self, connection: BoxProtocol) -> None:
        """Push the leader to a connection, now if one is known, and after each change. Idempotent."""
        if self._leader and connection not in self._subscribers:
            connection.send(self._encode())
        self._subscribers[connection] = None

    def publish(self, term: int, leader: int) -> None:
        """Record the leader of a term, and push it if it is new."""
        fields = codec.integer(b"term", term) + codec.integer(b"leader", leader)
        if fields != self._leader:
            self._leader = fields
            news = self._encode()
            for connection in list(self._subscribers):
                connection.send(news)

    def close_all_of(self, connection: BoxProtocol) -> None:
        """Drop the subscription of a closed connection."""
        self._subscribers.pop(connection, None)

    def _encode(self) -> bytes:
        return codec.unanswered(codec.NEWS, self._other_fields() + self._leader)
