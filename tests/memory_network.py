"""A reactor whose connections and name lookups stay in memory.

Recent versions of Twisted have all of this in their test helpers, but the oldest one that MadKV supports does not.
"""

from twisted.internet.address import IPv4Address
from twisted.internet.testing import MemoryReactorClock
from twisted.test import iosim


class Loopback:
    """Resolves every name at once."""

    def resolveHostName(self, receiver, name, portNumber):
        receiver.addressResolved(IPv4Address("TCP", "127.0.0.1", portNumber))
        receiver.resolutionComplete()


class Pump(iosim.IOPump):
    """Connects two protocols. Before it moves data, it runs the calls that are due, as a reactor would."""

    def __init__(self, reactor, client, server):
        client_transport, server_transport = iosim.makeFakeClient(client), iosim.makeFakeServer(server)
        server.makeConnection(server_transport)
        client.makeConnection(client_transport)
        super().__init__(client, server, client_transport, server_transport, False)
        self._reactor = reactor

    def pump(self, *arguments, **options):
        self._reactor.advance(0)
        return super().pump(*arguments, **options)


class MemoryNetwork(MemoryReactorClock):
    def __init__(self):
        super().__init__()
        self.nameResolver = Loopback()

    def connect_once(self):
        """Complete the oldest attempt to a port with a listener, and return its pump. No data has moved yet."""
        for at, (_, port, client_factory, *_) in enumerate(self.tcpClients):
            for listening_port, server_factory, *_ in self.tcpServers:
                if listening_port == port:
                    del self.tcpClients[at], self.connectors[at]
                    client, server = client_factory.buildProtocol(None), server_factory.buildProtocol(None)
                    return Pump(self, client, server)
        return None
