"""A TLS cluster addressed by host name: operator commands, certificate rotation under load, and status pages.

Also covers peers and commands that lack TLS or certificates.
"""

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import attrs
import pytest
from cryptography import x509

from madkv.client.blocking import BlockingClient
from madkv.model.addresses import parse_address
from madkv.model.roles import OPERATOR, name_of
from madkv.operate.admin_client import AdminClient
from madkv.operate.security import rights
from madkv.pki import authority
from madkv.pki.authority import Authority, CertificatesError
from madkv.tls import VARIABLES
from tests.certified import Certificates
from tests.monitor.daemons import get, get_json
from tests.processes import ROOT, ServerProcess, free_address
from tests.waiting import wait_until
from tools.common.options import Parser, add_shared
from tools.fixtures.dialogue import Dialogue
from tools.harness import forking
from tools.harness.cluster import Cluster
from tools.harness.network import on_hosts
from tools.recipes.certificates import use_tls

pytestmark = pytest.mark.slow

SECONDS_MAX = 120.0
EVERY = (authority.VARIABLE, *VARIABLES)
PLAIN_AT_TLS = (
    "it requires TLS, and this side has no certificate: run `madkv invite` on a machine of the store, "
    "or see --tls-ca; for a recipe, write tls=yes"
)
PAIRS = {b"%c-%d" % (ord("A") + number % 58, number): b"%d" % number for number in range(200)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three replicas and a manager, addressed by host name, with HTTP enabled."""
    local = Cluster.local(tmp_path_factory.mktemp("cluster"), 1, 3, 1, tls=True, http=True)
    with Cluster(on_hosts(local.shape, lambda node: "localhost"), local.root, tls=True) as cluster:
        with BlockingClient(managers=cluster.address) as client:
            for key, value in PAIRS.items():
                client.put(key, value)
        # As in an open store of an older version, `client` may use all keys without a row.
        rights.change(AdminClient(cluster.address), lambda table: attrs.evolve(table, is_closed=False))
        cluster.wait_until_caught_up(*cluster.shape.nodes())
        yield cluster


def madkv(cluster: Cluster, *words: str, certified_as: str = OPERATOR) -> subprocess.CompletedProcess[str]:
    """Run a command with the three TLS options."""
    return bare(*words, "--managers", cluster.address, *authority.options_of(cluster.certificates, certified_as))


def bare(*words: str) -> subprocess.CompletedProcess[str]:
    """Run a command without any TLS environment variables."""
    return forking.run(
        [sys.executable, "-m", "madkv.cli", *words],
        cwd=ROOT,
        env={name: value for name, value in os.environ.items() if name not in EVERY},
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )


@pytest.fixture(scope="module")
def file(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of the cluster."""
    file = tmp_path_factory.mktemp("backup") / "file"
    done = madkv(cluster, "backup", str(file))
    assert (done.returncode, done.stderr) == (0, "")
    return file


def test_a_backup_is_restored_into_another_tls_cluster(cluster: Cluster, file: Path, tmp_path: Path) -> None:
    done = madkv(cluster, "restore", str(file))
    assert done.returncode == 2 and "the cluster is not empty" in done.stderr
    with Cluster.local(tmp_path / "other", 1, None, tls=True) as other:
        assert madkv(other, "allow", "client", "--write-all").returncode == 0
        done = madkv(other, "restore", str(file), certified_as="client")
        assert (done.returncode, done.stdout.startswith("restored 200 pairs, ")) == (0, True), done
        with BlockingClient(managers=other.address) as client:
            assert dict(client.scan(b"", b"~")) == PAIRS


@pytest.mark.gate
def test_leadership_is_transferred(cluster: Cluster) -> None:
    follower = next(node for node in cluster.shape.nodes("s0") if node != cluster.leader("s0"))
    done = madkv(cluster, "transfer-leader", str(follower))
    assert (done.returncode, done.stderr) == (0, "")
    assert cluster.leader("s0") == follower
    done = madkv(cluster, "status")
    assert (done.returncode, done.stderr) == (0, "")


def is_logged(line: re.Pattern[str], logs: list[Path]) -> bool:
    return any(line.search(log.read_text()) for log in logs)


@pytest.mark.gate
def test_operator_commands_refuse_a_client_certificate(cluster: Cluster, tmp_path: Path) -> None:
    """Nothing is executed, and both sides log the reason in one line."""
    leader = wait_until(lambda: cluster.leader("s0"))
    other = next(node for node in cluster.shape.nodes("s0") if node != leader)
    file, down = tmp_path / "file", cluster.shape.node("s0.2")
    for command, called, word, group in (
        ("backup", "Backup", str(file), "s0"),
        ("transfer-leader", "TransferLeader", str(other), "s0"),
        ("replace-disk", "ReplaceDisk", str(down), "m"),
    ):
        if command == "replace-disk":
            cluster.kill(down)
        done = madkv(cluster, command, word, certified_as="client")
        line = f"{called} is for operators: the certificate belongs to client client. "
        line += "Run it on a machine of the store, or with an operator's certificate from `madkv certificates`"
        assert (done.returncode, done.stdout, done.stderr) == (1, "", f"madkv {command}: {line}\n")
        # The command may have reached any replica first.
        logs = [cluster.log(node) for node in cluster.shape.nodes(group)]
        refusal = re.compile(rf"refused a request from \S+:\d+: {re.escape(line)}$", re.MULTILINE)
        cluster.wait_until(partial(is_logged, refusal, logs), f"the refusal of {command} in a log")
    assert not file.exists()
    cluster.start(down)
    cluster.wait_until_caught_up(down)
    done = madkv(cluster, "status", certified_as="client")
    assert (done.returncode, done.stderr) == (0, ""), "which shows no vacant disk"
    with BlockingClient(managers=cluster.address, tls=cluster.operator) as client:
        assert client.get(min(PAIRS)) == PAIRS[min(PAIRS)], "an operator may do what clients may"


@pytest.mark.parametrize("by", ["the command", "the cluster"])
def test_a_disk_is_replaced(cluster: Cluster, by: str) -> None:
    """The local cluster tool authenticates to the managers as an operator."""
    node = cluster.shape.node("s0.2")
    cluster.kill(node)
    if by == "the command":
        done = madkv(cluster, "replace-disk", str(node))
        assert (done.returncode, done.stderr) == (0, "")
    else:
        assert cluster.replace_disk(node) is None
    cluster.wipe(node)
    cluster.start(node)
    cluster.wait_until_caught_up(node)


@pytest.mark.parametrize("words", ["status", "backup {file}-2", "restore {file}", "transfer-leader s0.1"])
def test_operators_without_certificates_are_told_why(cluster: Cluster, file: Path, words: str) -> None:
    """The error is more specific than "no response", even if the first manager is down."""
    done = bare(*words.format(file=file).split(), "--managers", f"{free_address()},{cluster.address}")
    assert (done.returncode, done.stdout) == (2, "")
    assert PLAIN_AT_TLS in done.stderr


def test_certificates_are_renewed_under_load_without_dropping_connections(cluster: Cluster) -> None:
    """All nodes reload their certificates without dropping any client or peer connection."""
    with BlockingClient(managers=cluster.address) as client:
        client.put(b"load", b"0")
        connections = dict(client._process_state.pool.idle[-1].loop.files)
        lost = {node: cluster.log(node).read_text().count("no connection to") for node in cluster.shape.nodes()}
        is_over = threading.Event()
        found: list[bytes | None] = []

        def load() -> None:
            while not is_over.is_set():
                found.append(client.swap(b"load", b"%d" % (len(found) + 1)))

        loading = threading.Thread(target=load)
        loading.start()
        try:
            for node in cluster.shape.nodes():
                renew(cluster, str(node))
                cluster.process(node).send_signal(signal.SIGHUP)
                wait_for_line(cluster, str(node), "reloaded the certificates")
                calls = len(found)
                cluster.wait_until(lambda calls=calls: len(found) > calls + 10, "calls after it")  # type: ignore[misc]
        finally:
            is_over.set()
            loading.join()
        assert found == [b"%d" % number for number in range(len(found))]
        assert client._process_state.pool.idle[-1].loop.files == connections
    for node, before in lost.items():
        assert cluster.log(node).read_text().count("no connection to") == before
        assert serial_at(cluster, cluster.shape.address(node)) == serial_of(cluster, str(node))
    down = cluster.shape.node("s0.2")
    assert cluster.terminate(down)
    cluster.start(down)
    cluster.wait_until_caught_up(down)


def renew(cluster: Cluster, node: str) -> None:
    """Replace a node's certificate and key."""
    directory = cluster.certificates
    Authority(directory).issue(directory, f"{node}-new", name_of(node), ["localhost"])
    for suffix in ("key", "pem"):
        (directory / f"{node}-new.{suffix}").rename(directory / f"{node}.{suffix}")


def wait_for_line(cluster: Cluster, node: str, line: str) -> None:
    log = cluster.log(cluster.shape.node(node))
    cluster.wait_until(lambda: line in log.read_text(), f"{node} says {line!r}")


def serial_at(cluster: Cluster, address: str) -> int:
    theirs = authority.files(cluster.certificates, "client")
    with Dialogue(parse_address(address), theirs) as connection:
        return int(str(connection._connection._cipher.tls.getpeercert()["serialNumber"]), 16)


def serial_of(cluster: Cluster, node: str) -> int:
    return x509.load_pem_x509_certificate((cluster.certificates / f"{node}.pem").read_bytes()).serial_number


def test_status_pages_work_with_tls(cluster: Cluster) -> None:
    """Status pages are served over plain HTTP, while their nodes poll each other over TLS."""
    for page in cluster.shape.pages().values():
        assert get(page, "/readyz")[0] == 200
        cluster.wait_until(lambda page=page: is_healthy(page), f"{page} shows all of the cluster")  # type: ignore[misc]


def is_healthy(page: str) -> bool:
    code, shown = get_json(page, "/cluster.json")
    nodes = [each for group in shown["groups"] for each in group["nodes"]]
    return code == 200 and shown["well"] and len(nodes) == 4 and all(each["answers"] for each in nodes)


def test_tls_works_with_a_server_at_an_ipv6_address(tmp_path: Path) -> None:
    made = Certificates(tmp_path, ["s0"])
    with (
        ServerProcess(*made.words("s0"), listen="[::1]:0") as server,
        BlockingClient(server.address, tls=made.of("client")) as client,
    ):
        client.put(b"key", b"value")
        assert client.get(b"key") == b"value"


def test_a_plaintext_cluster_ignores_the_certificates_in_the_environment(cluster: Cluster, tmp_path: Path) -> None:
    """The variables belong to another service, and are restored afterwards."""
    before = {name: os.environ[name] for name in EVERY}
    with Cluster.local(tmp_path / "plain", 1, None) as plain, BlockingClient(managers=plain.address) as client:
        client.put(b"key", b"value")
        assert all(plain.statuses().values())
    assert {name: os.environ[name] for name in EVERY} == before
    assert all(cluster.statuses().values())


def test_a_missing_certificate_directory_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Recipes pass three file names, but the error must name the missing directory."""
    for name, value in authority.environment(tmp_path / "nowhere").items():
        monkeypatch.setenv(name, value)
    parser = Parser()
    add_shared(parser, "tls")
    with pytest.raises(
        CertificatesError,
        match=r"there are no certificates in .*nowhere; `\./justw tls::make p1`, or p2 or p3, creates",
    ):
        use_tls(parser.parse_args([]))
    monkeypatch.setenv(VARIABLES[0], str(tmp_path / "my.pem"))
    use_tls(parser.parse_args([]))
    assert os.environ[VARIABLES[0]] == str(tmp_path / "my.pem"), "files that somebody has chosen go first"
