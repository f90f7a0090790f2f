"""Runs a few fresh seeds, and checks that a seed is deterministic."""

import subprocess
import sys

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.configuration import Configuration
from madkv.raft.messages import HardState
from madkv.replica.overlap import Overlap
from madkv.storage.batch import Batch
from tests import SEED
from tests.processes import ROOT
from tools.sim.clients import Client
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.sim.group_simulation import GroupSimulation
from tools.sim.seeds import MACHINES_FIRST, SPREAD_FIRST, simulation_for
from tools.sim.world import SimulatedDisk, World


def simulate(seed: int) -> tuple[GroupSimulation, list[tuple[object, ...]]]:
    simulation = GroupSimulation(seed)
    notes: list[tuple[object, ...]] = []
    simulation.world.heard = lambda *note: notes.append((simulation.world.now, *note))
    simulation.run(seed)
    return simulation, notes


class SimulationTest(SynchronousTestCase):
    def test_a_few_seeds_run_without_a_violation(self) -> None:
        """`./justw sim::run` does the long runs."""
        done = subprocess.run(
            [sys.executable, "-m", "tools.sim", "run", "6", "--first", str(SEED)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertIn(f"6 seeds from {SEED}: no violation", done.stdout)

    @pytest.mark.gate
    def test_a_seed_is_deterministic(self) -> None:
        (first, notes), (second, same), (_, others) = simulate(5), simulate(5), simulate(12)
        self.assertEqual(first.history, second.history)
        self.assertEqual(first.world.counts, second.world.counts)
        self.assertEqual(notes, same)
        self.assertNotEqual(notes, others)

    def test_ttls_are_probed_only_after_the_level_is_raised(self) -> None:
        """An isolated replica can hold the upgrade up until just before the probes."""
        simulation = GroupSimulation(152381794)
        upgrades = simulation.faults.upgrades
        upgrades.has_tried = True
        held_up = self.patch(upgrades, "raise_level", lambda *level: None)
        wind_down = simulation.expiry.wind_down
        self.patch(simulation.expiry, "wind_down", lambda continues: wind_down(False))
        self.patch(simulation, "_leave_one_behind", lambda with_ttls: simulation.world.later(1, held_up.restore))
        self.patch(simulation, "_run_with_slow_disks", lambda: None)
        simulation.run(152381794)
        self.assertEqual(simulation.world.counts["expiry: probed on a healthy store"], 1)

    def test_a_crash_loses_the_commit_that_a_full_disk_refuses(self) -> None:
        image = FakeDisk()
        storage, disk = FakeStorage(image, Configuration(frozenset())), SimulatedDisk(World(0), lambda: None)
        disk.run(lambda: storage.write(Batch(HardState(term=1))), self.fail)
        image.free_bytes = 0
        disk.end_work(is_done=True)
        self.assertEqual(image.hard_state, HardState())


@pytest.mark.parametrize(
    "seed", [0, 1, MACHINES_FIRST + 2, SPREAD_FIRST], ids=["cluster", "group", "machines", "spread"]
)
def test_a_single_error_in_a_tick_fails_the_simulation(seed, monkeypatch):
    def fail_once(_):
        monkeypatch.undo()
        raise ZeroDivisionError("in a tick")

    monkeypatch.setattr(Overlap, "tick", fail_once)
    with pytest.raises(Exception, match="in a tick"):
        simulation_for(seed).run(seed)


def test_an_assertion_in_the_callback_of_a_read_fails_the_simulation():
    class Doubting(Client):
        has_failed = False

        def _read_from(self, pairs):
            if not self.has_failed and not isinstance(pairs, Exception):
                self.has_failed = True
                raise AssertionError("in a callback")
            return super()._read_from(pairs)

    class Simulation(GroupSimulation):
        client_type = Doubting

    with pytest.raises(AssertionError, match="in a callback"):
        Simulation(1).run(1)
