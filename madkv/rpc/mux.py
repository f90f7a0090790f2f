"""One port for all that a process serves: the first message of a connection says for which part it is.

Replicas begin with a command of their own, which names their group. Clients and operators can name a group in the field
`to`; without it, the first node answers. After the first message, the connection belongs to that service.

The limit of clients' connections applies after that message. Otherwise a flood of clients would keep replicas from each
other.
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
"""How much of a first message to wait for. One with a group is shorter."""
HEAD_BYTES = 64
"""A replica's first message has its command within these bytes, also if the whole message is long."""
_OF_REPLICAS = tuple(field(COMMAND, command) for command in (codec.PEER_HELLO, codec.KNOWN_LEVEL, codec.INTRODUCE))


class Mux(Factory):
    """Accepts connections for one or several nodes."""

    noisy = False

    def __init__(self, clock: IReactorTime, services: Mapping[bytes, Any], peers: Mapping[bytes, Any]) -> None:
        """`services` are those of the nodes for clients, and `peers` those for other replicas, by their groups."""
        self.clock = clock
        self.services = services
        self.peers = peers
        self.admission = next(iter(services.values())).admission
        """Limits the connections of all clients together, since they share this process's files and memory."""
        for service in services.values():
            service.admission = self.admission
        self.late: dict[_Unrouted, None] = {}
        """Connections beyond that limit whose first message has not arrived, the oldest first."""

    def startFactory(self) -> None:
        """Start the services."""
        for service in self.services.values():
            service.startFactory()

    def stopFactory(self) -> None:
        """Close the connections of other replicas."""
        for peers in self.peers.values():
            peers.stopFactory()

    def buildProtocol(self, addr: IAddress | None) -> "_Unrouted":
        """Return a protocol that waits for the first message."""
        return _Unrouted(self, addr, has_place=self.admission.count < self.admission.connections_max)

    def service_for(self, first: Box, head: bytes) -> Any:
        """Return what answers a connection that begins with this message, or with this head of a longer one."""
        services, group = self.services, first.get(b"to", b"")
        if any(command in head for command in _OF_REPLICAS):
            services, group = self.peers, first.get(b"group", b"m")  # only managers send one without a group
        return services.get(group) or next(iter(services.values()))


class _Unrouted(BoxProtocol):
    """A connection whose first message has not arrived."""

    def __init__(self, door: Mux, address: IAddress | None, *, has_place: bool) -> None:
        super().__init__(door.clock, door.admission if has_place else None)
        self._door = door
        self._address = address
        self._data = b""
        self._overdue: IDelayedCall | None = None

    def connectionMade(self) -> None:
        """Register the connection. If there are too many beyond the limit, close the oldest of these."""
        super().connectionMade()
        if self._admission is None:  # which would close a silent connection
            self._overdue = self._clock.callLater(HANDSHAKE_SECONDS_MAX, self.abandon)
            late = self._door.late
            late[self] = None
            if len(late) > UNIDENTIFIED_MAX:
                next(iter(late)).abandon()

    def abandon(self) -> None:
        """Close the connection now."""
        self._door.late.pop(self, None)
        super().abandon()

    def connectionLost(self, *reason: Any) -> None:
        """Forget the connection."""
        self._door.late.pop(self, None)
        if self._overdue is not None and self._overdue.active():
            self._overdue.cancel()
        super().connectionLost(*reason)

    def dataReceived(self, data: bytes) -> None:
        """Pass the connection on if its first message is complete, or too long to wait for."""
        self._data += data
        boxes: deque[Box] = deque()
        try:
            parse_boxes(self._data, boxes)
        except ProtocolError:
            pass  # the node refuses it
        else:
            if not boxes and len(self._data) < FIRST_BYTES_MAX:
                return
        transport: Any = self.transport
        service = self._door.service_for(boxes[0] if boxes else {}, self._data[:HEAD_BYTES])
        self.connectionLost()  # before the node counts the connection, too
        protocol: Any = service.buildProtocol(self._address)
        if protocol is None:
            transport.abortConnection()
            return
        transport.unregisterProducer()
        transport.protocol = protocol
        protocol.makeConnection(transport)
        protocol.dataReceived(self._data)
