"""A TLS port keeps accepting, whatever the system says about one connection."""

import errno
import socket
import sys

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import DeferredQueue
from twisted.internet.protocol import Factory, Protocol

from madkv.rpc.keepalive import DeadPeerDetector
from madkv.rpc.tls_port import paced

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_INFO")


@pytest.fixture(params=["short", "refused"], autouse=True)
def incomplete_tcp_info(request, monkeypatch):
    """Answer as QEMU's user mode or WSL 1 does."""
    real = socket.socket.getsockopt

    def getsockopt(handle, *arguments):
        if arguments[:2] != (socket.IPPROTO_TCP, socket.TCP_INFO):
            return real(handle, *arguments)
        if request.param == "refused":
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")
        return real(handle, *arguments)[:4]

    monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)


@pytest_twisted.ensureDeferred
async def test_a_port_serves_without_tcp_info():
    served = DeferredQueue()

    class Greeting(Protocol):
        def connectionMade(self):
            DeadPeerDetector(reactor, self.transport.getHandle(), 1, self.transport.abortConnection).sent()
            self.transport.write(b"!")
            self.transport.loseConnection()

        def connectionLost(self, reason):
            served.put(None)

    factory = Factory.forProtocol(Greeting)
    factory.stopFactory = lambda: served.put(None)
    port = paced(reactor, reactor.listenTCP(0, factory, interface="127.0.0.1"), factory)
    try:
        for _ in range(2):
            with socket.create_connection(("127.0.0.1", port.getHost().port), 60) as client:
                await served.get().addTimeout(60, reactor)
                assert client.recv(1) == b"!"
    finally:
        if closing := port.stopListening():
            await closing
