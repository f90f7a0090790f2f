"""The blocking client's fast path over TLS, with a server whose records the test cuts and damages."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from madkv.client.blocking import BlockingClient
from madkv.client.connector import plain
from madkv.client.io.cipher import Cipher
from madkv.client.io.connection import Connection
from madkv.client.io.event_loop import Loop, Unreachable
from madkv.client.io.tls import ssl_context
from madkv.errors import Busy, TLSError
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.certified import LOOPBACK, Certificates
from tests.processes import ServerProcess


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("tls"), ["s0"])


class Pair:
    """A Connection after its handshake, and the server's end of it."""

    def __init__(self, certificates: Certificates, ours: socket.socket, theirs: socket.socket) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates.of("s0").certificate, certificates.of("s0").key)
        incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._server = context.wrap_bio(incoming, self._outgoing, server_side=True)
        cipher, received = Cipher(ssl_context(certificates.of("client")), LOOPBACK), b""
        while not cipher.handshake(ours, received):
            incoming.write(theirs.recv(1 << 16))
            with suppress(ssl.SSLWantReadError):
                self._server.do_handshake()
            received = self._outgoing.read()
        incoming.write(theirs.recv(1 << 16))
        self._server.do_handshake()  # its session tickets precede the first response
        ours.setblocking(False)
        self.loop = Loop(plain)
        self.connection = Connection(self.loop, ours, 20, cipher)
        self.send = theirs.sendall

    def response(self, value: bytes) -> bytes:
        return self.records(codec.answer_value(b"1", value))

    def records(self, data: bytes) -> bytes:
        self._server.write(data)
        return self._outgoing.read()

    def get(self) -> bytes | None:
        return self.connection.call_fast(codec.GET, field(b"key", b"k"), b"value")

    def resume(self) -> bytes | None:
        waiter = self.loop.waiter()
        self.connection.resume(lambda *answer: self.connection.answer(waiter, codec.GET, *answer))
        return codec.take_value(self.loop.wait(waiter))


@pytest.fixture
def pair(certificates: Certificates) -> Iterator[Pair]:
    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        yield Pair(certificates, ours, theirs)


@pytest.mark.parametrize("size", [0, 1000, 40_000])
def test_a_complete_response_needs_no_event_loop(pair: Pair, size: int) -> None:
    pair.send(pair.response(b"v" * size))
    assert pair.get() == b"v" * size


@pytest.mark.parametrize("cut", [1, 5, 10_000, 20_000, -1])
def test_the_event_loop_completes_a_partial_record(pair: Pair, cut: int) -> None:
    records = pair.response(b"v" * 40_000)
    pair.send(records[:cut])
    assert pair.get() is None
    pair.send(records[cut:])
    assert pair.resume() == b"v" * 40_000


def test_a_value_in_two_fields_is_not_cut_short(pair: Pair) -> None:
    pair.send(pair.response(b"v" * 70_000))
    assert pair.get() is None
    assert pair.resume() == b"v" * 70_000


PAGE = codec.answer(b"1", field(b"pairs", b"") + field(b"position", b"p"))


@pytest.mark.parametrize(
    ("data", "is_fast"),
    [
        (PAGE, True),
        (PAGE[:-1], False),
        (PAGE + PAGE[:3], False),
        (PAGE + codec.unanswered(codec.NEWS, b""), False),
        (codec.answer(b"2", field(b"pairs", b"")), False),
        (codec.answer_error(b"1", Busy("later")), False),
        (b"HTTP/1.1 400", False),
    ],
    ids=["alone", "partial", "before a partial box", "before a push", "another tag", "an error", "not a box"],
)
def test_only_a_page_that_arrives_alone_needs_no_event_loop(pair: Pair, data: bytes, is_fast: bool) -> None:
    pair.send(pair.records(data))
    expected = {b"_answer": b"1", b"pairs": b"", b"position": b"p"} if is_fast else None
    assert pair.connection.call_fast_box(codec.SCAN, b"") == expected


def test_a_damaged_record_fails_the_call_and_closes_the_connection(pair: Pair) -> None:
    records = pair.response(b"v")
    pair.send(records[:-1] + bytes([records[-1] ^ 1]))
    assert pair.get() is None
    with pytest.raises(Unreachable) as lost:
        pair.resume()
    assert isinstance(lost.value.why, TLSError)
    assert not pair.connection.open


@pytest.mark.gate
def test_calls_over_tls_take_the_fast_path(certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = []
    call_fast = Connection.call_fast

    def counted(connection: Connection, command: bytes, *rest: bytes) -> bytes | None:
        commands.append(command)
        return call_fast(connection, command, *rest)

    with (
        ServerProcess(*certificates.words("s0")) as server,
        BlockingClient(server.address, tls=certificates.of("client")) as client,
    ):
        client.put(b"key", b"1")
        monkeypatch.setattr(Connection, "call_fast", counted)
        assert client.swap(b"key", b"2") == b"1"
        assert client.get(b"key") == b"2"
        assert client.scan(b"a", b"z") == [(b"key", b"2")]
    assert commands == [codec.WRITE, codec.GET, codec.SCAN]
