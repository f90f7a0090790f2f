"""A few new simulations, and that a seed always plays the same."""

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests import SEED
from tests.processes import ROOT
from tools.sim.group_simulation import GroupSimulation


def play(seed: int) -> tuple[GroupSimulation, list[tuple[object, ...]]]:
    simulation = GroupSimulation(seed)
    notes: list[tuple[object, ...]] = []
    simulation.world.heard = lambda *note: notes.append((simulation.world.now, *note))
    simulation.run(seed)
    return simulation, notes


class SimulationTest(SynchronousTestCase):
    def test_some_seeds(self) -> None:
        """The long runs are made by `./justw sim::run`."""
        done = subprocess.run(
            [sys.executable, "-m", "tools.sim", "run", "6", "--first", str(SEED)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertIn(f"6 seeds from {SEED}: no violation", done.stdout)

    def test_a_seed_plays_the_same_again(self) -> None:
        (first, notes), (second, same), (_, others) = play(5), play(5), play(12)
        self.assertEqual(first.history, second.history)
        self.assertEqual(first.world.counts, second.world.counts)
        self.assertEqual(notes, same)
        self.assertNotEqual(notes, others)
