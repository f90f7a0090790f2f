"""When `madkv remove` is complete, and which nodes it refuses to remove."""

from typing import Any

import pytest

from madkv import __version__
from madkv.model.node_id import NodeId
from madkv.operate import admin_client
from madkv.operate import remove as removing
from madkv.operate.remove import remove
from madkv.status.quorum import why_no_sole_voter
from madkv.status.survey import ClusterStatus

GONE, GONE_DISK = NodeId(0, 1), "22" * 16


def look(voters: str, states: str, silent: int | None = None) -> ClusterStatus:
    """Return the status of a group with these disks. `states` holds the initial of each slot's state."""
    names = {"r": "registered", "s": "standby", "c": "catching up"}
    slots = {f"s0.{number}": {"state": names[state], "address": "", "disk": ""} for number, state in enumerate(states)}
    statuses: dict[NodeId, Any] = {NodeId(None, 0): {"role": "leader", "term": 1, "nodes": slots}}
    for number in range(len(states)):
        statuses[NodeId(0, number)] = None if number == silent else {}
    statuses[NodeId(0, 0)] = {"role": "leader", "term": 1, "voters": voters.split(), "learners": ["2/cccc"]}
    return ClusterStatus(0.0, statuses, None, [])


def test_removal_waits_for_an_odd_number_of_voters() -> None:
    assert removing._is_reconfigured(look("0/aaaa 3/dddd 4/eeee", "rrsrr"), GONE, GONE_DISK)
    assert not removing._is_reconfigured(look("0/aaaa 1/2222 4/eeee", "rrsrr"), GONE, GONE_DISK)
    assert not removing._is_reconfigured(look("0/aaaa 4/eeee", "rrcrr"), GONE, GONE_DISK)


def test_removal_does_not_wait_for_a_dead_machine() -> None:
    """The machine died just before its promotion to voter. The operator has to remove it too."""
    assert removing._is_reconfigured(look("0/aaaa 4/eeee", "rrcrr", silent=2), GONE, GONE_DISK)
    assert not removing._is_reconfigured(look("0/aaaa 1/2222", "rrcrr", silent=2), GONE, GONE_DISK)
    assert removing._is_reconfigured(look("0/aaaa 1/2222 4/eeee", "rrcrr", silent=2), GONE, GONE_DISK)


def pretend(monkeypatch: pytest.MonkeyPatch, *statuses: dict[NodeId, Any]) -> list[str]:
    """Let `remove` find these statuses, one per poll. Return the address lists at which it awaits the new votes."""
    polls, polled = [ClusterStatus(0.0, each, None, []) for each in statuses], []
    polls.append(polls[-1])  # after the comparison
    monkeypatch.setattr(admin_client, "survey_cluster", lambda *args, **options: polls.pop(0))
    monkeypatch.setattr(admin_client.AdminClient, "call", lambda *request: {})
    monkeypatch.setattr(removing, "_await_reconfiguration", lambda others, disks: polled.append(others))
    return polled


def grown(leader: int | None) -> dict[NodeId, Any]:
    """Return the statuses of a cluster that grew from the daemons `m` and `s0`, and whose third machine is down."""
    addresses = {"m.0": "", "s0.0": "kv0:3777", "m.1": "kv1:3777", "s0.1": "kv1:3777"}
    addresses |= {"m.2": "kv2:3777", "s0.2": "kv2:3777"}
    slots = {name: {"state": "registered", "address": at, "disk": "11" * 16} for name, at in addresses.items()}
    common = {"term": 1, "applied": 9, "leader": leader, "voters": ["0/aaaa", "1/bbbb", "2/cccc"], "nodes": slots}
    common["version"] = __version__
    statuses: dict[NodeId, Any] = {}
    for partition in (None, 0):
        statuses[NodeId(partition, None)] = common | {"role": "follower" if leader is None else "leader"}
        statuses[NodeId(partition, 1)] = None if leader is None else common | {"role": "follower"}
        statuses[NodeId(partition, 2)] = None
    return statuses


def test_a_lost_machine_leaves_a_cluster_that_grew_from_separate_daemons(monkeypatch: pytest.MonkeyPatch) -> None:
    polled = pretend(monkeypatch, grown(leader=0))
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 0
    assert polled == ["kv0:3666,kv0:3777,kv1:3777"], "the first manager is only known from --managers"


