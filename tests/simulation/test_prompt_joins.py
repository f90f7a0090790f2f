"""Joins and moves on simulated machines wait for no periodic registration, and for no timeout."""

import pytest

from madkv.manager.manager import PROBE_SECONDS_MAX
from madkv.server.registration import AGAIN_SECONDS
from tests.simulation.scenes import Store


@pytest.mark.parametrize("phase", [0, 0.5, 1, 1.5])
def test_a_joiner_becomes_a_learner_at_once(store: Store, phase: float) -> None:
    store.begin(1)
    store.pause(3 + phase)
    began = store.world.now
    store.join(join=(store.hosts[0].address,))
    store.until(lambda: store.leader("s0").replica.core.configuration.learners)
    assert store.world.now - began < 2 * PROBE_SECONDS_MAX, "most of that is the scene's own polling"


@pytest.mark.gate
def test_each_repair_begins_soon_after_the_previous_one(store: Store) -> None:
    store.begin(3)
    for key in b"c", b"e", b"g", b"i", b"k":
        store.command(split=key)
        store.until(lambda key=key: key in store.leader("m").fsm.spread.splits)
    store.command(copies=3)
    store.hosts[2].kill()
    store.pause(10)
    store.join(join=(store.hosts[0].address,))
    store.command(drain=2)
    state, began = store.leader("m").fsm, store.world.now
    store.until(lambda: all((partition, 3) in state.slots for partition in range(6)))
    assert store.world.now - began < 2.5 * AGAIN_SECONDS
