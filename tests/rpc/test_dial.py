"""`dial` on real sockets: which certificates it accepts, how it fails, and when it closes the connection."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import pytest_twisted
from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.task import deferLater

from madkv.errors import TLSError
from madkv.model.addresses import Address, parse_address
from madkv.model.roles import name_of
from madkv.node.node import ALL_ROLES
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.rpc.protocol import BoxProtocol
from madkv.rpc.tls import Credentials
from madkv.runtime.reactor import installed_reactor
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box
from tests.certified import LOOPBACK, Certificates
from tests.processes import free_address
from tests.waiting import wait_in_reactor


def connecting(address: Address, tls: Credentials | None = None, **options) -> Deferred[RPCClientProtocol]:
    reactor = installed_reactor()
    return dial(reactor, address, partial(RPCClientProtocol, reactor, 60), tls=tls, seconds=60, **options)


@asynccontextmanager
async def node(tls: Credentials | None = None) -> AsyncIterator[Address]:
    """Yield the address of a node that answers Status, and closes the connection on any other command."""
    reactor, closed = installed_reactor(), []

    class Node(BoxProtocol):
        def connectionMade(self) -> None:
            super().connectionMade()
            self.gone = Deferred()
            closed.append(self.gone)

        def box_received(self, box: Box) -> None:
            if box[COMMAND] == b"Status":
                self.send(codec.answer(box[ASK], b""))
            else:
                self.transport.loseConnection()

        def connectionLost(self, reason=connectionDone) -> None:
            super().connectionLost(reason)
            self.gone.callback(None)

    factory = Factory.forProtocol(lambda: Node(reactor))
    if tls is not None:
        factory = tls.listening(factory, reactor, ALL_ROLES)
    port = reactor.listenTCP(0, factory, interface=LOOPBACK)
    try:
        yield LOOPBACK, port.getHost().port
    finally:
        await maybeDeferred(port.stopListening)
        for each in closed:
            await each
        # This side may have yet to notice a refused handshake.
        await wait_in_reactor(reactor, lambda: tls is None or not factory.unauthenticated, poll_seconds=0.01)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    found = Certificates(tmp_path_factory.mktemp("dial"), ["s0.1"])
    found.issue("elsewhere", name_of("s0.1"), ["kv1.example"])
    found.issue("program", "madkv://client/web", [LOOPBACK])
    return found


@pytest.mark.parametrize(
    ("presented", "options", "refusal"),
    [
        ("s0.1", {}, None),
        ("s0.1", {"node": "s0.1"}, None),
        ("s0.1", {"node": "s0.2"}, "belongs to server s0.1, not to server s0.2"),
        ("elsewhere", {}, "is not valid for the address 127.0.0.1"),
        ("elsewhere", {"node": "s0.1"}, "is not valid for the address 127.0.0.1"),
        ("elsewhere", {"checks_host": False}, None),
        ("elsewhere", {"checks_host": False, "node": "s0.2"}, "not to server s0.2"),
        ("program", {"checks_host": False}, "belongs to client web"),
    ],
)
@pytest_twisted.ensureDeferred
async def test_the_certificate_must_prove_what_the_caller_asks_for(
    certificates: Certificates, presented: str, options: dict, refusal: str | None
) -> None:
    async with node(Credentials(certificates.of(presented))) as address:
        with nullcontext() if refusal is None else pytest.raises(TLSError, match=refusal):
            with await connecting(address, Credentials(certificates.of("client")), **options) as connection:
                assert b"_answer" in await connection.call(codec.STATUS, b"")
            await connection.closed


@pytest_twisted.ensureDeferred
async def test_an_error_in_the_block_closes_the_connection() -> None:
    async with node() as address:
        with pytest.raises(KeyError), await connecting(address) as connection:
            raise KeyError
        await connection.closed
        assert not connection.open


@pytest_twisted.ensureDeferred
async def test_a_refused_and_a_lost_connection_are_connection_errors() -> None:
    with pytest.raises(CONNECTION_ERRORS):
        await connecting(parse_address(free_address()))
    async with node() as address:
        with await connecting(address) as connection, pytest.raises(CONNECTION_ERRORS):
            await connection.call(codec.HELLO, b"")


@pytest_twisted.ensureDeferred
async def test_a_cancelled_attempt_is_not_a_connection_error() -> None:
    """Callers retry after a connection error, so they would otherwise ignore a request to stop."""
    attempt = connecting(parse_address(free_address()))
    attempt.cancel()
    with pytest.raises(CancelledError):
        await attempt
    await deferLater(installed_reactor(), 0)  # Twisted has scheduled the first step of the connect.
