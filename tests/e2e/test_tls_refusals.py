"""TLS rejections: both sides report one clear line, and other connections are unaffected."""

import os
import re
import signal
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.client.io.cipher import why_failed
from madkv.errors import MadKVError, Rejected, TLSError
from madkv.limits import TLS_UNVERIFIED_MAX
from madkv.model.addresses import Address, parse_address
from madkv.model.rights import Row
from madkv.operate.admin_client import AdminClient
from madkv.operate.security import rights
from madkv.tls import TLSFiles
from madkv.trial_cluster.cluster import twistd
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.certified import Certificates, line_client, options
from tests.e2e.clusters import refusal
from tests.hosts import port_that
from tests.processes import Process, ServerProcess
from tools.fixtures.dialogue import Dialogue
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

REFUSES = "it refuses this side's certificate"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def server(certificates: Certificates) -> Iterator[ServerProcess]:
    with ServerProcess(*certificates.words("s0")) as server:
        yield server


def _connections(store: BlockingClient) -> list[object]:
    (own,) = store._process_state.pool.idle
    return [link.connection for link in own.calls._links.values()]


@pytest.fixture(autouse=True)
def _others_are_unaffected(server: ServerProcess, certificates: Certificates) -> Iterator[None]:
    """Check that an existing connection and a new one both work after the test."""
    with BlockingClient(server.address, tls=certificates.of("client")) as before:
        before.put(b"key", b"before")
        connections = _connections(before)
        yield
        assert before.swap(b"key", b"after") == b"before"
        assert _connections(before) == connections
    with BlockingClient(server.address, tls=certificates.of("client")) as after:
        assert after.get(b"key") == b"after"


def refused(process: Process, why: str) -> None:
    """Check the listener's last rejection line."""
    process.wait_for(rf"refused a connection from 127\.0\.0\.1:\d+: {why}$")


# --- Clients of a server ----------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_an_expired_certificate_is_rejected(server: ServerProcess, certificates: Certificates, tmp_path: Path) -> None:
    with line_client(tmp_path, "--server", server.address, *certificates.words("expired")) as client:
        client.wait_for(rf"^madkv: waiting for {server.address}: {REFUSES}, which has expired$")
    refused(server, "its certificate has expired")


@pytest.mark.gate
def test_a_certificate_from_another_ca_is_rejected(
    server: ServerProcess, certificates: Certificates, tmp_path: Path
) -> None:
    with line_client(tmp_path, "--server", server.address, *options(certificates.of_another_ca)) as client:
        client.wait_for(
            rf"^madkv: waiting for {server.address}: {REFUSES}, which was not issued by the CA that is trusted there$"
        )
    refused(server, "its certificate was not issued by the CA that is trusted here")


@pytest.mark.gate
def test_a_client_rejects_an_untrusted_ca(server: ServerProcess, certificates: Certificates, tmp_path: Path) -> None:
    with line_client(tmp_path, "--server", server.address, *options(certificates.trusting_another_ca)) as client:
        client.wait_for(
            rf"^madkv: waiting for {server.address}: its certificate was not issued by the CA that is trusted here$"
        )
    refused(server, f"{REFUSES}, which was not issued by the CA that is trusted there")


@pytest.mark.gate
def test_a_client_without_a_certificate_is_rejected(server: ServerProcess, certificates: Certificates) -> None:
    context = ssl.create_default_context(cafile=certificates.of("client").ca)
    with (
        socket.create_connection((server.host, server.port)) as plain,
        context.wrap_socket(plain, server_hostname=server.host) as connection,
        pytest.raises(OSError) as raised,
    ):
        connection.sendall(codec.request(1, codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION)))
        connection.recv(1)
    assert why_failed(raised.value) == "it requires a certificate, and got none"
    refused(server, "it presented no certificate")


@pytest.mark.gate
def test_a_certificate_without_a_madkv_name_is_rejected(server: ServerProcess, certificates: Certificates) -> None:
    stranger = certificates.issue("stranger", "https://example.com/", is_node=False)
    assert refusal_of(stranger, server.address) == f"{REFUSES}: its role, node or address is not allowed there"
    refused(
        server,
        "its certificate belongs to a holder without a madkv:// name, "
        "but a client or manager or operator or server certificate is needed",
    )


@pytest.mark.gate
def test_a_tls_server_refuses_a_plaintext_client(server: ServerProcess, tmp_path: Path) -> None:
    with line_client(tmp_path, "--server", server.address) as client:
        client.wait_for(
            rf"^madkv: waiting for {server.address}: it requires TLS, "
            "and this side has no certificate: run `madkv invite` on a machine of the store, or see --tls-ca; "
            "for a recipe, write tls=yes$"
        )
    refused(server, "it does not speak TLS, which this port requires")


