"""Status queries: timeouts, and authentication of the responder."""

import errno
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.client.io import connection
from madkv.errors import MadKVError, ProtocolError, TLSError
from madkv.model.partitions import PartitionMap
from madkv.status.query import Cause, NoStatus, ask, ask_map, ask_status, failure_reason
from madkv.tls import TLSFiles
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, blob, field, parse_boxes
from tests.certified import Certificates
from tests.hosts import port_that

HALF_BOX = b"".join(field(b"value.%d" % number, b"x" * 65_535) for number in range(10))


def test_a_trickling_peer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bytes keep arriving, but never complete an AMP box."""
    monkeypatch.setattr(connection, "READ_BYTES", 1)
    with port_that(lambda connection: connection.sendall(HALF_BOX)) as address, pytest.raises(TimeoutError):
        ask(address, codec.STATUS, seconds_max=0.3)


@contextmanager
def impersonating(theirs: TLSFiles | None) -> Iterator[str]:
    """Respond to every query as a manager, with this certificate or without TLS. Yield the address."""
    context = None
    if theirs is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(theirs.certificate, theirs.key)
    facts = {"node": "m", "role": "leader", "term": 1, "applied": 1}
    hello = field(b"node", b"m") + field(b"role", b"manager") + field(b"cluster", b"c")
    answers = {
        codec.HELLO: hello,
        codec.STATUS: blob(b"status", json.dumps(facts).encode()),
        codec.GET_MAP: blob(b"map", PartitionMap(1, "c", [b""], [0], [[("127.0.0.1", 1)]]).encode()),
    }

    def pose(connection: socket.socket) -> None:
        with context.wrap_socket(connection, server_side=True) if context else connection as caller:
            while received := caller.recv(1 << 16):
                boxes: list[Box] = []
                parse_boxes(received, boxes)
                caller.sendall(codec.answer(boxes[0][ASK], answers.get(boxes[0][COMMAND], b"")))

    with port_that(pose) as address:
        yield address


@pytest.mark.parametrize("name", ["m", "s0.1"])
def test_a_node_must_have_the_certificate_for_its_claimed_name(name: str, tmp_path: Path) -> None:
    """A server certificate does not authenticate a manager."""
    certificates = Certificates(tmp_path, ["m", "s0.1"])
    mine = certificates.of("client")
    with impersonating(certificates.of(name)) as address:
        found = [isinstance(ask_status(address, mine), dict), ask_map(address, mine) is not None]
        for command in (codec.HELLO, codec.REPLACE_DISK):
            try:
                ask(address, command, files=mine)
                found.append(True)
            except TLSError:
                found.append(False)
    assert found == [name == "m"] * 4


def test_an_expired_certificate_is_reported(tmp_path: Path) -> None:
    """`madkv status`, the status page and waiting clients all report it."""
    certificates = Certificates(tmp_path, ["m"])
    mine, expired = certificates.of("client"), certificates.issue("m-old", "madkv://manager/m", ["127.0.0.1"], days=-1)
    with impersonating(expired) as address:
        assert ask_status(address, mine).why == "its certificate has expired"

        def notice(line: str) -> None:
            raise MadKVError(line)  # otherwise the client would keep waiting

        client = BlockingClient(address, tls=mine, notice=notice)
        with pytest.raises(MadKVError, match=f"^waiting for {address}: its certificate has expired$"):
            client.get(b"key")


def test_the_reason_for_an_unreachable_node_is_reported() -> None:
    """The reason is included only if it adds something to "does not answer"."""
    for error, fault in (
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"), ""),
        (TimeoutError("no answer in time"), ""),
        (OSError(errno.EHOSTUNREACH, "No route to host"), ""),
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), "Name or service not known"),
        (OSError(errno.EMFILE, "Too many open files"), "Too many open files"),
        (ProtocolError("not an AMP box"), "not an AMP box"),
    ):
        assert failure_reason(error).why == fault


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.usefixtures("clock_without_stalls")
def test_a_port_that_accepts_and_stays_silent_is_slow_and_a_closed_one_is_not(has_tls: bool, tmp_path: Path) -> None:
    files = Certificates(tmp_path, ["m"]).of("client") if has_tls else None
    with socket.create_server(("127.0.0.1", 0)) as paused:
        address = f"127.0.0.1:{paused.getsockname()[1]}"
        assert ask_status(address, files, seconds_max=0.1).cause is Cause.SLOW
    assert ask_status(address, files) == NoStatus()
