"""Status and health reporting of the cluster tools, on synthetic statuses and on real clusters."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from madkv.levels import LATEST
from madkv.model.node_id import NodeId, parse_node
from madkv.model.partitions import PartitionMap
from madkv.model.status import Status
from madkv.model.topology import Topology
from madkv.model.wording import size
from madkv.status import health, survey
from madkv.status.query import NoStatus, ask_map, ask_status
from madkv.status.report import table
from madkv.status.statuses import StatusMap, leader_of
from madkv.status.warnings import warnings
from madkv.system import ports
from madkv.system.ports import OUTGOING_PORTS, free_ports
from madkv.tls import TLSFiles
from madkv.trial_cluster.cluster import ClusterError
from tools.course.cluster_cases import keys_of
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

S00, S01, S02 = (NodeId(0, replica) for replica in range(3))
TWO = PartitionMap(1, "", [b"", b"k"], [0, 1], [[("h", 1)], [("h", 2)]])


def status(role: str, term: int, leader: int | None, commit: int, applied: int) -> Status:
    facts = {"role": role, "term": term, "leader": leader, "commit": commit, "applied": applied}
    return {**facts, "data_bytes": 3 << 20, "known_level": LATEST}


# --- status -----------------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_the_leader_with_the_higher_term_wins() -> None:
    statuses: dict[NodeId, Status | None] = {
        S00: status("leader", 3, 0, 9, 9),
        S01: status("leader", 4, 1, 12, 12),
        S02: None,
    }
    assert leader_of(statuses) == S01
    assert leader_of({S00: None, S01: status("follower", 3, 0, 1, 1), S02: {"role": "starting"}}) is None


@pytest.mark.gate
def test_the_status_table_shows_role_and_progress_of_each_node() -> None:
    statuses: dict[NodeId, Status | None] = {
        S00: status("leader", 3, 0, 12, 12),
        S01: status("follower", 3, 0, 9, 8),
        S02: None,
        NodeId(1, 0): None,
        NodeId(None, 0): {"role": "starting"},
    }
    pids = {**dict.fromkeys(statuses), S00: 41, S01: 42, S02: 43}
    assert table(statuses, pids) == [
        "node  role      term  leader  commit  applied  lag     size  pid",
        "s0.0  leader       3  itself      12       12    0  3.0 MiB   41",
        "s0.1  follower     3  s0.0         9        8    4  3.0 MiB   42",
        "s0.2  silent       -  -            -        -    -        -   43",
        "s1.0  down         -  -            -        -    -        -    -",
        "m.0   starting     -  -            -        -    -        -    -",
    ]


@pytest.mark.gate
def test_cluster_problems_are_reported() -> None:
    shape = Topology.local(range(100, 100 + Topology.ports_needed(1, 3, 1)), 1, 3)
    well: dict[NodeId, Status | None] = {node: status("follower", 1, 0, 1, 1) for node in shape.nodes()}
    well |= {NodeId(None, 0): status("leader", 1, 0, 1, 1), S00: status("leader", 1, 0, 1, 1)}
    assert health.ailments(well, TWO) == []
    assert health.ailments({**well, S02: None}, TWO) == ["s0.2 does not answer"]
    assert health.ailments({**well, S00: None}, TWO) == [
        "s0.0 does not answer",
        "group s0 has no leader: its keys can be neither read nor written",
    ]
    assert health.ailments({**well, S00: None, S02: None}, TWO) == [
        "s0.0, s0.2 do not answer",
        "group s0 has no leader: 2 of its 3 replicas are down, so its keys can be neither read nor written",
    ]
    assert health.ailments({NodeId(None, 0): well[NodeId(None, 0)], NodeId(0, None): None}, TWO) == [
        "s0 does not answer",
        "group s0 has no leader: its only replica is down, so its keys can be neither read nor written",
    ]
    followers = {**well, NodeId(None, 0): status("follower", 1, 0, 1, 1)}
    assert health.ailments(followers, TWO) == ["group m has no leader: no node can register"]


@pytest.mark.gate
def test_a_response_error_is_reported_once_for_all_nodes() -> None:
    leads = status("leader", 1, 0, 1, 1)
    seen = StatusMap()
    expired = NoStatus("its certificate has expired")
    for node, said in ((NodeId(None, 0), leads), (S00, leads), (S01, NoStatus()), (S02, expired)):
        seen.add(node, said)
    assert health.ailments(seen, TWO) == ["s0.1 does not answer", "s0.2: its certificate has expired"]
    seen.add(S01, expired)
    assert health.ailments(seen, TWO) == ["s0.1, s0.2: its certificate has expired"]
    for node in (S01, S02):
        seen.add(node, status("follower", 1, 0, 1, 1))
    assert health.ailments(seen, TWO) == []


@pytest.mark.gate
def test_expiring_certificates_are_one_warning_and_not_a_problem() -> None:
    leads = status("leader", 1, 0, 1, 1)
    due = leads | {"certificate_days": 19, "certificate_seconds": 19 * 86_400 + 5, "certificate_due": True}
    short = leads | {"certificate_days": 0, "certificate_seconds": 9 * 3600, "certificate_due": False}
    later = due | {"certificate_days": 25, "certificate_seconds": 25 * 86_400}
    statuses: dict[NodeId, Status | None] = {NodeId(None, 0): due, S00: short, S01: None}
    assert warnings(statuses) == ["the certificate of m.0 expires in 19 days"]
    assert warnings({S00: short, S01: later | {"certificate_due": False}}) == []
    assert warnings({S00: leads | {"certificate_days": 25}}) == [], "an older version reports only this field"
    statuses = {NodeId(None, 0): later, S00: due}
    assert warnings(statuses) == ["2 certificates expire soon, the first in 19 days: those of m.0, s0.0"]
    assert health.ailments(statuses, TWO) == []
    assert health.ailments({NodeId(None, 0): leads, S00: leads | {"certificate_days": -1}}, TWO) == [
        "s0.0 has a certificate that has expired"
    ]


def _bare(address: str) -> str:
    """Strip the expected group from an address such as `s0@127.0.0.1:3777`."""
    return address.rpartition("@")[2]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("answering", "said"),
    [
        # A group bootstrapped in the wrong order.
        (
            {"a:10": "s0.0", "a:11": "s0.2", "a:12": "s0.1"},
            ["s0.1 answers at the address of s0.2", "s0.2 answers at the address of s0.1"],
        ),
        # As above, but with one node down, and another that also responds at a second address.
        ({"a:10": "s0.0", "a:11": "s0.2"}, ["s0.2 answers at the address of s0.1"]),
        ({"a:10": "s0.0", "a:11": "s0.2", "a:12": "s0.2"}, ["s0.2 answers at the address of s0.1"]),
        ({"a:10": "s0.0", "a:11": "s7.2", "a:12": "s0.2"}, ["s0.1 does not answer"]),
    ],
)
def test_servers_at_each_others_addresses_are_reported(
    answering: dict[str, str], said: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    leads = status("leader", 1, 0, 1, 1)
    slots = {f"s0.{number}": {"disk": "d", "state": "registered", "address": f"a:1{number}"} for number in range(3)}
    slots["m"] = {"disk": "d", "state": "registered", "address": ""}
    found = {address: (leads if name == "s0.0" else status("follower", 1, 0, 1, 1)) | {"node": name}
             for address, name in answering.items()}  # fmt: skip
    found["h:1"] = leads | {"node": "m", "nodes": slots}
    monkeypatch.setattr(
        survey, "ask_statuses", lambda addresses, files: [found.get(_bare(a), NoStatus()) for a in addresses]
    )
    monkeypatch.setattr(survey, "ask_map", lambda address, files: TWO)
    pages = [survey.Survey().poll_from(name, found[address], ["h:1"], []) for address, name in answering.items()]
    for looked in (survey.survey_cluster("h:1"), *pages):
        if "s7.2" not in answering.values():
            assert [str(node) for node in looked.statuses] == ["m", "s0.0", "s0.1", "s0.2"]
        assert [line.partition(":")[0] for line in looked.ailments] == said


@pytest.mark.gate
@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (5 << 19, "2.5 MiB"), (1 << 41, "2048.0 GiB")]
)
def test_sizes_are_human_readable(count: int, text: str) -> None:
    assert size(count) == text


@pytest.mark.gate
def test_initially_unreachable_managers_are_identified_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then their numbers are guessed from the order of the addresses, which may be wrong."""
    facts = {"term": 1, "leader": 0, "commit": 1, "applied": 1, "epoch": 0, "known_level": LATEST}
    slots = {f"m.{number}": {"disk": "d", "state": "registered", "address": ""} for number in range(3)}
    said: dict[str, Status] = {
        f"a:{number}": {"node": f"m.{number}", "role": "follower" if number else "leader", "nodes": slots, **facts}
        for number in range(3)
    }
    silent = {"a:1", "a:2"}

    def ask(addresses: Iterable[str], files: TLSFiles | None) -> list[Status | NoStatus]:
        return [NoStatus() if address in silent else said[address] for address in addresses]

    monkeypatch.setattr(survey, "ask_statuses", ask)
    monkeypatch.setattr(survey, "ask_map", lambda address, files: TWO)
    looker = survey.Survey()
    managers = ["a:2", "a:1", "a:0"]
    assert looker.poll_from("m.0", said["a:0"], managers, []).ailments == ["m.1, m.2 do not answer"]
    silent.clear()
    assert looker.poll_from("m.0", said["a:0"], managers, []).ailments == []


