"""Runs a few fresh seeds, and checks that a seed is deterministic."""

import subprocess
import sys
from random import Random
from types import SimpleNamespace

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.configuration import Configuration
from madkv.raft.log import RaftLog
from madkv.raft.messages import HardState
from madkv.replica.overlap import Overlap
from madkv.storage.batch import Batch
from tests import SEED
from tests.processes import ROOT
from tools.sim.clients import Client
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.sim.faults.mix import Mix
from tools.sim.group_simulation import GroupSimulation
from tools.sim.rules.rule import Rule
from tools.sim.seeds import MACHINES_FIRST, SCHEDULES_FIRST, SPREAD_FIRST, attempt, replay_seed, simulation_for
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


def test_a_failed_schedule_names_its_rule_and_replays(monkeypatch, capsys):
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda *_: True)
    outcomes = map(attempt, range(SCHEDULES_FIRST, SCHEDULES_FIRST + 100))
    seed, why = next(each for each in outcomes if isinstance(each, tuple))
    assert why.endswith(f"violated: {Rule.UP_TO_DATE.value}")
    assert replay_seed(seed, SimpleNamespace(page="no", detail="story")) == 1
    trace = capsys.readouterr().out
    assert "PreVote" in trace and f"{why.splitlines()[0]}\n\nViolated guarantee: {Rule.UP_TO_DATE.value}" in trace


def test_each_seed_has_its_own_mix_but_keeps_its_repairs():
    faults, repair = {(lambda: None): 1 for _ in range(20)}, lambda: None
    mixes = [Mix(Random(seed)).weigh(faults, {repair: 1}) for seed in range(20)]
    assert len({frozenset(fault for fault in faults if not mix[fault]) for mix in mixes}) > 10
    assert all(mix[repair] and sum(map(mix.get, faults)) == pytest.approx(20) for mix in mixes)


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