def test_a_replica_that_has_just_been_placed_is_no_separate_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = grown(leader=0)
    manager = statuses[NodeId(None, None)]
    manager["spread"] = {"copies": 0}
    manager["nodes"]["s1.2"] = {"state": "new", "address": "kv2:3777", "disk": "00" * 16}
    statuses[NodeId(1, 0)] = statuses[NodeId(0, None)]
    statuses[NodeId(1, 1)] = statuses[NodeId(0, 1)]
    polled = pretend(monkeypatch, statuses)
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 0
    assert polled


def test_a_removal_right_after_the_leader_stopped_waits_for_the_election(monkeypatch: pytest.MonkeyPatch) -> None:
    electing = {node: status and status | {"role": "follower", "leader": 2} for node, status in grown(0).items()}
    unannounced = {
        node: status | {"leader": None} if status and node.replica else status for node, status in grown(0).items()
    }
    polled = pretend(monkeypatch, electing, unannounced, grown(leader=0))
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 0
    assert polled


def test_a_removal_waits_until_a_restarted_machine_knows_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = {node: status or grown(0)[NodeId(0, 1)] for node, status in grown(0).items()}
    restarted = whole | {NodeId(None, 1): whole[NodeId(None, 1)] | {"leader": None}}
    polled = pretend(monkeypatch, restarted, whole)
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 0
    assert polled


def with_second_server(**fields: Any) -> dict[NodeId, Any]:
    """Return the statuses of three running machines, with these fields in that of s0.1."""
    whole = {node: status or grown(0)[NodeId(0, 1)] for node, status in grown(0).items()}
    return whole | {NodeId(0, 1): whole[NodeId(0, 1)] | fields}


@pytest.mark.parametrize("fields", [{"is_behind": True}, {"awaited_peers": [0]}], ids=["behind", "unconnected"])
def test_a_removal_waits_until_a_restarted_machine_can_take_over(monkeypatch, fields):
    polled = pretend(monkeypatch, with_second_server(**fields), with_second_server(**fields), with_second_server())
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 0
    assert polled


def test_a_removal_is_refused_if_a_needed_machine_stays_behind(monkeypatch, capsys):
    monkeypatch.setattr(admin_client, "SETTLING_SECONDS_MAX", 0.1)
    polled = pretend(monkeypatch, with_second_server(is_behind=True))
    assert remove("kv2:3777", "kv0:3666", without_comparison=True) == 1
    assert capsys.readouterr().err.endswith("without it no write could commit until s0.1 has caught up\n")
    assert not polled


def test_a_removal_does_not_wait_for_the_machine_that_it_removes(monkeypatch):
    monkeypatch.setattr(admin_client.time, "sleep", lambda seconds: pytest.fail("it waits"))
    pretend(monkeypatch, with_second_server(is_behind=True))
    assert remove("kv1:3777", "kv0:3666", without_comparison=True) == 0


def test_without_a_majority_the_advice_is_not_to_retry(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pretend(monkeypatch, grown(leader=None))
    assert remove("kv2:3777", "kv0:3666") == 2
    said = capsys.readouterr().err
    assert "start kv1:3777 or kv2:3777" in said and "--alone" in said and "try again" not in said


def test_separate_daemons_cannot_be_removed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    slots = {
        name: {"state": "registered", "address": address, "disk": "11" * 16}
        for name, address in (("m.0", ""), ("m.1", ""), ("s0.0", "10.0.0.1:3777"), ("s0.1", "10.0.0.2:3777"))
    }
    statuses = {NodeId(None, 0): {"version": __version__, "role": "leader", "term": 1, "nodes": slots}}
    pretend(monkeypatch, statuses)
    assert remove("10.0.0.2:3777", "10.0.0.1:3666") == 1
    assert capsys.readouterr().err == (
        "madkv remove: s0.1 at 10.0.0.2:3777 runs as a process of its own, and cannot be removed. If its disk is lost: "
        "`madkv replace-disk s0.1 --managers …`, then start it on an empty directory\n"
    )


def test_a_standby_that_is_down_does_not_prevent_a_sole_voter() -> None:
    statuses: dict[NodeId, Any] = {NodeId(0, number): {"role": "follower"} for number in range(4)}
    statuses[NodeId(0, 0)]["damaged"] = True
    assert why_no_sole_voter(statuses, [GONE]) is None
    statuses[NodeId(0, 3)] = None
    assert why_no_sole_voter(statuses, [GONE]) == "s0.0 is damaged, and not rebuilt yet"


def test_copies_that_cannot_be_found_for_a_comparison_prevent_the_removal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pretend(monkeypatch, grown(leader=0))
    assert remove("kv2:3777", "kv0:3666") == 1
    assert "no manager has a partition map. Nothing was changed" in capsys.readouterr().err
