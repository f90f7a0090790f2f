"""When `madkv replace-disk` may give up a disk; that it gives disks up is tested with clusters of real processes."""

import pytest

from madkv.errors import ClusterUnreachable
from madkv.node_id import NodeId, parse_node
from madkv.operate.admin import why_not
from madkv.status.query import Status
from madkv.status.survey import ClusterStatus


def seen(manager: Status) -> ClusterStatus:
    """One manager says this; the others are silent for now, and nobody has shown a partition map."""
    return ClusterStatus(0.0, {NodeId(None, 0): manager, NodeId(None, 1): None, NodeId(None, 2): None}, None, [])


@pytest.mark.parametrize("node", ["s0.1", "m.1", "m.3"])
def test_a_manager_that_has_just_been_restarted_does_not_consent(node: str) -> None:
    """The others may know nodes that run."""
    for role in ("starting", "follower"):
        look = seen({"node": "m.0", "role": role, "cluster": "", "waiting": "for the other managers"})
        with pytest.raises(ClusterUnreachable):
            why_not(parse_node(node), look)


def test_before_all_servers_have_come_managers_decide() -> None:
    look = seen({"node": "m.0", "role": "leader", "term": 1, "cluster": "c", "waiting": "for s0.1", "nodes": {}})
    assert why_not(parse_node("s0.1"), look) is None
