"""Removals that overlap, and machines that are lost one after the other, on simulated machines."""

from functools import partial
from unittest import mock

import pytest

from madkv.errors import Busy
from madkv.model.partitions import MANAGERS
from madkv.model.spread import REPAIR_SECONDS_MIN
from madkv.replica.replica import Replica
from madkv.wire import codec
from tests.simulation.scenes import PAIRS, Store

pytestmark = pytest.mark.slow


def voters(store: Store, group: str) -> set[int]:
    core = store.leader(group).replica.core
    return {member.replica for member in core.configuration.voters} if core.has_stable_configuration else set()


def begin(store: Store, machines: int) -> None:
    """Start a store in which m.0 leads, and whose removed machines may exit."""
    store.begin(machines)
    store.until(lambda: len(voters(store, "m")) == len(voters(store, "s0")) == min(5, machines - 1 | 1))
    store.until(lambda: not any(slot.is_catching_up for slot in store._state.slots.values()))
    store.site.exited = lambda host, why: None


def remove(store: Store, number: int) -> None:
    """Remove a machine as soon as the managers have an odd number of voters in every group again."""
    store.until(lambda: store._state.votes(MANAGERS) % 2 and store._state.votes(0) % 2)
    fields = codec.fields(to="m", disk=store._state.slots[MANAGERS, number].disk)
    store.result(store._operator.call(store.hosts[0].address, codec.REMOVE, fields, 5))


def groups_do_not_follow():
    return mock.patch("madkv.node.membership.next_step", return_value=None)


@pytest.mark.gate
def test_two_removals_leave_three_voters(store: Store) -> None:
    """The first makes m.4 a standby. The second needs it again, before its group has taken its vote."""
    begin(store, 5)
    with groups_do_not_follow():
        remove(store, 1)
        remove(store, 2)
    store.until(lambda: voters(store, "m") == voters(store, "s0") == {0, 3, 4})


@pytest.mark.gate
def test_a_removal_waits_while_the_machines_that_stay_are_no_majority_yet(store: Store) -> None:
    """A removed machine exits after a while, even if it still has a vote."""
    begin(store, 5)
    with groups_do_not_follow():
        remove(store, 1)
        remove(store, 2)
        with pytest.raises(Busy, match="has not finished an earlier removal"):
            remove(store, 3)
    store.until(lambda: voters(store, "m") == voters(store, "s0") == {0, 3, 4})


@pytest.mark.gate
def test_a_removed_manager_that_still_leads_admits_a_machine(store: Store) -> None:
    begin(store, 4)
    store._check_leader = partial(store._check_group, may_shrink=True)  # A removed voter may leave first.
    with mock.patch.object(Replica, "hand_over", return_value=False):
        remove(store, 0)
        store.join(join=(store.hosts[0].address,))
    store.until(lambda: len(voters(store, "m")) == 3 and store.hosts[4].process.is_serving, 60)


@pytest.mark.gate
def test_four_machines_survive_two_losses_without_a_command(store: Store) -> None:
    begin(store, 4)
    store.command(copies=3, repair_seconds=REPAIR_SECONDS_MIN)
    store.hosts[0].kill()
    store.until(lambda: voters(store, "m") == voters(store, "s0") == {1, 2, 3}, 60)
    store.hosts[1].kill()
    assert store.pairs() == PAIRS and store.leader("m")
    for host in store.hosts[:2]:
        host.start()
    store.until(lambda: len(store.leader("m").replica.core.configuration.learners) == 1)
    assert voters(store, "m") == {1, 2, 3}
