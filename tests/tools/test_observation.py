"""A log's facts come from the service that ran, and from the command that was typed."""

import re
import subprocess

import pytest

from madkv import BlockingClient
from madkv.model.partitions import PartitionMap
from tests.processes import ROOT, ServerProcess
from tests.status.canned import Store
from tools.common.options import JUST
from tools.course.facts import read_facts
from tools.course.observation import Observation
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow


def test_a_cluster_is_described_with_the_faults_during_a_run(tmp_path):
    with Cluster.local(tmp_path, 2, 3, 1) as cluster:
        observation = Observation(cluster.address, cluster.partition_map())
        leader = cluster.leader("s0")
        other = cluster.shape.nodes("s1")[0]
        cluster.kill(leader, other)
        cluster.start(other)
        cluster.wait_until_caught_up(other)
        with BlockingClient(cluster.address) as store:
            store.scan()  # waits for both leaders
            store.put("zzz", "v")
        facts = observation.facts()
        assert Observation(cluster.address, cluster.partition_map()).was_empty is False
    changes = facts.pop("changes seen")
    assert f"{leader} did not answer at the end" in changes and f"replaced {leader} as leader" in changes
    assert f"{other} restarted" in changes and changes.count("restarted") == 1
    sizes = {"managers": "1", "partitions": "2", "replicas": "3"}
    assert facts == {"hosts": "127.0.0.1", **sizes, "TLS": "no", "empty at the start": "yes"}


def test_vacant_slots_do_not_count_as_replicas(monkeypatch):
    statuses = Store(3, 3).poll().statuses
    monkeypatch.setattr(Observation, "_statuses", lambda self: statuses)
    monkeypatch.setattr(Observation, "_is_empty", lambda self: None)
    padded = PartitionMap(3, "c", [b""], [0], [[("kv0", 1), ("kv1", 1), ("kv2", 1), ("kv2", 1)]])
    assert Observation("kv0:1", padded).facts()["replicas"] == "3"


@pytest.mark.parametrize("words", [["p1::fuzz", "2", "yes"], ["p1::bench", "2", "a"]], ids=["fuzz", "bench"])
def test_a_recipe_logs_its_command_and_its_service(words, tmp_path):
    log = tmp_path / "a b.log"
    with ServerProcess() as server:
        words = [*words, server.address, "ops=20"]
        subprocess.run([JUST, *words, f"log={log}"], cwd=ROOT, check=True, capture_output=True)
    facts = read_facts(log.read_text())
    assert facts["command"] == f"./justw {' '.join(words)} 'log={log}'"
    assert (facts["clients"], facts["managers"], facts["changes seen"]) == ("2", "0", "none")
    assert "nodes' machines" not in facts, "an address does not show where a server runs"
    if words[0] == "p1::fuzz":
        by_kind = re.search(r"a second: (.*)", log.read_text())[1]
        assert sum(map(int, re.findall(r"\d+", by_kind))) == int(facts["calls"]) == 40
