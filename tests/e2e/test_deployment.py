"""The page about deployment: its commands make a store that survives the loss of a machine."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import ROOT
from tools.harness.network import is_possible

pytestmark = pytest.mark.full

SECONDS_MAX = 200


@pytest.mark.skipif(not is_possible(), reason="this machine allows no network namespaces")
def test_the_commands_of_the_page_work(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.e2e.played", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stdout + done.stderr
