"""Connecting to addresses and to names, on real sockets."""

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
    """Fires `lost` when the connection is over."""

    def __init__(self) -> None:
        self.received = b""
        self.lost: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure | None = None) -> None:
        self.lost.callback(None)


class Greeter(Protocol):
    """Says something, and that is all."""

    def connectionMade(self) -> None:
        assert self.transport is not None
        self.transport.write(b"hello")
        self.transport.loseConnection()


def closed_port(family: socket.AddressFamily, host: str) -> int:
    """A port on which nobody listens: bound for as long as nobody asks for it again, and not listened on."""
    with socket.socket(family) as bound:
        bound.bind((host, 0))
        port: int = bound.getsockname()[1]
        return port


def test_a_peer_that_closes_while_the_connection_is_made() -> None:
    """Twisted's message would contain a traceback, and log lines contain the message."""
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
async def test_a_protocol_is_given_its_connection(host: str, interface: str) -> None:
    listening = reactor.listenTCP(0, Factory.forProtocol(Greeter), interface=interface)
    try:
        protocol = await connect(endpoint_to((host, listening.getHost().port), reactor, 5), Recorder)
        await protocol.lost
    finally:
        await listening.stopListening()
    assert protocol.received == b"hello"


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
@pytest_twisted.ensureDeferred
async def test_where_nobody_listens_it_fails(family: socket.AddressFamily, host: str) -> None:
    with pytest.raises(Refused):
        await connect(endpoint_to((host, closed_port(family, host)), reactor, 5), Recorder)


@implementer(IHostnameResolver)
class Names:
    """Resolves names from a table, as a hosts file does."""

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
    """Has the reactor resolve names from a table for the length of a test."""
    former = reactor.nameResolver
    yield lambda table: reactor.installNameResolver(Names(**table))
    reactor.installNameResolver(former)


@pytest.mark.parametrize("name", ["madkv_s0-0", "my--db", "-x-", "ab--cd.example", "bücher.example", "straße"])
@pytest_twisted.ensureDeferred
async def test_every_name_that_the_system_resolves_is_connected_to(name: str, names: Callable[..., None]) -> None:
    """Also those that IDNA 2008 forbids: container networks use them."""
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
async def test_the_error_is_that_of_the_first_address(names: Callable[..., None]) -> None:
    """The system puts those last that it cannot use. Here, this is a broadcast address."""
    names({"both": ["127.0.0.1", "127.255.255.255"]})
    with pytest.raises(Refused):
        await connect(endpoint_to(("both", closed_port(socket.AF_INET, "127.0.0.1")), reactor, 5, 0.01), Recorder)


@pytest_twisted.ensureDeferred
async def test_a_name_that_does_not_exist_fails(names: Callable[..., None]) -> None:
    names({})
    with pytest.raises(DNSLookupError, match="mistyped_name"):
        await connect(endpoint_to(("mistyped_name", 1), reactor, 5), Recorder)


@pytest_twisted.ensureDeferred
async def test_nothing_stands_between_a_connection_and_its_protocol() -> None:
    """What is read goes to the protocol by one call of Python's, and not by two."""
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
async def test_an_attempt_that_is_given_up_leaves_no_connection(host: str, names: Callable[..., None]) -> None:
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
        await deferLater(reactor, 0)  # Twisted's own beginning of an attempt, which finds that it is given up
        assert all(each.transport is None for each in made)
        # The attempt may have reached the kernel's queue; whoever takes it from there finds it closed.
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
