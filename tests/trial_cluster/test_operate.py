"""`madkv cluster` on real processes: what it starts, stops, refuses and preserves."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from madkv import __version__
from madkv.cli import main
from madkv.client.blocking import BlockingClient
from madkv.levels import LATEST
from madkv.limits import READY_LAG_SECONDS_MAX
from madkv.model.node_id import NodeId, parse_node
from madkv.model.partitions import PartitionMap
from madkv.model.status import Status
from madkv.operate.admin import replace_disk
from madkv.status import health
from madkv.status.quorum import why_needed
from madkv.status.statuses import slot_state
from madkv.status.warnings import warnings
from madkv.trial_cluster.cluster import STATE
from tests.monitor.daemons import get
from tests.processes import ROOT, madkv, madkv_command
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

SECONDS_MAX = 90
ONLY = "2 replicas must be able to vote, and without it only {} can"
pytestmark = [pytest.mark.usefixtures("signals_as_before"), pytest.mark.slow]
ONE = PartitionMap(1, "", [b""], [0], [[("h", 1)]])
SMALL = ("--partitions=1", "--rf=0")
"""A two-process cluster."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three replicas and a manager. Tests must leave it unchanged."""
    with Cluster.local(tmp_path_factory.mktemp("cluster"), 1, 3, 1) as cluster:
        cluster.wait_until_caught_up(*cluster.shape.nodes())
        yield cluster
        Cluster.load(cluster.root).stop()  # including nodes that tests started through the tool


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Path]:
    """A cluster root. Any process still running in it is stopped on teardown."""
    root = tmp_path / "cluster"
    yield root
    if (root / STATE).exists():
        Cluster.load(root).stop()


def processes_of(root: Path) -> list[psutil.Process]:
    """Return the processes whose command line mentions `root`."""
    found = psutil.process_iter(["cmdline"])
    return [process for process in found if any(str(root) in word for word in process.info["cmdline"] or [])]


# --- up and down ------------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_down_removes_only_the_clusters_files(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "up", f"--root={root}", *SMALL]) == 0
    (root / "mine").mkdir()
    (root / "mine" / "thesis").write_text("years of work")
    assert main(["cluster", "down", f"--root={root}"]) == 0
    assert [path.name for path in root.iterdir()] == ["mine"]
    assert (root / "mine" / "thesis").read_text() == "years of work"
    assert capsys.readouterr().out.endswith(f"{root} stays, because it has other files: mine\n")


def test_up_waits_also_for_followers_that_were_running(cluster, monkeypatch):
    """One that has had no leader counts as behind for a moment, and `up` would exit with 1."""
    awaited = []
    catching_up = Cluster.catching_up

    def record(self, nodes):
        awaited.extend(nodes)
        return catching_up(self, nodes)

    monkeypatch.setattr("madkv.trial_cluster.cluster.Cluster.catching_up", record)
    assert main(["cluster", "up", f"--root={cluster.root}"]) == 0
    assert awaited == list(cluster.shape.nodes())


