"""Cluster simulations are deterministic across processes, and their invariant checks detect violations."""

import os
import subprocess
import sys

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.manager.slot import Slot
from madkv.model.partitions import MANAGERS
from madkv.model.ranges import KeyRange
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.state.operations import BootstrapCluster
from tests.processes import ROOT
from tools.sim.cluster_simulation import ClusterSimulation

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from tools.sim.logs import silence_logs
from tools.sim.cluster_simulation import ClusterSimulation

silence_logs()
said = []
for _ in range(int(sys.argv[2])):
    simulation = ClusterSimulation(int(sys.argv[1]))
    notes = []
    simulation.world.heard = lambda *note: notes.append((simulation.world.now, *note))
    simulation.run(0)
    said.append("\\n".join(map(str, [*notes, *simulation.history, sorted(simulation.world.counts.items())])))
assert all(each == said[0] for each in said), "runs diverged within one process"
print(said[0])
"""


def run_in_subprocess(seed: int, hash_seed: int, times: int = 1) -> str:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(seed), str(times)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout


class ClusterSimulationTest(SynchronousTestCase):
    def test_a_seed_is_deterministic_across_processes(self) -> None:
        """Set order differs between processes for bytes, and between runs for other objects."""
        first = run_in_subprocess(9, 1, times=5)
        self.assertIn("leader", first)
        self.assertEqual(first, run_in_subprocess(9, 2))
        self.assertNotEqual(first, run_in_subprocess(12, 1))


class InvariantsTest(SynchronousTestCase):
    """The invariants that a simulation checks on its groups."""

    def setUp(self) -> None:
        self.simulation = ClusterSimulation(9)
        self.assertGreater(len(self.simulation.partitions), 1)

    def test_overlapping_ownership_in_one_epoch_is_detected(self) -> None:
        one, other = self.simulation.partitions[:2]
        one.owned[1] = (KeyRange(b"", b"k"), KeyRange(b"p", b"q"))
        one.owns(one)
        other.owned[2] = (KeyRange(b"", b"k"),)
        other.owns(other)
        other.owned[1] = (KeyRange(b"k", b"p"), KeyRange(b"q", None))
        other.owns(other)
        other.owned[1] = (KeyRange(b"k", b"pp"),)
        self.assertRaises(AssertionError, other.owns, other)

    def test_differing_initial_configurations_are_detected(self) -> None:
        group = self.simulation.managers
        first, second = group.nodes[0], group.nodes[-1]
        one = Configuration(frozenset([first.member]))
        another = Configuration(frozenset([Member(0, bytes(16))]))
        group.begins(first, one)
        group.begins(second, one)
        self.assertEqual(self.simulation.errors, [])
        group.begins(second, another)
        self.assertEqual(len(self.simulation.errors), 1)

    def test_the_return_of_a_replaced_disk_is_detected(self) -> None:
        group = self.simulation.managers
        node = group.nodes[0]
        node.start()
        fsm = node.process._fsm
        settings = Settings(1, (("10.2.0.0", 1),))
        fsm.apply(1, 0, BootstrapCluster(settings, Configuration(frozenset([node.member])), ((b"", 0),)))
        for disk in (b"a", b"a", b"b"):
            fsm.slots[0, 0] = Slot(disk * 16)
            group._check_cluster(fsm)
        fsm.slots[0, 0] = Slot(b"a" * 16)
        self.assertRaises(AssertionError, group._check_cluster, fsm)
        fsm.slots[0, 0] = Slot(b"b" * 16)
        fsm.first_configurations[MANAGERS] = Configuration(frozenset([Member(0, b"c" * 16)]))
        self.assertRaises(AssertionError, group._check_cluster, fsm)
