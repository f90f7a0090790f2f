"""More clients connect with TLS than a node can shake hands with in time, as after a failover."""

import asyncio
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import MemoryReactorClock, StringTransport

from madkv import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.client.core.retry import RetryState, is_shed
from madkv.client.core.router import Router
from madkv.client.io.cipher import Cipher
from madkv.client.io.tls import ssl_context
from madkv.errors import TLSError
from madkv.limits import RETRY_SECONDS_MIN, TLS_QUEUED_MIN, TLS_QUEUED_SECONDS_MAX
from madkv.rpc.endpoint import endpoint_to
from madkv.rpc.tls import Credentials
from madkv.status.query import ask_status
from madkv.tls import NO_TLS, OVERLOADED
from tests.certified import LOOPBACK, Certificates
from tests.processes import ServerProcess
from tests.waiting import wait_in_asyncio, wait_until
from tools.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux sheds handshakes")]

SECONDS_MAX = 60
READ_BYTES = 1 << 16
HANDSHAKE_RECORD = 0x16


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("tls"), ["s0"])


@pytest.fixture
def server(certificates: Certificates) -> Iterator[ServerProcess]:
    with ServerProcess(*certificates.words("s0")) as server:
        yield server


def answers_after_a_wait(server: ServerProcess, hellos: list[bytes]) -> list[bytes]:
    """Queue a connection for each ClientHello until all are overdue, and return the server's first answers."""
    with ExitStack() as stack:
        server.signal(signal.SIGSTOP)
        stack.callback(server.signal, signal.SIGCONT)
        # A signal takes effect later, and nothing announces that.
        wait_until(lambda: "(stopped)" in Path(f"/proc/{server.pid}/status").read_text())
        sockets = []
        for hello in hellos:
            sockets.append(stack.enter_context(socket.create_connection((server.host, server.port), SECONDS_MAX)))
            sockets[-1].sendall(hello)
        time.sleep(1.2 * TLS_QUEUED_SECONDS_MAX)  # The kernel's clock measures the wait.
        server.signal(signal.SIGCONT)
        return [each.recv(READ_BYTES) for each in sockets]


def hello_of(connect: Callable[[str], object]) -> bytes:
    """Return the first bytes that a function sends to the address that it is given."""
    with socket.create_server((LOOPBACK, 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(SECONDS_MAX)
        pool.submit(connect, f"{LOOPBACK}:{listener.getsockname()[1]}")
        with listener.accept()[0] as connection:
            return connection.recv(READ_BYTES)


class Wire(StringTransport):
    def setTcpNoDelay(self, enabled: bool) -> None:
        """Do nothing."""

    def unregisterProducer(self) -> None:
        """Do nothing."""


class Dialled:
    """A Twisted connection in memory that has sent its ClientHello."""

    def __init__(self, credentials: Credentials) -> None:
        clock = MemoryReactorClock()
        address = LOOPBACK, 1
        endpoint = credentials.connecting(endpoint_to(address, clock, 1), clock, address)
        self.connecting = endpoint.connect(Factory.forProtocol(Protocol))
        self.protocol = clock.tcpClients[0][2].buildProtocol(None)
        wire = Wire()
        self.protocol.makeConnection(wire)
        clock.advance(0)
        self.hello = wire.value()


def test_overdue_clients_are_shed_but_not_peers_or_status(server: ServerProcess, certificates: Certificates) -> None:
    files = certificates.of("client")
    client = Dialled(Credentials(files, has_priority=False)).hello
    peer = Dialled(Credentials(certificates.of("s0"), "s0")).hello
    status = hello_of(lambda address: ask_status(address, files, seconds_max=SECONDS_MAX))
    answers = answers_after_a_wait(server, [client, peer, status, client, *[client] * TLS_QUEUED_MIN])
    assert [at for at, answer in enumerate(answers) if answer[0] != HANDSHAKE_RECORD] == [0, 3]
    server.wait_for("too many TLS handshakes are waiting")


def test_both_tls_libraries_recognise_a_shed_connection(server: ServerProcess, certificates: Certificates) -> None:
    files = certificates.of("client")
    cipher = Cipher(ssl_context(files), LOOPBACK)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        cipher.handshake(ours, b"")
        alert = answers_after_a_wait(server, [theirs.recv(READ_BYTES)] * (TLS_QUEUED_MIN + 1))[0]
        with pytest.raises(TLSError) as raised:
            cipher.handshake(ours, alert)
    assert is_shed(raised.value)

    errors = []
    dialled = Dialled(Credentials(files, has_priority=False))
    dialled.connecting.addErrback(errors.append)
    dialled.protocol.dataReceived(alert)
    dialled.protocol.connectionLost()
    assert is_shed(errors[0].value)


def test_a_port_accepts_again_after_a_lack_of_descriptors(server: ServerProcess, certificates: Certificates) -> None:
    limits = resource.prlimit(server.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (0, limits[1]))
    with socket.create_connection((server.host, server.port)):
        server.wait_for("cannot accept a connection")
    resource.prlimit(server.pid, resource.RLIMIT_NOFILE, limits)
    with BlockingClient(server.address, tls=certificates.of("client")) as client:
        assert client.get(b"key") is None


def test_an_offer_of_alpn_is_ignored(server: ServerProcess, certificates: Certificates) -> None:
    context = ssl_context(certificates.of("client"))
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection((server.host, server.port), SECONDS_MAX)
    with context.wrap_socket(plain, server_hostname=LOOPBACK) as connection:
        assert connection.selected_alpn_protocol() is None


def test_only_a_shed_connection_causes_the_long_backoff() -> None:
    """A leader that dies during a handshake, or a proxy in front of a dead one, must not prolong a failover."""
    router = Router("s:1", None)
    router.jitter = 0.5
    tries = RetryState(router, 0)
    assert [tries.failed(TLSError(OVERLOADED)) for _ in range(4)] == [0.5, 1, 2, 2]
    assert tries.failed(TLSError(NO_TLS)) == RETRY_SECONDS_MIN / 2


@pytest.mark.parametrize("kind", ["lock", "lease", "job"])
def test_a_holder_connects_to_every_replica_in_advance(tmp_path: Path, kind: str) -> None:
    async def hold(cluster: Cluster) -> None:
        async with AsyncClient(cluster.address, tls=cluster.operator) as client, AsyncExitStack() as stack:
            if kind == "lock":
                await stack.enter_async_context(client.lock("lock"))
            elif kind == "lease":
                lease = await stack.enter_async_context(client.lease(60))
                await lease.put("key", "value")
            else:
                queue = await stack.enter_async_context(client.queue("queue"))
                await queue.put("job")
                await queue.take()
            calls = client._lock_ops()._calls
            async with asyncio.timeout(SECONDS_MAX):
                await wait_in_asyncio(lambda: len(calls.reached_addresses(0)) >= 3)

    with Cluster.local(tmp_path, 1, 3, 1, tls=True) as cluster, ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, hold(cluster)).result()
