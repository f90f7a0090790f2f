"""Port multiplexing: serves all of a process's nodes on one port, routing each connection by its first message.

Replicas open with a peer command that names their group. Clients and operators may name a group in the field `to`, and
otherwise reach the first node. The connection is then handed over to that service.

On a machine of a spread store, servers come and go. A connection that names an absent group is then closed, as if
nothing listened there, so that its sender tries the group's other replicas.

The client connection limit applies only after routing. Otherwise a flood of clients would keep replicas from reaching
each other.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

from twisted.internet.interfaces import IAddress, IDelayedCall, IReactorTime
from twisted.internet.protocol import Factory

from madkv.errors import ProtocolError
from madkv.limits import HANDSHAKE_SECONDS_MAX, UNIDENTIFIED_MAX
from madkv.rpc.protocol import BoxProtocol
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box, field, parse_boxes

FIRST_BYTES_MAX = 4096
"""How much of the first message to buffer. Any message that names a group is shorter."""
HEAD_BYTES = 64
"""The prefix of a peer's first message that contains the command, however long the message is."""
_PEER_COMMANDS = tuple(field(COMMAND, command) for command in (codec.PEER_HELLO, codec.KNOWN_LEVEL, codec.INTRODUCE))


class Mux(Factory):
    """A factory that routes connections to one or more nodes."""

    noisy = False

    def __init__(self, clock: IReactorTime, services: Mapping[bytes, Any], peers: Mapping[bytes, Any]) -> None:
        """`services` and `peers` map each group to its client-facing and peer-facing factory."""
        self.clock = clock
        self.services = dict(services)
        self.peers = dict(peers)
        self.is_spread = False
        self._ports: list[Any] = []  # the listening ports of nodes that have left
        self.admission = next(iter(services.values())).admission
        """The limits on client connections, which all nodes of a process share."""
        self.overflow: dict[_Unrouted, None] = {}
        """Unrouted connections beyond that limit, oldest first."""

    def add(self, group: bytes, service: Any, peers: Any) -> None:
        """Route to one more node."""
        self.services[group], self.peers[group] = service, peers
        service.startFactory()

    def spread(self) -> None:
        """Let nodes leave from now on."""
        self.is_spread = True

    def remove(self, group: bytes, ports: list[Any]) -> list[Any]:
        """Stop routing to a node, which has opened these `ports`. Return those to close: all, after the last."""
        del self.services[group]
        self.peers.pop(group).stopFactory()
        self._ports += ports
        return [] if self.services else self._ports

    def startFactory(self) -> None:
        """Start the services."""
        for service in self.services.values():
            service.startFactory()

    def stopFactory(self) -> None:
        """Close the peer connections."""
        for peers in self.peers.values():
            peers.stopFactory()

    def buildProtocol(self, addr: IAddress | None) -> "_Unrouted":
        """Return a protocol that waits for the first message."""
        return _Unrouted(self, within_limit=self.admission.count < self.admission.connections_max)

    def service_for(self, first: Box, head: bytes) -> Any:
        """Return the factory for a connection, given its first message or the head of a long one; None to close it."""
        services, group = self.services, first.get(b"to", b"")
        if any(command in head for command in _PEER_COMMANDS):
            services, group = self.peers, first.get(b"group", b"m")  # only managers omit the group
        if self.is_spread:
            return services.get(group) if group else services.get(b"s0") or services.get(b"m")
        return services.get(group) or next(iter(services.values()))


class _Unrouted(BoxProtocol):
    """A connection that is still waiting for its first message."""

    def __init__(self, mux: Mux, *, within_limit: bool) -> None:
        super().__init__(mux.clock, mux.admission if within_limit else None)
        self._mux = mux
        self._data = b""
        self._timeout: IDelayedCall | None = None

    def connectionMade(self) -> None:
        """Register the connection. If the overflow is full, close its oldest connection."""
        super().connectionMade()
        if self._admission is None:  # no sweep will time this connection out
            self._timeout = self._clock.callLater(HANDSHAKE_SECONDS_MAX, self.abandon)
            overflow = self._mux.overflow
            overflow[self] = None
            if len(overflow) > UNIDENTIFIED_MAX:
                next(iter(overflow)).abandon()

    def abandon(self) -> None:
        """Abort the connection."""
        self._mux.overflow.pop(self, None)
        super().abandon()

    def connectionLost(self, *reason: Any) -> None:
        """Unregister the connection."""
        self._mux.overflow.pop(self, None)
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()
        super().connectionLost(*reason)

    def dataReceived(self, data: bytes) -> None:
        """Hand the connection over once its first message is complete or too long to buffer."""
        self._data += data
        boxes: deque[Box] = deque()
        try:
            parse_boxes(self._data, boxes)
        except ProtocolError:
            pass  # the node will reject it
        else:
            if not boxes and len(self._data) < FIRST_BYTES_MAX:
                return
        service = self._mux.service_for(boxes[0] if boxes else {}, self._data[:HEAD_BYTES])
        if service is None:
            self.abandon()
        elif (protocol := self.hand_over(service)) is not None:
            protocol.dataReceived(self._data)