@pytest.mark.gate
def test_a_plaintext_server_refuses_a_tls_client(certificates: Certificates, tmp_path: Path) -> None:
    with (
        ServerProcess() as plain,
        line_client(tmp_path, "--server", plain.address, *certificates.words("client")) as client,
    ):
        client.wait_for(
            rf"^madkv: waiting for {plain.address}: "
            "it closed the connection instead of answering in TLS, which it may not speak$"
        )
        plain.wait_for(
            r"closed the connection from 127\.0\.0\.1:\d+: not an AMP box: it looks like a TLS hello; "
            "this side uses TLS only with --tls-ca, --tls-cert and --tls-key; for a recipe, write tls=yes$"
        )


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "uri", "host", "said"),
    [
        (
            "elsewhere",
            "madkv://server/s0",
            "10.1.2.3",
            "its certificate is not for the address at which it was reached",
        ),
        ("other-node", "madkv://server/s1", "127.0.0.1", "s0 presents the certificate of server s1"),
        (
            *("a-client", "madkv://client/x", "127.0.0.1"),
            "its certificate belongs to client x, but a manager or server certificate is needed",
        ),
    ],
)
def test_a_client_rejects_a_server_with_the_wrong_certificate(
    certificates: Certificates, tmp_path: Path, name: str, uri: str, host: str, said: str
) -> None:
    """The impostor's certificate is signed by the CA. The client reports what is wrong with it."""
    with (
        impostor(certificates.issue(name, uri, [host])) as (address, _),
        line_client(tmp_path, "--server", address, *certificates.words("client")) as client,
    ):
        client.wait_for(rf"^madkv: waiting for {address}: {said}$")


@pytest.mark.gate
def test_a_silent_connection_is_closed(server: ServerProcess) -> None:
    with socket.create_connection((server.host, server.port)) as silent:
        silent.settimeout(30)
        with pytest.raises(ConnectionResetError):
            silent.recv(1)
    refused(server, "no TLS handshake within 5 seconds")


@pytest.mark.gate
def test_silent_connections_do_not_block_other_clients(server: ServerProcess, certificates: Certificates) -> None:
    """The port also limits how many silent connections it keeps open."""
    silent = [socket.create_connection((server.host, server.port)) for _ in range(TLS_UNVERIFIED_MAX + 1)]
    try:
        with BlockingClient(server.address, tls=certificates.of("client")) as client:
            client.put(b"key", b"before")
        silent[0].settimeout(30)
        with pytest.raises(ConnectionResetError):
            silent[0].recv(1)
    finally:
        for each in silent:
            each.close()
    refused(server, "too many connections have not presented a certificate yet")


# --- The server's own certificate -------------------------------------------------------------------------------------


def server_words(tls: TLSFiles) -> list[str]:
    return [*twistd(), "madkv-server", "--in-memory", "--listen", "127.0.0.1:0", *options(tls)]


@pytest.mark.gate
def test_a_server_exits_with_the_wrong_certificate(certificates: Certificates) -> None:
    line = refusal(server_words(certificates.of("s0.1")))
    assert line == f"--tls-cert: {certificates.of('s0.1').certificate} belongs to server s0.1, not to server s0"
    line = refusal(server_words(certificates.of("client")))
    assert line.endswith("client.pem belongs to client client, not to server s0")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("which", "said"),
    [
        ("no file", "--tls-ca: nowhere: No such file or directory; `madkv certificates` makes such files"),
        ("no certificate", "--tls-cert: {key} holds no certificate in PEM format"),
        ("other key", "--tls-key: {other} does not match {certificate}"),
    ],
)
def test_a_server_exits_with_unusable_tls_files(certificates: Certificates, which: str, said: str) -> None:
    mine, other = certificates.of("s0"), certificates.of("client").key
    files = {
        "no file": TLSFiles("nowhere", mine.certificate, mine.key),
        "no certificate": TLSFiles(mine.ca, mine.key, mine.key),
        "other key": TLSFiles(mine.ca, mine.certificate, other),
    }[which]
    told = said.format(key=mine.key, other=other, certificate=mine.certificate)
    assert refusal(server_words(files)) == told.replace("nowhere", os.path.abspath("nowhere"))


@pytest.mark.gate
def test_a_server_exits_with_a_certificate_that_clients_would_reject(
    certificates: Certificates, tmp_path: Path
) -> None:
    expired = certificates.issue("old-s0", "madkv://server/s0", ["127.0.0.1"], days=-1)
    assert refusal(server_words(expired)) == f"--tls-cert: {expired.certificate} has expired"
    mine, strange = certificates.of("s0"), Certificates(tmp_path).of("s0")
    files = TLSFiles(mine.ca, strange.certificate, strange.key)
    assert refusal(server_words(files)) == (
        f"--tls-cert: {strange.certificate} was not issued by the CA that is trusted here"
    )