def test_every_node_is_restarted(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Leadership moves once, to an already restarted replica. The restart is refused while a node is down."""
    assert main(["cluster", "up", f"--root={root}", "--partitions=1", "--rf=3", "--managers=1"]) == 0
    cluster = Cluster.load(root)
    pids = {node: cluster.pid(node) for node in cluster.shape.nodes()}
    leader = wait_until(lambda: cluster.leader("s0"))
    with BlockingClient(managers=cluster.address) as client:
        client.put(b"key", b"value")
        capsys.readouterr()
        assert main(["cluster", "rolling-restart", f"--root={root}"]) == 0
        assert client.get(b"key") == b"value"
    said = capsys.readouterr().out.splitlines()
    restarted = [line.split()[0] for line in said if " restarted; " in line]
    assert sorted(restarted) == sorted(map(str, pids)) and restarted[-1] == str(leader)
    (moved,) = (line for line in said if " leads group " in line)
    assert moved.startswith(f"{restarted[-2]} leads group s0 in term ")
    cluster = Cluster.load(root)
    assert not set(pids.values()) & {cluster.pid(node) for node in cluster.shape.nodes()}
    cluster.kill(NodeId(0, 1))
    assert main(["cluster", "rolling-restart", f"--root={root}"]) == 1
    assert capsys.readouterr().err.startswith("madkv cluster: s0.1: not running, so others may be needed")
    for node in (NodeId(0, 0), NodeId(0, 2)):
        cluster.kill(node)
    assert main(["cluster", "start-node", "s0.0", f"--root={root}"]) == 0
    assert capsys.readouterr().out.startswith("s0.0 runs, but too few of its group do")
    assert main(["cluster", "up", f"--root={root}"]) == 0
    said = capsys.readouterr().out
    assert "started again: s0.1, s0.2\n" in said and "unwell" not in said


def test_up_and_down_leave_nothing(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "up", f"--root={root}", *SMALL]) == 0
    said = capsys.readouterr().out
    assert "\nclients: .venv/bin/madkv shell --managers 127.0.0.1:" in said
    assert main(["cluster", "up", f"--root={root}"]) == 0
    said = capsys.readouterr().out
    assert said.startswith("the cluster exists already: partitions=1 rf=0 managers=1; all nodes are running\n")
    assert main(["status", f"--managers={Cluster.load(root).address}"]) == 0
    assert rows(capsys.readouterr().out) == [["m", "leader"], ["s0", "leader"]]
    assert main(["cluster", "down", f"--root={root}"]) == 0
    assert not root.exists()


@pytest.mark.gate
def test_up_prints_the_status_page_addresses(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "up", f"--root={root}", *SMALL, "--http=yes"]) == 0
    pages = dict(re.findall(r"^(?:pages)? +(\S+) +(http://127\.0\.0\.1:\d+/)$", capsys.readouterr().out, re.M))
    assert list(pages) == ["m", "s0"]
    for node, url in pages.items():
        assert f'"here": "{node}"' in get(url, "/cluster.json")[2]
    assert main(["cluster", "up", f"--root={root}", "--http=no"]) == 1
    assert "has partitions=1 rf=0 managers=1 http=yes, which cannot change to http=no: " in capsys.readouterr().err
    assert main(["cluster", "status", f"--root={root}"]) == 0
    assert pages["m"] in capsys.readouterr().out
    assert main(["cluster", "down", f"--root={root}"]) == 0
    assert not root.exists()


@pytest.mark.gate
def test_up_refuses_a_directory_with_other_files(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    root.mkdir()
    (root / "thesis").write_text("years of work")
    assert main(["cluster", "up", f"--root={root}", *SMALL]) == 1
    assert capsys.readouterr().err == (f"madkv cluster: {root} is not empty, and has no cluster: choose another root\n")
    assert [path.name for path in root.iterdir()] == ["thesis"]
    assert processes_of(root) == []


@pytest.mark.gate
def test_a_missing_package_leaves_no_partial_cluster(
    root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("madkv.monitor.option.NEEDED", "a_package_that_is_not_installed")
    assert main(["cluster", "up", f"--root={root}", *SMALL, "--http=yes"]) == 1
    assert "madkv cluster: http: the package prometheus-client is not installed" in capsys.readouterr().err
    assert not root.exists()


@pytest.mark.gate
@pytest.mark.parametrize("command", ["up", "down", "status"])
def test_an_empty_path_is_not_the_current_directory(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["cluster", command, "--root="])
    assert capsys.readouterr().err.endswith("--root: a directory is needed\n")


@pytest.mark.gate
def test_options_that_differ_from_the_existing_cluster_are_refused(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root.mkdir()
    ports = iter(range(1, 100))
    shape = {
        "managers": [f"127.0.0.1:{next(ports)}" for _ in range(3)],
        "manager_p2ps": [f"127.0.0.1:{next(ports)}" for _ in range(3)],
        "rf": 3,
        "servers": [f"127.0.0.1:{next(ports)}" for _ in range(6)],
        "server_p2ps": [f"127.0.0.1:{next(ports)}" for _ in range(6)],
    }
    (root / STATE).write_text(json.dumps({"shape": shape, "processes": {}}))
    for words, wrong in (
        (("--partitions=2", "--rf=5"), "rf=5"),
        (("--managers=1", "--partitions=4"), "partitions=4 managers=1"),
    ):
        assert main(["cluster", "up", f"--root={root}", *words]) == 1
        assert capsys.readouterr().err == (
            f"madkv cluster: the cluster in {root} has partitions=2 rf=3 managers=3, which cannot change to {wrong}: "
            "leave that out, or choose another root. `down` deletes this cluster with its data\n"
        )
    assert processes_of(root) == []


@pytest.mark.gate
@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--rf=-1"], "rf: a group has 1, 3, 5, 7 or 9 replicas, not -1"),
        (["--rf=2"], "rf: a group has 1, 3, 5, 7 or 9 replicas, not 2"),
        (["--managers=0"], "managers: a group has 1, 3, 5, 7 or 9 replicas, not 0"),
        (["--managers=-3"], "managers: a group has 1, 3, 5, 7 or 9 replicas, not -3"),
        (["--partitions=0"], "partitions: 0 is not from 1 to 50"),
        (["--partitions=-2", "--rf=0"], "partitions: -2 is not from 1 to 50"),
        (["--rf=0", "--managers=3"], "managers: must be 1 with rf=0, not 3"),
        (["--rf=0", "--managers=0"], "managers: must be 1 with rf=0, not 0"),
    ],
)
def test_invalid_cluster_options_are_a_one_line_error(
    root: Path, words: list[str], why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["cluster", "up", f"--root={root}", *words]) == 1
    assert capsys.readouterr().err == f"madkv cluster: {why}\n"
    assert not root.exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_start_stops_its_processes(root: Path, number: signal.Signals) -> None:
    # The shell may have started the tests with SIGINT ignored
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    command = madkv_command("cluster", "up", f"--root={root}", "--partitions=2", "--rf=3")
    tool = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    signal.signal(signal.SIGINT, before)
    while not (root / "m.0.log").exists():
        assert tool.poll() is None
    tool.send_signal(number)
    out, err = tool.communicate(timeout=SECONDS_MAX)
    assert (tool.returncode, out) == (130, "")
    ended, last = err.splitlines()
    assert ended.startswith("madkv cluster: stopped the nodes that were started (m.0")
    assert ended.endswith(f"; its files stay in {root}") and last == "madkv cluster: interrupted"
    assert processes_of(root) == []


@pytest.mark.gate
def test_a_failed_start_stops_only_its_own_processes(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "up", f"--root={root}", *SMALL]) == 0
    cluster = Cluster.load(root)
    manager, server = cluster.shape.nodes()
    cluster.kill(server)
    cluster.wipe(server)
    cluster.directory(server).write_text("no directory")
    capsys.readouterr()
    assert main(["cluster", "up", f"--root={root}"]) == 1
    said = capsys.readouterr()
    assert said.out == "the cluster exists already: partitions=1 rf=0 managers=1; started again: s0\n"
    assert f"stopped the nodes that were started (s0); the others still run in {root}\n" in said.err
    assert Cluster.load(root).is_running(manager)


# --- status -----------------------------------------------------------------------------------------------------------


COMMANDS = (["status"], ["kill-node", "s0.0"], ["start-node", "s0.0"], ["down"], ["rolling-restart"])


@pytest.mark.gate
@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_a_missing_cluster_is_reported_with_a_hint(
    root: Path, words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["cluster", *words, f"--root={root}"]) == 1
    assert capsys.readouterr().err == (
        f"madkv cluster: there is no cluster in {root}: start one with `up`, or name the root of another one\n"
    )
    assert not root.exists()


@pytest.mark.gate
@pytest.mark.parametrize("words", [["up"], *COMMANDS], ids=lambda words: words[0])
def test_a_file_is_refused_as_the_root(root: Path, words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    root.write_text("years of work")
    assert main(["cluster", *words, f"--root={root}"]) == 1
    assert capsys.readouterr().err == f"madkv cluster: {root} is a file: the root of a cluster is a directory\n"
    assert root.read_text() == "years of work"


def rows(said: str) -> list[list[str]]:
    """Return the node names and roles in a status table."""
    return [line.split()[:2] for line in said.splitlines() if re.match(r"(m|s0)(\.\d)?  ", line)]


@pytest.mark.gate
def test_status_works_from_manager_addresses(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "status", f"--root={cluster.root}"]) == 0
    with_pids = capsys.readouterr().out
    assert main(["status", f"--managers={cluster.address}"]) == 0
    said = capsys.readouterr().out
    assert rows(said) == rows(with_pids) and len(rows(said)) == 4
    assert all(line.endswith(f"  {__version__}") for line in said.splitlines()[1:5]), said
    assert with_pids.splitlines()[-1] == f"clients: .venv/bin/madkv shell --managers {cluster.address}"
    assert "unwell" not in said
    node = parse_node("s0.2")
    cluster.pause(node)
    assert main(["status", f"--managers={cluster.address}"]) == 1
    said = capsys.readouterr().out
    assert ["s0.2", "silent"] in rows(said) and "unwell: s0.2 does not answer\n" in said
    cluster.resume(node)
    cluster.wait_until_caught_up(node)


@pytest.mark.gate
def test_wrong_manager_addresses_are_a_one_line_error(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    server = cluster.shape.servers[1]
    for managers, why in (
        (server, f"managers: {server} is s0.1, not a manager"),
        ("127.0.0.1:1", "no manager answers at 127.0.0.1:1"),
        (f"{cluster.address},127.0.0.1:1", "managers: name all 1 of this cluster, each once, not 2"),
        ("", "managers: at least one address is needed"),
        ("non:sense", "managers: 'non:sense' is not an address"),
    ):
        assert main(["status", f"--managers={managers}"]) == 2
        assert capsys.readouterr().err.startswith(f"madkv status: {why}")


@pytest.mark.gate
def test_abnormal_slots_are_reported() -> None:
    leads = {"role": "leader", "term": 1, "leader": 0, "commit": 1, "applied": 1, "known_level": LATEST}
    states = {"m.0": "registered", "s0.0": "registered", "s0.1": "catching up", "s0.2": "vacant"}
    manager = leads | {"waiting": "", "nodes": {name: {"state": state} for name, state in states.items()}}
    well: dict[NodeId, Status | None] = {parse_node("m.0"): manager, parse_node("s0.0"): leads}
    assert health.ailments(well, ONE) == [
        "s0.1 is catching up on an empty disk",
        "the disk of s0.2 was retired: start s0.2 on an empty directory",
    ]
    assert slot_state(well, parse_node("s0.1")) == "catching up"
    assert slot_state(well, parse_node("s7.1")) is None
    manager |= {"nodes": {}, "waiting": "waiting for s0.1 (1 of 2 registered)"}
    assert health.ailments(well, ONE) == ["waiting for s0.1 (1 of 2 registered)"]
    manager |= {"waiting": "for the cluster to be founded"}
    assert health.ailments(well, ONE) == ["waiting for the cluster to be founded"]


@pytest.mark.gate
def test_reachable_but_unhealthy_nodes_are_reported() -> None:
    leads = {"role": "leader", "term": 1, "leader": 0, "commit": 20_000, "applied": 20_000, "known_level": LATEST}
    follows = leads | {"role": "follower", "certificate_days": 30, "stalled_seconds": 0}
    for said, why in (
        ({}, []),
        ({"applied": 19_000}, []),
        ({"applied": 18_999}, ["s0.1 is 1,001 entries behind"]),
        ({"leaderless_seconds": 2}, []),
        ({"leaderless_seconds": 3}, ["s0.1 has not heard from its group's leader for 3 s: see its log"]),
        ({"role": "starting"}, ["s0.1 is still starting, and its group has a leader: see its log"]),
        (
            {"applied": 9, "forgotten": 2_300},
            ["s0.1 has lost entries that it had acknowledged, up to 2,300: an old copy of its directory may have been "
             "restored. Replace its disk"],
        ),
        ({"stalled_seconds": 7}, ["s0.1 waits for its disk, which has done nothing for 7 s"]),
        ({"certificate_days": 0, "certificate_due": True}, []),
        ({"certificate_days": -1}, ["s0.1 has a certificate that has expired"]),
    ):  # fmt: skip
        statuses = {parse_node("m.0"): leads, parse_node("s0.0"): leads, parse_node("s0.1"): follows | said}
        assert health.ailments(statuses, ONE) == why


@pytest.mark.gate
@pytest.mark.parametrize(("seconds", "expected"), [(2, []), (40, ["s0.1 is at least 40 s behind in applying its log"])])
def test_a_replica_that_is_behind_in_applying_gets_a_warning(seconds, expected):
    lines = warnings({parse_node("s0.1"): {"role": "follower", "apply_lag_seconds": seconds}})
    assert [line.partition(":")[0] for line in lines] == expected


# --- replace-disk -----------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_a_disk_needed_for_quorum_is_not_replaced(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    down, asked = parse_node("s0.1"), parse_node("s0.0")
    cluster.kill(down)
    cluster.wait_until(lambda: cluster.leader("s0") is not None, "a leader")
    before = cluster.pid(asked), sorted(cluster.directory(asked).iterdir())
    assert main(["cluster", "replace-disk", "s0.0", f"--root={cluster.root}"]) == 1
    assert capsys.readouterr().err == f"madkv cluster: group s0 needs s0.0: {ONLY.format('s0.2')}\n"
    assert main(["cluster", "replace-disk", "m.0", f"--root={cluster.root}"]) == 1
    assert capsys.readouterr().err == (
        "madkv cluster: group m needs m.0: there is no other replica to get its data from\n"
    )
    done = madkv("replace-disk", "s0.0", "--managers", cluster.address)
    assert (done.returncode, done.stderr) == (
        1,
        f"madkv replace-disk: group s0 needs s0.0: {ONLY.format('s0.2')}\n",
    )
    assert (cluster.pid(asked), sorted(cluster.directory(asked).iterdir())) == before
    assert main(["status", f"--managers={cluster.address}"]) == 1
    assert "given up" not in capsys.readouterr().out
    cluster.start(down)
    cluster.wait_until_caught_up(down)


@pytest.mark.gate
def test_a_disk_not_needed_for_quorum_is_replaced(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    """Whether the disk was the leader's or a follower's, the cluster is healthy on return, so the next can be replaced
    immediately.
    """
    leader = wait_until(lambda: cluster.leader("s0"))
    other = next(node for node in cluster.shape.nodes("s0") if node != leader)
    for node in (leader, other):
        assert main(["cluster", "replace-disk", str(node), f"--root={cluster.root}"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            f"the disk of {node} is retired; waiting until the new one has caught up",
            f"{node} has caught up on an empty disk",
        ]
        assert main(["cluster", "status", f"--root={cluster.root}"]) == 0, capsys.readouterr().out
        capsys.readouterr()


@pytest.mark.parametrize("is_local", [True, False], ids=["cluster replace-disk", "replace-disk"])
def test_a_replacement_waits_for_a_follower_that_has_just_returned(tmp_path, capsys, is_local):
    """After a long pause, a follower counts as behind for half a second, even in an idle group."""
    with Cluster.local(tmp_path / "cluster", 1, 3, 1) as cluster:
        cluster.wait_until_caught_up(*cluster.shape.nodes())
        leader = cluster.leader("s0")
        paused, lost = (node for node in cluster.shape.nodes("s0") if node != leader)
        cluster.pause(paused)
        time.sleep(READY_LAG_SECONDS_MAX + 0.2)  # The pause is the fault: a shorter one does not count as a lag.
        cluster.resume(paused)
        cluster.kill(lost)
        try:
            if is_local:
                status = main(["cluster", "replace-disk", str(lost), f"--root={cluster.root}"])
            else:
                status = replace_disk(str(lost), cluster.address)
        finally:
            Cluster.load(cluster.root).stop()
        assert status == 0, capsys.readouterr().err


@pytest.mark.gate
def test_a_node_is_needed_unless_the_others_have_a_leader_and_a_quorum() -> None:
    node, *others = (parse_node(f"s0.{replica}") for replica in range(3))
    leads = {"role": "leader", "term": 2, "leader": 1, "voters": ["0/ab", "1/cd", "2/ef"]}
    follows = {"role": "follower", "term": 2, "leader": 1}
    lost = {"role": "candidate", "term": 3, "leader": None}
    for first, second, why in (
        (leads, follows, None),
        (leads, None, ONLY.format("s0.1")),
        (leads, lost, ONLY.format("s0.1")),
        (
            leads | {"voters": ["0/ab", "1/cd"]},
            follows,
            ONLY.format("s0.1"),
        ),
        (follows, lost, "the group has no leader"),
    ):
        assert why_needed(node, {node: follows, others[0]: first, others[1]: second}) == why
    assert why_needed(node, {node: leads}) == "there is no other replica to get its data from"
