"""Ctrl-C while a tool is still importing its modules."""

import os
import subprocess
import sys

import pytest

from tests.processes import ROOT


def import_raises(error, module, directory):
    """Run a tool, making its import of attrs raise `error`. Return the exit status and stderr."""
    for name in ("attr", "attrs"):
        (directory / f"{name}.py").write_text(f"raise {error}")
    env = os.environ | {"PYTHONPATH": str(directory)}
    command = [sys.executable, "-m", module, "--help"]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    return done.returncode, done.stderr


@pytest.mark.parametrize("module", ["tools.lab", "tools.exercises", "tools.mutations.replay"])
def test_an_interrupt_prints_no_traceback(module, tmp_path):
    assert import_raises("KeyboardInterrupt", module, tmp_path) == (130, "")


def test_another_error_keeps_its_traceback(tmp_path):
    status, printed = import_raises("ValueError", "tools.exercises", tmp_path)
    assert status == 1 and printed.startswith("Traceback")
