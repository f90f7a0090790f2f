"""Closed connections in the simulator: a crash is followed by an immediate election, and a reset link by none."""

import pytest

from tools.scenes import deposed, failover
from tools.scenes.scene import Scene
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