@pytest.mark.gate
def test_a_page_finds_a_server_that_moved_since_the_last_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    leads = status("leader", 1, 0, 1, 1)

    def answers(server: str) -> dict[str, Status]:
        """Return the statuses of a cluster whose server is at this address."""
        slots = {name: {"disk": "d", "state": "registered", "address": a} for name, a in (("m", ""), ("s0", server))}
        return {"h:1": leads | {"node": "m", "nodes": slots}, server: leads | {"node": "s0"}}

    said = answers("a:1")
    asked: list[list[str]] = []

    def ask(addresses: Iterable[str], files: TLSFiles | None) -> list[Status | NoStatus]:
        asked.append(list(addresses))
        return [said.get(_bare(address), NoStatus()) for address in asked[-1]]

    monkeypatch.setattr(survey, "ask_statuses", ask)
    monkeypatch.setattr(survey, "ask_map", lambda address, files: TWO)
    looker = survey.Survey()
    for _ in range(2):
        assert looker.poll_from("m", said["h:1"], ["h:1"], []).ailments == []
    said = answers("b:1")
    assert looker.poll_from("m", said["h:1"], ["h:1"], []).ailments == []
    assert list(filter(None, asked)) == [["h:1"], ["s0@a:1"], ["h:1", "s0@a:1"], ["h:1", "s0@a:1"], ["s0@b:1"]]


