"""A few seeds of the queue's simulation. `./justw sim::run 1000 kind=queues` runs more."""

import pytest

from tools.sim.queues import JOBS_PER_CLIENT, QueueSimulation
from tools.sim.seeds import QUEUES_FIRST

pytestmark = pytest.mark.slow


def test_each_job_takes_effect_once(logged_failures):
    for seed in range(QUEUES_FIRST, QUEUES_FIRST + 5):
        assert QueueSimulation(seed).run(seed).counts["queue: done"] > JOBS_PER_CLIENT / 2  # It raises at a violation.
    logged_failures.clear()  # A simulated exit is logged as a failure. The runs themselves raise any other.


def test_a_seed_determines_the_run():
    first, second = (QueueSimulation(QUEUES_FIRST).run(QUEUES_FIRST) for _ in range(2))
    assert first == second


def test_the_probes_of_a_killed_client_do_not_count_as_blocked(logged_failures):
    seed = 4465725886
    simulation = QueueSimulation(seed)
    probe = simulation.nemesis._probe

    def probe_and_kill(alive):
        probe(alive)
        simulation.clients[0].kill()  # as a poisonous job may

    simulation.nemesis._probe = probe_and_kill
    assert simulation.run(seed).counts["probes"] > 0
    logged_failures.clear()
