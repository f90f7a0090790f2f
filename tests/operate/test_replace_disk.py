"""Preconditions of `madkv replace-disk`. The replacement itself is tested on real clusters."""

import pytest

from madkv.errors import ClusterUnreachable
from madkv.model.node_id import NodeId, parse_node
from madkv.model.status import Status
from madkv.operate.admin import why_not
from madkv.status.survey import ClusterStatus


def cluster_status(manager: Status) -> ClusterStatus:
    """Return a cluster status in which only this manager responds, and no partition map is known."""
    return ClusterStatus(0.0, {NodeId(None, 0): manager, NodeId(None, 1): None, NodeId(None, 2): None}, None, [])


@pytest.mark.parametrize("node", ["s0.1", "m.1", "m.3"])
def test_a_just_restarted_manager_does_not_allow_replacement(node: str) -> None:
    """The other managers may know of running nodes."""
    for role in ("starting", "follower"):
        look = cluster_status({"node": "m.0", "role": role, "cluster": "", "waiting": "for the other managers"})
        with pytest.raises(ClusterUnreachable):
            why_not(parse_node(node), look)


def test_the_managers_decide_until_all_servers_have_registered() -> None:
    look = cluster_status(
        {"node": "m.0", "role": "leader", "term": 1, "cluster": "c", "waiting": "for s0.1", "nodes": {}}
    )
    assert why_not(parse_node("s0.1"), look) is None
