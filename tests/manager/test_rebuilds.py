"""When the managers let a damaged replica be rebuilt."""

import pytest

from madkv.manager.rebuilds import _why_not
from madkv.model.node_id import NodeId
from madkv.state.operations import Rebuild

DISK, SUCCESSOR, OTHER_DISK = b"d" * 16, b"s" * 16, b"o" * 16
WAITS = "its leader is verifying its own data first"


@pytest.mark.parametrize(("verified_for", "why"), [([], WAITS), ([OTHER_DISK.hex()], WAITS), ([DISK.hex()], None)])
def test_a_replica_with_a_wrong_sum_is_retired_only_once_its_leader_is_verified(verified_for, why):
    follower = {"role": "follower", "term": 1, "leader": 0, "voters": ["0/a", "1/b", "2/c"]}
    statuses = {
        NodeId(0, 0): follower | {"role": "leader", "verified_for": verified_for},
        NodeId(0, 1): follower,
        NodeId(0, 2): follower | {"damaged": True, "sum_differs": True, "successor": SUCCESSOR.hex()},
    }
    assert _why_not(NodeId(0, 2), Rebuild(0, 2, DISK, SUCCESSOR), statuses) == why