@pytest.mark.gate
def test_clients_report_unusable_tls_files(certificates: Certificates, tmp_path: Path) -> None:
    mine = certificates.of("client")
    words = ["--server", "127.0.0.1:1", "--tls-ca", mine.ca, "--tls-cert", mine.certificate]
    with line_client(tmp_path, *words) as client:
        assert client.wait() == 2
        assert (
            client.output
            == "madkv: --tls-ca, --tls-cert and --tls-key go together: --tls-key or $MADKV_TLS_KEY is missing"
        )
    with line_client(tmp_path, *words, "--tls-key", certificates.of("s0").key) as client:
        assert client.wait() == 2
        assert client.output == f"madkv: --tls-key: {certificates.of('s0').key} does not match {mine.certificate}"


@pytest.mark.gate
def test_certificates_are_reloaded_without_dropping_connections(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    mine = certificates.of("client")
    with ServerProcess(*certificates.words("s0")) as server, connected(mine, server.address) as before:
        first = serial_of(before)
        assert before.ask(codec.STATUS, b"", 5.0)
        certificates.renew("s0")
        server.signal(signal.SIGHUP)
        server.wait_for("reloaded the certificates")
        assert before.ask(codec.STATUS, b"", 5.0)
        with connected(mine, server.address) as after:
            second = serial_of(after)
        assert second != first
        Path(certificates.of("s0").certificate).write_text("half a fi")
        server.signal(signal.SIGHUP)
        server.wait_for(
            "cannot reload the certificates, keeping the old ones: "
            "--tls-cert: .*s0.pem holds no certificate in PEM format"
        )
        certificates.renew("s0", days=-1)
        server.signal(signal.SIGHUP)
        server.wait_for("cannot reload the certificates, keeping the old ones: --tls-cert: .*s0.pem has expired")
        assert before.ask(codec.STATUS, b"", 5.0)
        with connected(mine, server.address) as after:
            assert serial_of(after) == second
        certificates.renew("s0", days=10, age_days=355)
        server.signal(signal.SIGHUP)
        server.wait_for("the certificate of this server expires in 9 days")
        assert before.ask(codec.STATUS, b"", 5.0)
        assert server.stop() == 0


# --- Cluster nodes ----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster.local(tmp_path_factory.mktemp("cluster"), partitions=1, rf=3, managers=1, tls=True) as cluster:
        yield cluster


def theirs(cluster: Cluster, name: str) -> TLSFiles:
    directory = cluster.certificates
    return TLSFiles(*(str(directory / each) for each in ("ca.pem", f"{name}.pem", f"{name}.key")))


def logged(cluster: Cluster, node: str, line: str) -> None:
    log = cluster.log(cluster.shape.node(node))
    cluster.wait_until(lambda: line in log.read_text(), f"{node} says {line!r}")


def peer_hello(cluster: Cluster, replica: int) -> bytes:
    """Return the handshake that `replica` sends to s0.0."""
    ports = [parse_address(each)[1] for each in cluster.shape.server_p2ps]
    return codec.fields(
        version=codec.PROTOCOL_VERSION,
        cluster=cluster.partition_map().cluster,
        group="s0",
        replica=replica,
        disk=b"d" * 16,
        to=0,
        ports=tuple(ports),
    )


@pytest.mark.gate
def test_the_peer_port_rejects_a_client_certificate(cluster: Cluster) -> None:
    assert refusal_of(theirs(cluster, "client"), cluster.shape.server_p2ps[0]) == (
        f"{REFUSES}: its role, node or address is not allowed there"
    )
    logged(cluster, "s0.0", "its certificate belongs to client client, but a server certificate is needed")
    assert refusal_of(theirs(cluster, "s0.0"), cluster.shape.manager_p2ps[0]) == (
        f"{REFUSES}: its role, node or address is not allowed there"
    )
    logged(cluster, "m.0", "its certificate belongs to server s0.0, but a manager certificate is needed")


@pytest.mark.gate
def test_a_peer_rejects_a_node_that_impersonates_another(cluster: Cluster) -> None:
    with (
        connected(theirs(cluster, "s0.1"), cluster.shape.server_p2ps[0]) as connection,
        pytest.raises(Rejected, match=r"^s0\.2 presents the certificate of server s0\.1$"),
    ):
        connection.ask(codec.PEER_HELLO, peer_hello(cluster, 2), 5.0)
    logged(cluster, "s0.0", ": s0.2 presents the certificate of server s0.1")


@pytest.mark.gate
def test_a_manager_rejects_a_node_that_impersonates_another(cluster: Cluster) -> None:
    """An impersonating client is rejected too."""
    fields = (
        field(b"cluster", cluster.partition_map().cluster.encode())
        + codec.integer(b"partition", 0)
        + codec.integer(b"replica", 2)
        + field(b"disk", b"d" * 16)
        + codec.integer(b"api_port", parse_address(cluster.shape.servers[2])[1])
        + codec.integer(b"p2p_port", parse_address(cluster.shape.server_p2ps[2])[1])
        + field(b"peers", ",".join(cluster.shape.server_p2ps[:2]).encode())
        + codec.integer(b"rf", 3)
        + field(b"has_vote", b"False")
    )
    rights.change(AdminClient(cluster.address, cluster.operator), partial(rights.allowed, "client", Row((b"",)), []))
    for name, shown in (("s0.1", "server s0.1"), ("client", "client client")):
        with (
            connected(theirs(cluster, name), cluster.shape.managers[0]) as connection,
            pytest.raises(Rejected, match=rf"^s0\.2 presents the certificate of {shown}$"),
        ):
            connection.ask(codec.REGISTER, fields, 5.0)
        logged(cluster, "m.0", f": s0.2 presents the certificate of {shown}")


@pytest.mark.gate
def test_a_node_rejects_a_peer_address_that_presents_another_nodes_certificate(cluster: Cluster) -> None:
    node, address = cluster.shape.node("s0.2"), cluster.shape.server_p2ps[2]
    assert cluster.terminate(node)
    try:
        with impostor(theirs(cluster, "s0.1"), parse_address(address)) as (_, refusals):
            wrong = "its certificate belongs to server s0.1, not to server s0.2"
            logged(cluster, "s0.0", f"no connection to s0.2 ({address}): {wrong}")
        assert set(refusals) == {f"{REFUSES}: its role, node or address is not allowed there"}
    finally:
        cluster.start(node)
        cluster.wait_until_caught_up(node)


@pytest.mark.gate
def test_a_node_exits_with_another_nodes_certificate(cluster: Cluster, tmp_path: Path) -> None:
    words = [*twistd(), *cluster.shape.command(cluster.shape.node("s0.2"), str(tmp_path / "blank"))]
    line = refusal([*words, *options(theirs(cluster, "s0.1"))])
    assert line.endswith("s0.1.pem belongs to server s0.1, not to server s0.2")
    assert not (tmp_path / "blank").exists()


@pytest.mark.gate
def test_a_plaintext_node_cannot_connect_to_a_tls_cluster_and_logs_why(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.shape.node("s0.2")
    assert cluster.terminate(node)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MADKV_TLS")}
    words = [*twistd(), *cluster.shape.command(node, str(cluster.directory(node))), "--insecure"]
    try:
        with Process(words, environment) as plain:
            for peer in (0, 1):
                where = re.escape(f"s0.{peer} ({cluster.shape.server_p2ps[peer]})")
                plain.wait_for(f"no connection to {where}: it requires TLS, and this side")
            plain.wait_for("waiting for the manager at .*: it requires TLS, and this side")
            plain.wait_for("not an AMP box: it looks like a TLS hello; this side")
            logged(cluster, "s0.0", "it does not speak TLS, which this port requires")
            where = f"s0.2 ({cluster.shape.server_p2ps[2]})"
            closed = "it closed the connection instead of answering in TLS, which it may not speak"
            logged(cluster, "s0.0", f"no connection to {where}: {closed}")
    finally:
        cluster.start(node)
        cluster.wait_until_caught_up(node)


# --- Minimal client and server ----------------------------------------------------------------------------------------


def connected(tls: TLSFiles, address: str) -> Dialogue:
    return Dialogue(parse_address(address), tls)


def serial_of(connection: Dialogue) -> str:
    return str(connection._connection._cipher.tls.getpeercert()["serialNumber"])


def refusal_of(tls: TLSFiles, address: str) -> str:
    """Return the error from connecting with these files."""
    with pytest.raises(MadKVError) as raised, connected(tls, address) as connection:
        connection.ask(codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION), 5.0)
    assert isinstance(raised.value, TLSError)
    return str(raised.value)


@contextmanager
def impostor(tls: TLSFiles, address: Address = ("127.0.0.1", 0)) -> Iterator[tuple[str, list[str]]]:
    """Respond to Hello as s0, possibly with another node's certificate. Yield the address and the rejections."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tls.certificate, tls.key)
    context.load_verify_locations(tls.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    refusals: list[str] = []

    def answer(plain: socket.socket) -> None:
        try:
            with context.wrap_socket(plain, server_side=True) as connection:
                connection.recv(1000)
                answer = codec.integer(b"version", codec.PROTOCOL_VERSION) + field(b"node", b"s0")
                connection.sendall(codec.answer(b"1", answer + field(b"role", b"solo") + field(b"boot", b"b")))
                connection.recv(1)
        except OSError as error:
            refusals.append(why_failed(error))

    with port_that(answer, address) as where:
        yield where, refusals
