"""Cross-partition transfers on simulated clusters, while clients and servers are killed."""

import re
import subprocess
import sys

import pytest

from tests import SEED
from tests.processes import ROOT
from tests.simulation.coordinating import MUTATIONS
from tools.harness import forking

pytestmark = pytest.mark.slow

RARE_SEEDS = {"no commit record is kept": 296, "participants abort unilaterally": 169}
"""Only about one seed in 100 or 200 exposes these. If a change moves it, search with a larger count."""


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.simulation.coordinating", *arguments]
    return forking.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_money_neither_appears_nor_disappears() -> None:
    """Also checks that every transaction is resolved. `./justw sim::run` does the long runs."""
    done = simulate(str(SEED), "8")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "coordination: transfers" in done.stdout


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_a_mutation_is_caught(mutation: str) -> None:
    done = simulate(str(RARE_SEEDS.get(mutation, 100)), "100", mutation)
    assert done.returncode == 1
    is_violation = re.search("FAILED: (AssertionError|RuleViolation): ", done.stdout)
    assert is_violation and "TypeError" not in done.stdout, done.stdout + done.stderr
