"""When `madkv remove` is complete, and which nodes it refuses to remove."""

from typing import Any

import pytest

from madkv.node_id import NodeId
from madkv.operate import remove as removing
from madkv.operate.remove import remove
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


def test_separate_daemons_cannot_be_removed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    slots = {
        name: {"state": "registered", "address": address, "disk": "11" * 16}
        for name, address in (("m.0", ""), ("m.1", ""), ("s0.0", "10.0.0.1:3777"), ("s0.1", "10.0.0.2:3777"))
    }
    statuses = {NodeId(None, 0): {"role": "leader", "term": 1, "nodes": slots}}

    class Groups:
        def __init__(self, managers: str) -> None:
            self.cluster_status = ClusterStatus(0.0, statuses, None, [])

    monkeypatch.setattr(removing, "Groups", Groups)
    assert remove("10.0.0.2:3777", "10.0.0.1:3666") == 1
    assert capsys.readouterr().err == (
        "madkv remove: s0.1 at 10.0.0.2:3777 runs as a process of its own, and cannot be removed. If its disk is lost: "
        "`madkv replace-disk s0.1 --managers …`, then start it on an empty directory\n"
    )
