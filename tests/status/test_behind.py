"""What `madkv status` says of a voter that could not acknowledge a new write soon."""

import pytest

from madkv.model.node_id import parse_node
from madkv.status import machines
from madkv.status.quorum import why_needed
from madkv.status.statuses import group_of
from tests.status.canned import Store

TRANSFERS = {"2": {"sent_bytes": 0, "total_bytes": 9, "percent": 0}}


@pytest.mark.parametrize(
    ("leader", "follower", "awaited"),
    [
        pytest.param({}, {"is_behind": True}, "its leader's log", id="few long entries"),
        pytest.param({"transfers": TRANSFERS}, {"is_behind": True}, "a snapshot", id="a snapshot"),
        pytest.param({"transfers": TRANSFERS}, {"is_behind": False}, "a snapshot", id="a snapshot has just begun"),
    ],
)
def test_a_voter_that_is_behind_is_a_problem_and_no_spare(leader, follower, awaited):
    store = Store(3, 3)
    store.change("s0@kv0:1", **leader)
    store.change("s0@kv2:1", **follower)
    cluster = store.poll()
    assert cluster.ailments == [f"s0.2 is catching up: it waits for {awaited}, and cannot acknowledge new writes yet"]
    assert machines.tolerance(cluster.statuses) == 0
    servers = group_of(cluster.statuses, "s0")
    assert why_needed(parse_node("s0.1"), servers) == "without it no write could commit until s0.2 has caught up"
    assert why_needed(parse_node("s0.2"), servers) is None


def test_five_machines_with_one_behind_survive_one_loss():
    store = Store(5, 5)
    for group in "m", "s0":
        store.change(f"{group}@kv4:1", is_behind=True)
    assert machines.tolerance(store.poll().statuses) == 1


def test_a_standby_that_is_behind_is_not_relied_on_anyway():
    store = Store(4, 3)
    store.change("s0@kv3:1", is_behind=True)
    cluster = store.poll()
    assert (cluster.ailments, machines.tolerance(cluster.statuses)) == ([], 1)
