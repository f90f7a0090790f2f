"""Closed connections in the simulator: a crash is followed by an immediate election, and a reset link by none."""

import pytest

from madkv.raft.configuration import Configuration
from madkv.raft.messages import Append
from tools.scenes import deposed, failover
from tools.scenes.scene import Scene, core_of, with_settings
from tools.sim import elections

pytestmark = pytest.mark.slow


@pytest.mark.gate
@pytest.mark.parametrize("script", [*failover.SCRIPTS, *deposed.SCRIPTS])
def test_the_failover_scenes_pass_for_many_seeds(script) -> None:
    for seed in range(20):
        Scene(script, seed).run(seed)


@pytest.mark.gate
@pytest.mark.parametrize("replicas", [2, 3, 5])
def test_resets_of_single_links_cause_no_election(replicas: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elections, "LATENCIES", (0.004, 0.1))
    count, resets = elections.count_elections(1, replicas, 60)
    assert count == 0 and resets > 20


@with_settings(replicas=4)
def learner_blocks_the_election(scene: Scene) -> None:
    """One leader's promotion of a learner reaches nobody. The next leader's entry reaches only that learner."""
    first = scene.elect()
    *voters, learner = first, *(each for each in scene.machines if each is not first)
    everyone = core_of(first).configuration
    assert scene.change_members(first, Configuration(everyone.voters - {learner.member}, frozenset({learner.member})))
    assert scene.run_for(1, scene.write(b"old", first))
    scene.run_for(0.5)
    scene.network.holds = lambda message: isinstance(message, Append)
    assert scene.change_members(first, everyone)
    scene.cut(first)
    scene.network.holds = lambda message: isinstance(message, Append) and message.to != learner.member
    assert scene.run_for(10, lambda: core_of(learner).log.last_term > core_of(first).log.last_term)
    scene.lose_power(second := scene.group.leader)
    scene.network.holds = lambda message: False
    scene.heal()
    assert scene.run_for(10, lambda: core_of(learner).leading is not None)
    scene.write(b"sent to the learner", learner)
    scene.read(learner)
    leader = scene.elect([each for each in voters if each is not second])
    assert scene.run_for(1, scene.read(leader)) and scene.run_for(1, scene.write(b"new", leader))


@pytest.mark.gate
def test_a_learner_that_blocks_an_election_leads_until_a_voter_can() -> None:
    for seed in range(20):
        Scene(learner_blocks_the_election, seed).run(seed)
