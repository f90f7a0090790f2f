"""Simulations of `madkv start` are reproducible from their seeds."""

import os
import subprocess
import sys

import pytest

from tests.processes import ROOT
from tools.sim.seeds import MACHINES_FIRST, SPREAD_FIRST

pytestmark = pytest.mark.slow


def replay(seed: int, hash_seed: int) -> str:
    command = [sys.executable, "-m", "tools.sim", "replay", str(seed)]
    env = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=True).stdout


def test_a_seed_is_deterministic_across_processes() -> None:
    """Set order, temporary directories and the system's entropy all differ between processes."""
    first, *others = (replay(MACHINES_FIRST + 3, hash_seed) for hash_seed in (1, 2, 3))
    assert "machines: healthy" in first
    assert others == [first, first]


def test_a_seed_with_a_split_is_deterministic_too() -> None:
    first, second = (replay(SPREAD_FIRST + 104, hash_seed) for hash_seed in (1, 2))
    assert "machines: published" in first and "no violation" in first
    assert second == first
