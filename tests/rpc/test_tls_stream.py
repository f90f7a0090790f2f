"""Two TLS connections in memory, with the test carrying their bytes."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure

from madkv.errors import TLSError
from madkv.model.roles import CLIENT
from madkv.rpc import tls_records
from madkv.rpc.endpoint import endpoint_to
from madkv.rpc.protocol import READ_BYTES
from madkv.rpc.tls import Credentials
from madkv.rpc.tls_records import RECORD_BYTES, DirectRecords, Records
from tests.certified import LOOPBACK, Certificates


class Wire(StringTransport):
    def setTcpNoDelay(self, enabled: bool) -> None:
        """Do nothing."""

    def unregisterProducer(self) -> None:
        """Do nothing, as a TCP transport without a producer."""

    def take(self) -> bytes:
        data: bytes = self.value()
        self.clear()
        return data


class End(Protocol):
    transport: Any
    reason: Failure

    def __init__(self) -> None:
        self.received = b""

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.reason = reason

    def sent(self, *messages: bytes) -> bytes:
        for message in messages:
            self.transport.write(message)
        data: bytes = self.transport.transport.take()
        return data


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("tls"), ["s0"])


@pytest.fixture(params=[DirectRecords, Records])
def ends(request: Any, certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[End, End]]:
    """A client and a server. The end of the client's handshake arrives together with its first message."""
    if request.param is Records:
        monkeypatch.setattr(tls_records, "PYOPENSSL_PRIVATE", ("_renamed",))
    fake, address, client, server = MemoryReactorClock(), (LOOPBACK, 1), End(), End()
    endpoint = Credentials(certificates.of("client")).connecting(endpoint_to(address, fake, 1), fake, address)
    endpoint.connect(Factory.forProtocol(lambda: client))
    port = Credentials(certificates.of("s0")).listening(Factory.forProtocol(lambda: server), fake, frozenset({CLIENT}))
    ours, theirs = fake.tcpClients[0][2].buildProtocol(None), port.buildProtocol(None)
    out, back = Wire(), Wire()
    theirs.makeConnection(back)
    ours.makeConnection(out)
    fake.advance(0)  # the endpoint reports the TCP connection
    theirs.dataReceived(out.take())
    ours.dataReceived(back.take())
    theirs.dataReceived(client.sent(b"first"))
    assert server.received == b"first"
    assert type(server.transport._records) is request.param
    server.received = b""
    yield client, server
    assert fake.getDelayedCalls() == []


@pytest.mark.parametrize("size", [0, 1, RECORD_BYTES, RECORD_BYTES + 1, 100_000])
def test_a_message_arrives_in_either_direction(ends: tuple[End, End], size: int) -> None:
    message = (bytes(range(251)) * 400)[:size]
    for sender, receiver in (ends, ends[::-1]):
        receiver.transport.dataReceived(sender.sent(message, b"."))
        assert receiver.received == message + b"."


def test_every_complete_record_is_delivered_wherever_a_read_ends(ends: tuple[End, End]) -> None:
    client, server = ends
    size = len(first := client.sent(b"a"))
    server.transport.dataReceived(first)
    for cut in range(1, 3 * size):
        server.received = b""
        records = client.sent(b"a", b"b", b"c")
        server.transport.dataReceived(records[:cut])
        assert server.received == b"abc"[: cut // size]
        server.transport.dataReceived(records[cut:])
        assert server.received == b"abc"


def test_a_damaged_record_closes_both_sides_with_a_reason(ends: tuple[End, End]) -> None:
    client, server = ends
    good, bad, later = (client.sent(message) for message in (b"good", b"bad", b"later"))
    server.transport.dataReceived(good + bad[:-1] + bytes([bad[-1] ^ 1]))
    server.transport.dataReceived(later)
    assert server.received == b"good"
    client.transport.dataReceived(server.sent(b"too late"))
    assert client.received == b""
    for end in ends:
        assert end.transport.transport.disconnecting
        end.transport.connectionLost(connectionDone)
        assert end.reason.check(TLSError)


def test_data_before_close_notify_is_delivered(ends: tuple[End, End]) -> None:
    client, server = ends
    server.transport.write(b"last")
    server.transport.loseConnection()
    client.transport.dataReceived(server.sent(b"too late"))
    assert client.received == b"last"
    assert client.transport.transport.disconnecting
    client.transport.connectionLost(connectionDone)
    assert client.reason.check(ConnectionDone)


def test_a_connection_that_ends_without_close_notify_is_lost(ends: tuple[End, End]) -> None:
    client, _ = ends
    client.transport.connectionLost(connectionDone)
    assert client.reason.check(ConnectionLost)
    assert client.sent(b"too late") == b""


def test_a_long_read_is_decrypted_in_parts(ends: tuple[End, End], monkeypatch: pytest.MonkeyPatch) -> None:
    """OpenSSL would otherwise keep a buffer of that size for as long as the connection lasts."""
    client, server = ends
    parts: list[bytes] = []
    monkeypatch.setattr(server, "dataReceived", parts.append)
    message = bytes(range(251)) * 2000
    server.transport.dataReceived(client.sent(message))
    assert b"".join(parts) == message
    assert max(map(len, parts)) <= READ_BYTES + RECORD_BYTES