@pytest.mark.gate
def test_a_node_that_cannot_reach_itself_is_shown_on_its_page(monkeypatch: pytest.MonkeyPatch) -> None:
    leads = status("leader", 1, 0, 1, 1)
    slots = {name: {"disk": "d", "state": "registered", "address": a} for name, a in (("m", ""), ("s0", "a:1"))}
    said: dict[str, Status] = {"h:1": leads | {"node": "m", "nodes": slots}}
    monkeypatch.setattr(survey, "ask_statuses", lambda addresses, files: [said.get(a, NoStatus()) for a in addresses])
    monkeypatch.setattr(survey, "ask_map", lambda address, files: TWO)
    assert survey.survey_cluster("h:1").ailments[0] == "s0 does not answer"
    assert survey.Survey().poll_from("s0.0", leads, ["h:1"], []).ailments == []


# --- real clusters ----------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_free_ports_are_outside_the_ephemeral_range() -> None:
    first, _ = map(int, OUTGOING_PORTS.read_text().split())
    found = free_ports(20)
    assert len(set(found)) == 20 and max(found) < first


@pytest.mark.gate
def test_free_ports_are_not_given_to_two_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed node's port is free for a while, and its clients must not reach another cluster there."""
    script = "from madkv.system.ports import free_ports\nprint(*free_ports(3), flush=True)\ninput()"
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None
        theirs = list(map(int, other.stdout.readline().split()))
        (ours,) = free_ports(1)
        monkeypatch.setattr(ports, "candidates", lambda: [*theirs, ours])
        with pytest.raises(OSError, match="fewer than 1 ports"):
            free_ports(1)
        other.communicate("\n")
    assert free_ports(3) == theirs, "it has ended"


