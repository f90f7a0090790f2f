"""What `madkv status` advises for a replica whose sum differs."""

import pytest

from madkv.model.advice import ACCEPT, SALVAGE
from madkv.model.node_id import NodeId
from madkv.status.damage import damage_problem


@pytest.mark.parametrize("sum_differs", [True, False])
def test_a_sole_copy_can_be_accepted_while_a_new_machine_waits_for_its_snapshot(sum_differs):
    group = {"term": 1, "leader": 0, "voters": ["0/a"]}
    statuses = {
        NodeId(0, 0): group | {"role": "leader", "first": 50, "last": 60, "damaged": True, "sum_differs": sum_differs},
        NodeId(0, 1): group | {"role": "follower", "first": 1, "last": 0},
    }
    advice = damage_problem(NodeId(0, 0), statuses, {"s0.0": "kv0:3777", "s0.1": "kv1:3777"})
    assert SALVAGE in advice
    assert (ACCEPT in advice) == sum_differs
