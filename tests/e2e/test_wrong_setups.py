"""Misconfigured nodes and clients exit with a one-line error, and do not disturb the cluster."""

import itertools
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.model.addresses import parse_address
from madkv.status.survey import survey_cluster
from madkv.system.ports import free_ports
from tests.e2e.clusters import REFUSED_SECONDS_MAX, client_refusal, command, out_of_the_way, refusal
from tests.processes import ROOT, TWISTD, Process, ServerProcess, madkv
from tools.harness import forking
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

KEYS = [b"0", b"Zebra", b"z"]
"""Keys that cover both partitions."""
DISAGREEMENT = re.compile(
    r"(?P<one>\S+) was started with (?P<its>.*), (?P<other>\S+) (?:was registered )?with (?P<others>.*?)$"
)
numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster.local(tmp_path_factory.mktemp("cluster"), partitions=2, rf=3, managers=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A second cluster with the same topology."""
    with Cluster.local(tmp_path_factory.mktemp("other"), partitions=1, rf=3, managers=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[BlockingClient]:
    with BlockingClient(managers=cluster.address) as client:
        yield client


@pytest.fixture(autouse=True)
def _cluster_is_unaffected(cluster: Cluster, client: BlockingClient) -> Iterator[None]:
    """Check that calls succeed before and after each test, and that all nodes are still up."""
    number = b"%d" % next(numbers)
    before = [client.put(key, number) for key in KEYS]
    yield
    assert len(before) == len(KEYS)
    assert [client.swap(key, b"after") for key in KEYS] == [number] * len(KEYS)
    assert cluster.fallen() == []


@pytest.fixture
def blank(tmp_path: Path) -> Path:
    return tmp_path / "blank"


def unused_ports() -> dict[str, int]:
    """Return unused ports."""
    api_port, p2p_port = free_ports(2)
    return {"api_port": api_port, "p2p_port": p2p_port}


def peers(count: int) -> str:
    return ",".join(f"127.0.0.1:{port}" for port in range(1, count + 1))


def is_healthy(cluster: Cluster) -> bool:
    """Return whether all nodes are healthy."""
    return survey_cluster(cluster.address).ailments == []


@contextmanager
def running(words: list[str]) -> Iterator[None]:
    """Run a daemon for the duration of the block, and check that it shuts down cleanly."""
    process = forking.popen(words, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        assert process.wait(REFUSED_SECONDS_MAX) == 0


def assert_disagreement(line: str, subject: str, one: str, port: int) -> None:
    """Check that `line` reports `one` and a peer disagreeing on `subject`'s p2p port, in either direction.

    If another replica owns that port, it may detect the mismatch first.
    """
    if line.endswith(f", but the --peers of {one} have its address for {subject}"):
        return
    match = DISAGREEMENT.search(line)
    assert match is not None, line
    said = {match["one"]: match["its"], match["other"]: match["others"]}
    assert said.pop(one) == (f"--p2p-port {port}" if one == subject else f"port {port} for {subject} in --peers")
    ((other, others),) = said.items()
    assert re.fullmatch(r"--p2p-port \d+" if other == subject else rf"port \d+ for {subject} in --peers", others)


def port_of(address: str) -> int:
    return parse_address(address)[1]


# --- A duplicate process beside the running cluster -------------------------------------------------------------------


def test_a_duplicate_node_on_the_same_ports_cannot_listen(cluster: Cluster, blank: Path) -> None:
    assert refusal(command(cluster, "s0.1", blank)).startswith("cannot listen on 127.0.0.1:")
    assert refusal(command(cluster, "m.1", blank)).startswith("cannot listen on 127.0.0.1:")


@pytest.mark.gate
def test_a_duplicate_node_on_other_ports_is_refused_for_its_disk(cluster: Cluster, blank: Path) -> None:
    ports = unused_ports()
    line = refusal(command(cluster, "s0.1", blank, **ports))
    assert line.startswith("s0.1 is registered on another disk")


@pytest.mark.gate
@pytest.mark.parametrize("node", ["s0.1", "m.1"])
def test_a_directory_that_is_in_use_is_refused(cluster: Cluster, node: str) -> None:
    path = cluster.directory(cluster.shape.node(node))
    line = refusal(command(cluster, node, path, **unused_ports() if node == "s0.1" else {}))
    process = rf"process {cluster.process(cluster.shape.node(node)).pid} \(.+\)"
    assert re.match(f"the directory {re.escape(str(path))} is in use by {process}: this node is already running", line)


def test_a_nonexistent_partition_or_replica_is_refused(cluster: Cluster, blank: Path) -> None:
    ports = unused_ports()
    assert refusal(command(cluster, "s0.1", blank, partition=2, **ports)) == (
        "there is no partition 2: the managers have 6 --servers with --server-rf 3, so partitions are numbered 0 to 1"
    )
    line = refusal(command(cluster, "s0.1", blank, replica=3, peers=peers(4), **ports))
    assert line == "there is no replica 3: the managers' --server-rf is 3"
    line = refusal(command(cluster, "s0.1", blank, peers=peers(4), **ports))
    assert line == "s0.1 has --peers for 5 replicas; the managers' --server-rf is 3"


def test_a_manager_address_of_a_non_manager_is_refused(cluster: Cluster, blank: Path, server: ServerProcess) -> None:
    shape = cluster.shape
    advice = "not a manager; --managers is for the managers' addresses"
    another = "for other replicas; clients connect to another port"
    for address, what in ((shape.servers[0], "server s0.0"), (server.address, "a server without managers")):
        line = refusal(command(cluster, "s0.1", blank, managers=address, **unused_ports()))
        assert line == f"{address} is {what}, {advice}"
    line = refusal(command(cluster, "s0.1", blank, managers=shape.manager_p2ps[0], **unused_ports()))
    assert line == f"{shape.manager_p2ps[0]} is the p2p port of m.0, {another}"


def test_a_client_with_the_wrong_kind_of_address_is_told_why(cluster: Cluster, server: ServerProcess) -> None:
    shape = cluster.shape
    line = "is a server without managers: give the client its address as --server"
    assert client_refusal("--managers", server.address) == f"{server.address} {line}"
    for option, address, node in (
        ("--managers", shape.manager_p2ps[0], "m.0"),
        ("--server", shape.server_p2ps[4], "s1.1"),
    ):
        line = f"{address} is the p2p port of {node}, for other replicas; clients connect to another port"
        assert client_refusal(option, address) == line


def test_a_misconfigured_fuzzer_gives_no_verdict(cluster: Cluster, server: ServerProcess, tmp_path: Path) -> None:
    """The fuzzer exits with a usage error, and prints the error that its clients would have reported."""
    shape = cluster.shape
    for module, address, line in (
        ("p3", server.address, "is a server without managers: give the client its address as --server"),
        ("p3", shape.manager_p2ps[2], "is the p2p port of m.2, for other replicas; clients connect to another port"),
    ):
        log = tmp_path / "fuzz.log"
        words = ["1", "no", "--module", module, "--address", address, "--log", str(log), "--just", "nothing"]
        done = forking.run(
            [sys.executable, "-m", "tools.course.fuzz", *words], cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert (done.returncode, done.stdout, done.stderr) == (2, "", f"madkv fuzz: {address} {line}\n")
        assert not log.exists()


# --- Misconfigured servers --------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def foreign_directories(other: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The other cluster's data directories, by node name."""
    path = tmp_path_factory.mktemp("strange")
    for name in ("s0.1", "m.1"):
        with out_of_the_way(other, name):
            shutil.copytree(other.directory(other.shape.node(name)), path / name)
    return path


def test_a_server_exits_if_most_of_its_peer_addresses_are_wrong(cluster: Cluster, blank: Path) -> None:
    """The server exits if most peer addresses are wrong. A single misaddressed peer is discovered when it connects."""
    p2p, free = cluster.shape.server_p2ps, f"127.0.0.1:{free_ports(1)[0]}"
    own = cluster.directory(cluster.shape.node("s0.1"))
    with out_of_the_way(cluster, "s0.1"):
        line = refusal(command(cluster, "s0.1", own, peers=f"{p2p[2]},{p2p[0]}"))
        assert " refuses this replica: this is s0." in line and "but the --peers of s0.1 have its address for" in line
        with running(command(cluster, "s0.1", own, peers=f"{p2p[0]},{free}", p2p_port=port_of(free))):
            cluster.wait_until(lambda: is_healthy(cluster), "s0.1 with other ports")


@pytest.mark.gate
def test_a_server_with_another_servers_identity_is_refused(cluster: Cluster, blank: Path) -> None:
    own = cluster.directory(cluster.shape.node("s0.1"))
    alone = {"replica": None, "p2p_port": None, "peers": None}
    with out_of_the_way(cluster, "s0.1"):
        for changed, name in (({"replica": 2}, "s0.2"), ({"partition": 1}, "s1.1"), (alone, "s0")):
            line = refusal(command(cluster, "s0.1", own, **changed))
            assert line.startswith(f"{own} belongs to node s0.1 of cluster "), line
            assert f", not to node {name} of cluster " in line
        for changed, name in (({"replica": 2}, "s0.2"), ({"partition": 1}, "s1.1")):
            assert refusal(command(cluster, "s0.1", blank, **changed)).startswith(
                f"{name} is registered on another disk"
            )


@pytest.mark.gate
def test_a_server_with_the_wrong_directory_or_the_wrong_managers_is_refused(
    cluster: Cluster, other: Cluster, foreign_directories: Path, blank: Path
) -> None:
    shape = cluster.shape
    own, another = (cluster.directory(shape.node(name)) for name in ("s0.1", "s0.2"))
    of_another_cluster = "this server's directory belongs to cluster "
    with out_of_the_way(cluster, "s0.1"):
        line, _, anew = refusal(command(cluster, "s0.1", blank)).partition(" For a new, empty cluster, ")
        assert line == (
            "s0.1 is registered on another disk. Start it on its original directory. "
            "If that disk is permanently lost: "
            "`madkv replace-disk s0.1 --managers …`, then restart this process."
        )
        assert anew.startswith("stop all nodes and move their directories away; this manager has ")
        line = refusal(command(cluster, "s0.1", foreign_directories / "s0.1"))
        assert line.startswith((of_another_cluster, "s0.0 (", "s0.2 ("))  # depends on which node detects it first
        assert line.endswith((": see its --backer and its --managers", "; see their --backer and --peers"))
        line = refusal(command(cluster, "s0.1", own, managers=other.address))
        assert line.startswith(of_another_cluster)
        assert line.endswith(": see its --backer and its --managers")
        line = refusal(command(cluster, "s0.1", blank, managers=other.address))
        assert line.startswith("s0.1 is registered on another disk")
        with out_of_the_way(cluster, "s0.2"):
            line = refusal(command(cluster, "s0.1", another))
        assert line.startswith(f"{another} belongs to node s0.2 of cluster ")


# --- Misconfigured managers -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_blank", [False, True], ids=["own directory", "blank"])
def test_a_manager_with_conflicting_options_is_refused(cluster: Cluster, is_blank: bool, blank: Path) -> None:
    shape = cluster.shape
    p2p, free = shape.manager_p2ps, f"127.0.0.1:{free_ports(1)[0]}"
    directory = blank if is_blank else cluster.directory(shape.node("m.1"))
    as_on = ["on m.0", "on m.2"] if is_blank else ["when the cluster was bootstrapped"]
    who = ["m.1 was started with", "as"] if is_blank else ["this manager was started with", "as"]
    remedy = "" if is_blank else ". Start it with the original options"
    with out_of_the_way(cluster, "m.1"):
        for changed, difference in (
            ({"server_rf": 1}, "--server-rf 1, not 3"),
            ({"splits": "m"}, "--splits m, not left out"),
        ):
            line = refusal(command(cluster, "m.1", directory, **changed)).partition(". For a new, empty cluster, ")[0]
            assert line in [f"{who[0]} {difference} {who[1]} {name}{remedy}" for name in as_on]
        line = refusal(command(cluster, "m.1", directory, peers=f"{p2p[2]},{p2p[0]}"))
        # Depends on which mismatch is detected first
        said = ("m.1 is registered on another disk", "m.0 answers", "m.2 answers")
        assert line.startswith(said) if is_blank else "but the --peers of m.1 have its address for" in line
        five = f"{p2p[0]},{p2p[2]},127.0.0.1:1,127.0.0.1:2"
        assert "--peers for 5 managers" in refusal(command(cluster, "m.1", directory, peers=five))
        if not is_blank:
            unused_ports = {
                "servers": ",".join(reversed(shape.servers)),
                "peers": f"{p2p[0]},{free}",
                "p2p_port": port_of(free),
            }
            with running(command(cluster, "m.1", directory, **unused_ports)):
                cluster.wait_until(lambda: is_healthy(cluster), "m.1 with other addresses")
                assert cluster.partition_map().replicas[0][0] == parse_address(shape.servers[0])


def test_a_manager_with_the_wrong_directory_or_the_wrong_peers_is_refused(
    cluster: Cluster, other: Cluster, foreign_directories: Path, blank: Path
) -> None:
    shape, p2p = cluster.shape, other.shape.manager_p2ps
    own = cluster.directory(shape.node("m.1"))
    with out_of_the_way(cluster, "m.1"):
        line = refusal(command(cluster, "m.1", blank))
        remedies = "Start it on its original directory. If that disk is permanently lost: "
        assert line.startswith(f"m.1 is registered on another disk. {remedies}")
        line = refusal(command(cluster, "m.1", foreign_directories / "m.1"))
        # Depends on which mismatch is detected first
        assert line.startswith(("this manager was started with ", "m.0 (", "m.2 ("))
        # With the other cluster's settings, the only mismatch is the identity of its peers.
        settings = {"servers": ",".join(other.shape.servers), "server_rf": 3}
        for line in (
            refusal(command(cluster, "m.1", foreign_directories / "m.1", **settings)),
            refusal(command(cluster, "m.1", own, peers=f"{p2p[0]},{p2p[2]}")),
        ):
            assert " refuses this replica: m." in line
            assert line.endswith("; see their --backer and --peers")
        line = refusal(command(cluster, "m.1", blank, peers=f"{p2p[0]},{p2p[2]}"))
        assert line in [f"m.1 was started with 6 --servers, not 3 as on {name}" for name in ("m.0", "m.2")]
        line = refusal(command(cluster, "m.1", own, replica=2))
        assert line.startswith(f"{own} belongs to node m.1 of cluster ")


def test_the_later_of_two_mismatched_managers_exits_at_bootstrap(tmp_path: Path) -> None:
    """If two managers on empty directories disagree, the one started last exits."""
    new = Cluster.local(tmp_path, partitions=1, rf=3, managers=3)
    first = new.shape.node("m.0")
    try:
        new.start(first)
        new.wait_until(lambda: new.statuses([first])[first] is not None, "the first manager")
        line = refusal(command(new, "m.1", tmp_path / "m.1", server_rf=1))
        assert line in (
            "m.1 was started with --server-rf 1, not 3 as on m.0",
            "m.0, which was started earlier, has different settings: m.0 was started with "
            "--server-rf 3, not 1 as on m.1",
        ), "whichever of them asks first"
        line = refusal(command(new, "m.1", tmp_path / "m.1", peers=f"{new.shape.manager_p2ps[0]},127.0.0.1:9"))
        assert_disagreement(line, "m.2", "m.1", 9)
        assert new.fallen() == []
    finally:
        new.stop()


# --- Servers listed in the wrong order --------------------------------------------------------------------------------

HOSTS = ("127.0.0.11", "127.0.0.12", "127.0.0.13")
"""The hosts of s0.0, s0.1 and s0.2."""


class Addressed:
    """A manager and a partition of three servers, each on its own address."""

    def __init__(self, directory: Path, order: tuple[int, ...]) -> None:
        """`order` is the order of the servers' addresses in --servers."""
        self._directory = directory
        self._man_port, self._api_port, self._p2p_port = free_ports(3)
        self._servers = ",".join(f"{HOSTS[replica]}:{self._api_port}" for replica in order)
        self.managers = f"127.0.0.1:{self._man_port}"

    def manager(self) -> list[str]:
        words = ["madkv-manager", "--man-port", str(self._man_port), "--servers", self._servers, "--server-rf", "3"]
        return self._command("m", *words)

    def server(self, replica: int, hosts: tuple[str, ...] = HOSTS) -> list[str]:
        peers = ",".join(f"{host}:{self._p2p_port}" for host in hosts if host != hosts[replica])
        words = ["madkv-server", "--managers", self.managers, "--replica", str(replica), "--peers", peers]
        words += ["--api-port", str(self._api_port), "--p2p-port", str(self._p2p_port), "--bind", hosts[replica]]
        return self._command(f"s0.{replica}", *words)

    def _command(self, node: str, *words: str) -> list[str]:
        return [sys.executable, str(TWISTD), "-n", "--pidfile=", *words, "--backer", str(self._directory / node)]


def test_a_wrong_order_is_refused_before_bootstrap(tmp_path: Path) -> None:
    group = Addressed(tmp_path, order=(0, 2, 1))
    with ExitStack() as stack:
        manager = stack.enter_context(Process(group.manager()))
        manager.wait_for("m serves on port")
        servers = []
        for replica in (0, 1):
            servers.append(server := stack.enter_context(Process(group.server(replica))))
            server.wait_for("registered; waiting until every replica of the group has registered: .* first start")
        line = refusal(group.server(2))
        assert line.startswith(f"the managers' --servers has {HOSTS[1]}"), line
        assert " for s0.2, but s0.1 answers there: start each server at its address in that list. " in line
        status = madkv("status", "--managers", group.managers)
        assert "unwell: waiting for s0.2 (2 of 3 registered)" in status.stdout
        # The harmless remedy works: every directory is kept.
        assert [server.stop() for server in servers] == [0, 0]
        for replica in range(3):
            stack.enter_context(Process(group.server(replica, (HOSTS[0], HOSTS[2], HOSTS[1]))))
        assert madkv("put", "k", "v", "--managers", group.managers).returncode == 0
