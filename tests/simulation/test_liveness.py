"""Runs the liveness check on victim and adversary pairs in which the victim would starve without fair scheduling."""

import pytest

from tools.sim.adversaries import Call, Calls
from tools.sim.liveness import LivenessSimulation

pytestmark = pytest.mark.slow


@pytest.mark.gate
@pytest.mark.parametrize(
    ("victim", "adversary", "seed"),
    [
        # Only about half of the seeds have readers that overlap without a gap, which is what would starve the Put.
        *[(Calls.put, Calls.read_at_participant, seed) for seed in range(8)],
        (Calls.long_function, Calls.write_at_coordinator, 0),
        # Only about a quarter of the seeds have commits that would starve these calls if they bypassed turns.
        (Calls.long_function, Calls.write_at_coordinator, 5),
        (Calls.get_many, Calls.write_at_coordinator, 10),
        *[
            (victim, adversary, seed)
            for victim, adversary in (
                (Calls.get_many, Calls.write_at_coordinator),
                (Calls.write_at_participant, Calls.read_at_participant),
                (Calls.expire, Calls.scan_at_participant),
                (Calls.lock, Calls.scan_at_participant),
                (Calls.many_keys, Calls.put_any),
                (Calls.long_function, Calls.write_blindly),
                (Calls.follow_pointer, Calls.move_pointer),
            )
            for seed in (0, 1)
        ],
    ],
)
def test_no_call_starves(victim: Call, adversary: Call, seed: int) -> None:
    outcome = LivenessSimulation(seed, [victim], [adversary], has_cache=False).run(seed)
    assert outcome.counts[f"liveness: {victim.__name__}"] and outcome.counts[f"liveness: {adversary.__name__}"]


@pytest.mark.gate
@pytest.mark.parametrize("victim", [Calls.scan_cache_slowly, Calls.scan_cache, Calls.get_cached, Calls.scan])
def test_no_call_starves_in_a_range_whose_keys_keep_expiring(victim: Call) -> None:
    outcome = LivenessSimulation(0, [victim], [Calls.put]).run(0)
    assert outcome.counts[f"liveness: {victim.__name__}"] and outcome.counts["liveness: refill_cache"]
