"""A few seeds of the queue's simulation. `./justw sim::run 1000 kind=queues` runs more."""

import pytest

from tools.sim.faults.cluster import PROBE_SECONDS_MAX, QUIET_SECONDS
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
    simulation = QueueSimulation(QUEUES_FIRST)
    nemesis = simulation.nemesis
    start_faults = nemesis.start

    def probe_and_kill():
        nemesis._probe(nemesis.faults[1:])
        for client in simulation.clients:
            client.kill()  # as a poisonous job may
        simulation.world.later(PROBE_SECONDS_MAX, start_faults)

    nemesis.start = lambda: simulation.world.later(QUIET_SECONDS, probe_and_kill)
    assert simulation.run(QUEUES_FIRST).counts["probes"] > 0
    logged_failures.clear()
