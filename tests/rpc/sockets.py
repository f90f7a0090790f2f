"""A real connection on a private reactor, so that the kernel's buffers actually fill, and stand-ins for peers."""

import socket
from typing import Any

from twisted.internet import tcp
from twisted.internet.error import ConnectionAborted
from twisted.internet.selectreactor import SelectReactor
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from madkv.rpc.protocol import BoxProtocol
from madkv.wire.boxes import Box

HERE, ELSEWHERE = "192.168.1.1", "192.168.1.2"


class SocketCase(SynchronousTestCase):
    """A test case with both sockets of a connection: one for `connect`, and the `peer`."""

    def setUp(self) -> None:
        super().setUp()
        self.reactor = SelectReactor()
        self.clock = Clock()
        with socket.create_server(("127.0.0.1", 0)) as listening:
            self.peer = socket.create_connection(listening.getsockname())
            self.socket, self.address = listening.accept()
        self.addCleanup(self.close)
        self.socket.setblocking(False)
        self.peer.setblocking(False)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 * 1024)

    def connect(self, protocol: BoxProtocol) -> Any:
        """Attach the protocol to the connection, and return its transport."""
        transport = tcp.Server(self.socket, protocol, self.address, None, 0, self.reactor)  # type: ignore[arg-type]
        protocol.makeConnection(transport)
        return transport

    def close(self) -> None:
        self.peer.close()
        self.socket.close()
        for selectable in {*self.reactor.removeAll(), *self.reactor._internalReaders}:
            selectable.connectionLost(Failure(ConnectionAborted()))


class Sink(BoxProtocol):
    """A protocol that discards every box."""

    calls = 0

    @property
    def has_requests(self) -> bool:
        return self.calls > 0

    def box_received(self, box: Box) -> None:
        pass
