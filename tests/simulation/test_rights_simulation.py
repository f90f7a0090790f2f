"""The model that judges simulated programs, and one run of each simulation with changing rights."""

import pytest

from tools.sim.group_rights import GroupRightsSimulation
from tools.sim.rights import RightsSimulation
from tools.sim.rights_model import Grant, Holder, Need, RightsModel

WEB, WRITE = Holder("web"), [Need(b"a/1", writes=True)]


@pytest.fixture
def model() -> RightsModel:
    """Version 2, which only one of two partitions has acknowledged, takes the right to write."""
    model = RightsModel(2, lambda key: None if not key else int(key >= b"b"))
    model.versions += [{"web": Grant((), (b"a/", b"b/"), frozenset([0]))}, {"web": Grant((b"a/",), (), frozenset([0]))}]
    model.acknowledged = [2, 1]
    return model


def test_a_call_that_overlaps_a_change_may_end_either_way(model: RightsModel) -> None:
    assert (model.may_deny(WEB, WRITE, (1, 1)), model.must_deny(WEB, WRITE, (1, 1))) == (True, False)
    assert model.must_deny(WEB, WRITE, model.floors)
    assert not model.may_deny(WEB, [Need(b"a/1")], (0, 0))
    assert model.must_deny(Holder("web", key=1), [Need(b"a/1")], (1, 1))


def test_a_value_written_after_the_loss_of_a_right_must_not_be_sent(model: RightsModel) -> None:
    earlier = model.new_value(b"b/1")
    model.acknowledged[1] = 2
    assert model.check_sent(WEB, b"\0" + earlier + model.new_value(b"a/1")) == 2
    with pytest.raises(AssertionError, match="was sent"):
        model.check_sent(WEB, model.new_value(b"b/1"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "event"), [(GroupRightsSimulation, "proposed"), (RightsSimulation, "denied after an acknowledgement")]
)
def test_rights_change_in_a_reproducible_run(kind: type[GroupRightsSimulation | RightsSimulation], event: str) -> None:
    first, second = ([kind(seed).run(seed).counts for seed in range(3)] for _ in range(2))
    assert first == second
    assert any(counts[f"rights: {event}"] for counts in first)
