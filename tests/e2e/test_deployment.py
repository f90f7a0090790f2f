"""The commands in docs/deploy.md produce a store on which the runbooks of docs/operations.md work."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands.installation import pip_install
from tests.needs import need
from tests.processes import ROOT

pytestmark = pytest.mark.ci

SECONDS_MAX = 200


def test_the_documented_commands_work(tmp_path: Path) -> None:
    need("git", "network namespaces")
    pip_install(tmp_path / "venv")
    command = [sys.executable, "-m", "tests.e2e.played", str(tmp_path), str(tmp_path / "venv")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stdout + done.stderr
