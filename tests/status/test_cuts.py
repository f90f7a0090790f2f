"""What `madkv status` says when running nodes cannot connect to each other."""

import json
from itertools import combinations, permutations

import pytest

from madkv.model.node_id import parse_node
from madkv.monitor.view import View
from madkv.operate.status import facts
from madkv.status import machines
from madkv.status.cuts import CUT_SECONDS, cut_problems
from madkv.status.query import read_status
from madkv.status.quorum import can_elect, why_needed
from madkv.status.statuses import group_of
from tests.status.canned import Store

ADVICE = ": check the firewalls and routes between them, and see their logs"


def with_cuts(store, *cuts):
    for source, target in cuts:
        store.cut(source, target)
    return store


@pytest.mark.parametrize(
    ("cuts", "line"),
    [
        ([(1, 2), (2, 1)], "kv1:1 and kv2:1 cannot connect to each other"),
        ([(1, 2)], "kv1:1 cannot connect to kv2:1"),
        ([(2, 1)], "kv2:1 cannot connect to kv1:1"),
    ],
)
def test_a_cut_between_followers_is_one_problem_and_leaves_no_machine_to_spare(cuts, line):
    cluster = with_cuts(Store(3, 3, partitions=4), *cuts).poll()
    for shown in (facts(cluster), View("s0").update(cluster)):
        assert (shown["ailments"], shown["survives"], shown["well"]) == ([line + ADVICE], 0, False)
    assert machines.survival(cluster.statuses)[-1] == "survives no loss of a machine"


def test_a_cut_of_some_partitions_ports_names_their_groups():
    store = Store(3, 3, partitions=3)
    store.cut(1, 2, groups=["s0", "s2"])
    cluster = store.poll()
    assert cluster.ailments == [f"kv1:1 cannot connect to kv2:1 in s0, s2{ADVICE}"]
    assert machines.tolerance(cluster.statuses) == 0


def test_a_machine_that_has_no_address_any_more_is_named_by_its_nodes():
    statuses = group_of(with_cuts(Store(3, 3), (1, 2)).poll().statuses, "s0")
    assert list(cut_problems(statuses, {"s0.1": "kv1:1", "s0.2": ""})) == ["kv1:1 cannot connect to s0.2" + ADVICE]


def test_separate_daemons_are_named_by_their_nodes():
    store = Store(3, 3)
    for number in range(3):
        store.slots[f"s0.{number}"]["address"] = f"kv{number}:2"
        store.responses[f"s0@kv{number}:2"] = store.responses.pop(f"s0@kv{number}:1")
    store.change("s0@kv1:2", unreached_seconds={"2": 60})
    store.change("s0@kv2:2", uptime=60.0)
    assert store.poll().ailments == [f"s0.1 cannot connect to s0.2{ADVICE}"]


@pytest.mark.parametrize(
    ("source", "target"),
    [
        pytest.param({"unreached_seconds": {"2": CUT_SECONDS - 1}}, {}, id="a short outage"),
        pytest.param({"unreached_seconds": {"2": 3}}, {"uptime": 5.0}, id="a short outage after the peer's start"),
        pytest.param({}, {"role": "starting"}, id="the peer accepts no connections yet"),
        pytest.param({}, {"was_slow": True}, id="the peer was paused"),
        pytest.param({"was_slow": True}, {}, id="the node was paused"),
        pytest.param({"unreached_seconds": {"7": 60}}, {}, id="the peer has left"),
    ],
)
def test_a_missing_connection_with_another_cause_is_no_cut(source, target):
    store = Store(3, 3)
    store.cut(1, 2, groups=["s0"])
    store.change("s0@kv1:1", **source)
    store.change("s0@kv2:1", **target)
    assert not [line for line in store.poll().ailments if "connect" in line]


@pytest.mark.parametrize(
    ("source", "target"),
    [
        pytest.param({"awaited_peers": [2], "uptime": 0.5}, {"uptime": 60.0}, id="the node has restarted"),
        pytest.param({"unreached_seconds": {"2": 2}}, {"uptime": 2.5}, id="the peer has restarted"),
        pytest.param({"unreached_seconds": {"2": 60}}, {"uptime": 2.5}, id="the peer is back after a long time"),
    ],
)
def test_a_store_is_not_healthy_until_a_restarted_machine_is_connected(source, target):
    store = Store(3, 3)
    for group in "m", "s0":
        store.change(f"{group}@kv1:1", **source)
        store.change(f"{group}@kv2:1", **target)
    cluster = store.poll()
    assert (cluster.ailments, machines.tolerance(cluster.statuses)) == (["kv1:1 has yet to connect to kv2:1"], 0)


def test_a_machine_that_is_down_is_reported_only_as_that():
    assert with_cuts(Store(3, 3), (0, 2), (1, 2)).poll([2]).ailments == Store(3, 3).poll([2]).ailments


@pytest.mark.parametrize(
    ("count", "voters", "cuts", "survives"),
    [
        pytest.param(4, 3, [(1, 3)], 1, id="a standby has no vote"),
        pytest.param(5, 5, [(1, 2)], 1, id="the one that reaches both may have the shortest log"),
        pytest.param(5, 5, [(1, 2), (3, 4)], 1, id="a ring of four elects its longest log"),
        pytest.param(5, 5, [(1, 2), (1, 3), (1, 4)], 1, id="one is nearly isolated"),
        pytest.param(5, 5, [(1, 2), (2, 3), (3, 4)], 0, id="a chain of four may elect nobody"),
        pytest.param(5, 5, list(combinations(range(1, 5), 2)), 0, id="only the leader reaches anyone"),
    ],
)
def test_only_majorities_that_can_elect_a_leader_count(count, voters, cuts, survives):
    assert machines.tolerance(with_cuts(Store(count, voters), *cuts).poll().statuses) == survives


def test_an_election_is_certain_exactly_if_every_order_of_the_logs_has_a_winner():
    voters = set(range(4))
    pairs = list(combinations(voters, 2))

    def has_winner(by_log, cuts):
        return any(
            1 + sum((min(voter, candidate), max(voter, candidate)) not in cuts for voter in by_log[:position]) >= 3
            for position, candidate in enumerate(by_log)
        )

    for cuts in (set(chosen) for count in range(len(pairs) + 1) for chosen in combinations(pairs, count)):
        is_certain = all(has_winner(by_log, cuts) for by_log in permutations(voters))
        assert can_elect(voters, 3, cuts) == is_certain, cuts


def test_a_store_that_a_cut_has_stopped_claims_no_majority():
    cluster = with_cuts(Store(3, 3, leader=None), (1, 2)).poll([0], given="kv1:1")
    assert machines.tolerance(cluster.statuses) is None
    assert cluster.ailments[0] == "kv0:1 is down"
    assert f"kv1:1 cannot connect to kv2:1{ADVICE}" in cluster.ailments


def test_the_only_replica_that_reaches_both_others_is_needed():
    servers = group_of(with_cuts(Store(3, 3), (1, 2)).poll().statuses, "s0")
    assert why_needed(parse_node("s0.0"), servers) == (
        "without it the others may elect no leader, because s0.1 cannot connect to s0.2"
    )
    assert why_needed(parse_node("s0.1"), servers) is None


@pytest.mark.parametrize("unreached", [[2], {"two": 60}, {"2": "long"}])
def test_a_malformed_report_of_links_is_rejected(unreached):
    assert read_status(json.dumps({"unreached_seconds": {"2": 60}}).encode())
    assert read_status(json.dumps({"unreached_seconds": unreached}).encode()) is None
