"""Connecting to IP addresses and host names, over real sockets."""

import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor as installed
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectError, ConnectionDone, DNSLookupError
from twisted.internet.error import ConnectionRefusedError as Refused
from twisted.internet.interfaces import IHostnameResolver
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.rpc.endpoint import connect, endpoint_to

reactor: Any = installed


class Recorder(Protocol):
    """A protocol that records its input, and fires `lost` when the connection closes."""

    def __init__(self) -> None:
        self.received = b""
        self.lost: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.lost.callback(None)


class Greeter(Protocol):
    """A protocol that sends a greeting and disconnects."""

    def connectionMade(self) -> None:
        assert self.transport is not None
        self.transport.write(b"hello")
        self.transport.loseConnection()


def closed_port(family: socket.AddressFamily, host: str) -> int:
    """Return a port with no listener, by binding one and releasing it."""
    with socket.socket(family) as bound:
        bound.bind((host, 0))
        port: int = bound.getsockname()[1]
        return port


def test_a_close_during_connect_gives_a_one_line_error() -> None:
    """Twisted's message would embed a traceback, which would end up in the log."""
    memory = MemoryReactorClock()
    failures: list[Failure] = []
    connect(endpoint_to(("127.0.0.1", 1), memory, 1, 1), Protocol).addErrback(failures.append)
    memory.tcpClients[0][2].clientConnectionFailed(None, Failure(ConnectError(string=Failure(ConnectionDone()))))
    memory.advance(0)
    assert [str(failure.value) for failure in failures] == [
        "An error occurred while connecting: Connection was closed cleanly."
    ]


@pytest.mark.parametrize(
    ("host", "interface"), [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("localhost", "127.0.0.1")]
)
@pytest_twisted.ensureDeferred
async def test_connect_returns_a_connected_protocol(host: str, interface: str) -> None:
    listening = reactor.listenTCP(0, Factory.forProtocol(Greeter), interface=interface)
    try:
        protocol = await connect(endpoint_to((host, listening.getHost().port), reactor, 5), Recorder)
        await protocol.lost
    finally:
        await listening.stopListening()
    assert protocol.received == b"hello"


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
@pytest_twisted.ensureDeferred
async def test_a_closed_port_refuses_the_connection(family: socket.AddressFamily, host: str) -> None:
    with pytest.raises(Refused):
        await connect(endpoint_to((host, closed_port(family, host)), reactor, 5), Recorder)


@implementer(IHostnameResolver)
class Names:
    """A resolver backed by a table, like a hosts file."""

    def __init__(self, **addresses: list[str]) -> None:
        self._addresses = addresses

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0, *_: Any, **__: Any) -> Any:
        receiver.resolutionBegan(None)
        for host in self._addresses.get(hostName, []):
            kind = IPv6Address if ":" in host else IPv4Address
            receiver.addressResolved(kind("TCP", host, portNumber))
        receiver.resolutionComplete()


@pytest.fixture
def names() -> Iterator[Callable[..., None]]:
    """Install a table-backed resolver for the duration of a test."""
    former = reactor.nameResolver
    yield lambda table: reactor.installNameResolver(Names(**table))
    reactor.installNameResolver(former)


@pytest.mark.parametrize("name", ["madkv_s0-0", "my--db", "-x-", "ab--cd.example", "bücher.example", "straße"])
@pytest_twisted.ensureDeferred
async def test_any_resolvable_name_is_accepted(name: str, names: Callable[..., None]) -> None:
    """This includes names that IDNA 2008 forbids, which container networks use."""
    names({name: ["127.0.0.1"]})
    listening = reactor.listenTCP(0, Factory.forProtocol(Greeter), interface="127.0.0.1")
    try:
        protocol = await connect(endpoint_to((name, listening.getHost().port), reactor, 5), Recorder)
        await protocol.lost
    finally:
        await listening.stopListening()
    assert protocol.received == b"hello"


@pytest_twisted.ensureDeferred
async def test_the_addresses_of_a_name_are_tried_in_turn(names: Callable[..., None]) -> None:
    names({"both": ["::1", "127.0.0.1"]})
    listening = reactor.listenTCP(0, Factory.forProtocol(Greeter), interface="127.0.0.1")
    try:
        protocol = await connect(endpoint_to(("both", listening.getHost().port), reactor, 5, 0.01), Recorder)
        assert protocol.transport.getPeer().host == "127.0.0.1"
        await protocol.lost
    finally:
        await listening.stopListening()
    with pytest.raises(Refused):
        await connect(endpoint_to(("both", closed_port(socket.AF_INET, "127.0.0.1")), reactor, 5, 0.01), Recorder)


@pytest_twisted.ensureDeferred
async def test_the_first_address_determines_the_error(names: Callable[..., None]) -> None:
    """The resolver sorts unusable addresses last. A broadcast address stands in for one here."""
    names({"both": ["127.0.0.1", "127.255.255.255"]})
    with pytest.raises(Refused):
        await connect(endpoint_to(("both", closed_port(socket.AF_INET, "127.0.0.1")), reactor, 5, 0.01), Recorder)


@pytest_twisted.ensureDeferred
async def test_a_name_that_does_not_exist_fails(names: Callable[..., None]) -> None:
    names({})
    with pytest.raises(DNSLookupError, match="mistyped_name"):
        await connect(endpoint_to(("mistyped_name", 1), reactor, 5), Recorder)


@pytest_twisted.ensureDeferred
async def test_the_protocol_is_not_wrapped() -> None:
    """Received data reaches the protocol in one Python call rather than two."""
    listening = reactor.listenTCP(0, Factory.forProtocol(Greeter), interface="127.0.0.1")
    try:
        protocol = await connect(endpoint_to(("127.0.0.1", listening.getHost().port), reactor, 5), Recorder)
        transport: Any = protocol.transport
        assert transport.protocol is protocol
        await protocol.lost
    finally:
        await listening.stopListening()


@pytest.mark.parametrize("host", ["127.0.0.1", "local_host"])
@pytest_twisted.ensureDeferred
async def test_a_cancelled_attempt_leaves_no_connection(host: str, names: Callable[..., None]) -> None:
    made: list[Recorder] = []

    def build() -> Recorder:
        made.append(Recorder())
        return made[-1]

    names({"local_host": ["127.0.0.1"]})
    with socket.create_server(("127.0.0.1", 0)) as listening:
        attempt = connect(endpoint_to((host, listening.getsockname()[1]), reactor, 5), build)
        attempt.cancel()
        with pytest.raises(CancelledError):
            await attempt
        await deferLater(reactor, 0)  # let Twisted start the attempt and find it cancelled
        assert all(each.transport is None for each in made)
        # The attempt may have reached the accept queue, in which case it must be closed.
        listening.settimeout(1)
        try:
            taken, _ = listening.accept()
        except TimeoutError:
            return
        with taken:
            taken.settimeout(5)
            try:
                assert taken.recv(1) == b""
            except ConnectionResetError:
                pass
