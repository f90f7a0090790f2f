"""Repairs during which the managers elect another leader, on simulated machines."""

from contextlib import AbstractContextManager
from unittest import mock

import pytest

from madkv.errors import Busy
from madkv.manager.spreader import Spreader
from madkv.model.partitions import MANAGERS
from madkv.server.registration import AGAIN_SECONDS
from madkv.wire.registration import RegisterRequest
from tests.simulation.scenes import Store
from tools.sim.machines.hosts import Host

pytestmark = pytest.mark.slow

REPAIR_SECONDS = 30
TOLD_SECONDS = AGAIN_SECONDS + 0.5
"""Within this time, each machine registers once."""


@pytest.fixture(autouse=True)
def free_space_of_the_scene(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("madkv.machine.data_directory.free_bytes", store._free_bytes)


def begin(store: Store) -> tuple[Host, Host]:
    """Start four machines with three copies. Return two that hold a copy, and whose managers are following voters."""
    store.begin(4)
    store.command(copies=3, repair_seconds=REPAIR_SECONDS)
    store.until(lambda: store.holders() == [0, 1, 2])
    assert store.leader("m").member.replica == 0 and store._state.voters_of(MANAGERS) == {0, 1, 2}
    return store.hosts[1], store.hosts[2]


def elect(store: Store, host: Host) -> None:
    """Transfer the managers' leadership to a machine."""
    (successor,) = [each for each in host.replicas if each.group == "m"]
    assert store.leader("m").replica.transfer_leadership(successor.member)
    store.until(lambda: successor.leads, 1)


def give_up(store: Store, host: Host) -> None:
    """Kill a machine, and wait until it is given up. Its repair cannot begin, because no machine has room."""
    store._full.add(store.hosts[3])
    host.kill()
    store.pause(REPAIR_SECONDS + 2 * TOLD_SECONDS)
    assert "cannot take s0" in store.waits()


def successor_uninformed() -> AbstractContextManager[object]:
    """Let the registrations of machine 1 fail, while its manager keeps following."""
    register = Spreader.register_machine

    async def refusing(spreader: Spreader, request: RegisterRequest) -> None:
        if request.replica == 1:
            raise Busy("the test refuses this machine")
        await register(spreader, request)

    return mock.patch.object(Spreader, "register_machine", refusing)


def repair_delay(store: Store) -> float:
    """Make room for the repair, and return the time until the managers begin it."""
    store._full.clear()
    began = store.world.now
    store.until(lambda: (0, 3) in store._state.slots, 3 * REPAIR_SECONDS)
    return store.world.now - began


@pytest.mark.gate
def test_a_repair_goes_on_under_the_next_leaders(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    for host in (successor, store.hosts[0], successor):
        elect(store, host)
        store.pause(TOLD_SECONDS)
    assert repair_delay(store) < REPAIR_SECONDS / 3


def test_a_repair_goes_on_under_a_leader_that_has_restarted(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    store.restart(successor)
    store.pause(TOLD_SECONDS)
    elect(store, successor)
    assert repair_delay(store) < REPAIR_SECONDS / 2


def test_a_cut_link_to_the_next_leader_does_not_count_as_silence(store: Store) -> None:
    successor, other = begin(store)
    store.internet.cut.add(frozenset((successor.ip, other.ip)))
    store.pause(REPAIR_SECONDS + TOLD_SECONDS)
    other.kill()
    elect(store, successor)
    assert repair_delay(store) > REPAIR_SECONDS - TOLD_SECONDS


@pytest.mark.gate
def test_a_leader_that_may_have_missed_a_return_waits_anew(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    with successor_uninformed():
        store.restart(lost)
        store.pause(3 * TOLD_SECONDS)
        lost.kill()
        elect(store, successor)
    assert repair_delay(store) > REPAIR_SECONDS - TOLD_SECONDS


def test_a_machine_that_has_returned_gets_the_whole_time_again(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    store.restart(lost)
    store.pause(2 * TOLD_SECONDS)
    lost.kill()
    elect(store, successor)
    assert repair_delay(store) > REPAIR_SECONDS - TOLD_SECONDS


def test_a_longer_time_that_was_set_just_before_the_election_applies(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    with successor_uninformed():
        store.command(copies=3, repair_seconds=3 * REPAIR_SECONDS)
        elect(store, successor)
    assert repair_delay(store) > 2 * REPAIR_SECONDS - 3 * TOLD_SECONDS


def test_a_machine_that_returns_during_the_election_keeps_its_replicas(store: Store) -> None:
    successor, lost = begin(store)
    give_up(store, lost)
    elect(store, successor)
    store._full.clear()
    store.pause(2 * TOLD_SECONDS)
    assert (0, 3) not in store._state.slots
    store.restart(lost)
    store.pause(REPAIR_SECONDS / 2)
    assert store._state.voters_of(0) == {0, 1, 2}