@pytest.mark.gate
def test_an_unknown_ephemeral_range_falls_back_on_a_default(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ports, "OUTGOING_PORTS", tmp_path / "missing")
    assert sorted(ports.candidates()) == list(range(ports.PORT_MIN, ports.FIRST_OUTGOING))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A project 2 cluster. Tests must leave it unchanged."""
    with Cluster.local(tmp_path_factory.mktemp("cluster"), 2, None) as cluster:
        yield cluster


@pytest.mark.gate
def test_a_cluster_serves_and_reports_its_status(cluster: Cluster) -> None:
    statuses = cluster.statuses()
    assert {str(node): each and each["role"] for node, each in statuses.items()} == {
        "m": "leader",
        "s0": "leader",
        "s1": "leader",
    }
    assert health.ailments(statuses, TWO) == []
    partition_map = cluster.partition_map()
    for partition in (0, 1):
        assert {partition_map.partition_of(key) for key in keys_of(partition_map, partition)} == {partition}


@pytest.mark.gate
def test_only_managers_return_a_partition_map(cluster: Cluster) -> None:
    assert ask_map(cluster.shape.servers[0]) is None
    assert ask_map("127.0.0.1:1") is None
    assert ask_map("nonsense") is None
    assert ask_status("127.0.0.1:1") == NoStatus()


@pytest.mark.gate
def test_a_node_is_killed_and_started_and_another_process_can_take_over(cluster: Cluster) -> None:
    node = parse_node("s1")
    before = cluster.pid(node)
    taken_over = Cluster.load(cluster.root)
    assert taken_over.shape == cluster.shape and taken_over.pid(node) == before
    cluster.kill(node)
    assert not cluster.is_running(node) and cluster.leader("s1") is None
    assert cluster.fallen() == [], "a node that we killed does not count as crashed"
    assert not Cluster.load(cluster.root).is_running(node)
    cluster.start(node)
    cluster.wait_until_caught_up(node)
    assert cluster.leader("s1") == node and cluster.pid(node) != before


@pytest.mark.gate
def test_a_paused_node_is_unresponsive_until_resumed(cluster: Cluster) -> None:
    node = parse_node("s0")
    cluster.pause(node)
    assert cluster.is_running(node) and cluster.statuses([node]) == {node: None}
    cluster.resume(node)
    cluster.wait_until_caught_up(node)


@pytest.mark.gate
def test_slight_lag_under_load_counts_as_caught_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At every poll, some follower lacks the entries that its leader has just committed."""
    group = [parse_node(f"s0.{replica}") for replica in range(3)]
    cluster = Cluster(Topology.local(range(1, 1 + Topology.ports_needed(1, 3, 1)), 1, 3, 1), tmp_path)
    looks = iter([(100, 0, 90), (200, 0, 199), (300, 150, 290), (400, 390, 400)])

    def statuses(nodes: object) -> dict[NodeId, dict[str, object]]:
        return {
            node: {"role": "follower", "term": 1, "applied": applied, "commit": 0, "voters": group}
            for node, applied in zip(group, next(looks), strict=True)
        } | {group[0]: {"role": "leader", "term": 1, "applied": 400, "commit": 100, "voters": group}}

    monkeypatch.setattr(cluster, "statuses", statuses)
    survey = cluster.catching_up(group)
    assert [survey(), survey(), survey()] == [False, False, True]


@pytest.mark.gate
def test_an_unexpected_node_exit_is_detected(cluster: Cluster) -> None:
    node = parse_node("s0")
    pid = cluster.pid(node)
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(ClusterError, match="s0 ended while waiting for rain"):
        cluster.wait_until(lambda: False, "rain")
    assert cluster.fallen() == [node]
    cluster.kill(node)
    cluster.start(node)
    cluster.wait_until_caught_up(node)


@pytest.mark.gate
def test_a_cluster_shuts_down_cleanly_and_a_missing_one_is_reported(tmp_path: Path) -> None:
    with Cluster.local(tmp_path / "c", 1, 1) as cluster:
        pids = [cluster.pid(node) for node in cluster.shape.nodes()]
        assert cluster.stop()
    assert all(pid is not None and not os.path.exists(f"/proc/{pid}") for pid in pids)
    with pytest.raises(ClusterError, match="there is no cluster in"):
        Cluster.load(tmp_path / "nowhere")
    (tmp_path / "c" / "cluster.json").write_text("{}")
    with pytest.raises(ClusterError, match="is damaged"):
        Cluster.load(tmp_path / "c")
