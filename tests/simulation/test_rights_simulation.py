"""The model that judges simulated programs, and one run of each simulation with changing rights."""

import pytest

from madkv.model.rights import Row, Table
from madkv.operate.security.rights import allowed, revoked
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


@pytest.mark.parametrize("is_closed", [False, True])
def test_model_and_table_agree_on_which_certificate_keys_are_valid(is_closed: bool) -> None:
    model, table = RightsModel(1, lambda key: 0), Table(is_closed=is_closed, lists_keys=True)
    model.is_closed = is_closed
    for invited, valid in (0, [0] if is_closed else [0, 1, 2]), (None, []), (1, [1]), (None, []), (2, [2]):
        if invited is None:
            table, grant = revoked("web", table), Grant()
        else:
            table = allowed("web", Row(write=(b"a/",)), [bytes([invited])], table)
            grant = Grant((), (b"a/",), frozenset([invited]))
        model.versions.append({"web": grant})
        model.acknowledged[0] += 1
        assert [key for key in range(3) if table.rights_of_program("web", bytes([key])).write] == valid
        for verdict in model.must_deny, model.may_deny:
            assert [key for key in range(3) if not verdict(Holder("web", key), WRITE, model.floors)] == valid


def test_a_new_key_has_the_old_rights_until_an_open_partition_applies_the_revocation(model: RightsModel) -> None:
    model.is_closed = False
    model.versions += [{"web": Grant()}, {"web": Grant((), (b"a/",), frozenset([1]))}]
    model.acknowledged = [4, 1]
    assert model.check_sent(Holder("web", key=1), model.new_value(b"b/1")) == 1
    model.acknowledged = [4, 3]
    for key in 0, 1:
        with pytest.raises(AssertionError, match="was sent"):
            model.check_sent(Holder("web", key), model.new_value(b"b/1"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "event"), [(GroupRightsSimulation, "proposed"), (RightsSimulation, "denied after an acknowledgement")]
)
def test_rights_change_in_a_reproducible_run(kind: type[GroupRightsSimulation | RightsSimulation], event: str) -> None:
    first, second = ([kind(seed).run(seed).counts for seed in range(3)] for _ in range(2))
    assert first == second
    assert any(counts[f"rights: {event}"] for counts in first)
