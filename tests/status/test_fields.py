"""mypy, with the project's configuration, knows the fields of a status."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.imports import ROOT

USES = ('status.get("{}")', '"{}" in status', 'status["{}"]', 'status |= {{"{}": True}}')


@pytest.mark.gate
def test_mypy_rejects_a_misspelt_field(tmp_path: Path) -> None:
    lines = ["from madkv.model.status import Status", "status = Status()"]
    lines += [use.format(name) for name in ("damaged", "damagd") for use in USES]
    program = tmp_path / "program.py"
    program.write_text("\n".join(lines))
    options = ["--follow-imports=skip", f"--cache-dir={tmp_path}"]  # Checking all of `madkv` would be slow.
    command = [sys.executable, "-m", "mypy", *options, "madkv/model/status.py", program]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    rejected = {lines[int(number) - 1] for number in re.findall(r"program\.py:(\d+): error", done.stdout)}
    assert rejected == {use.format("damagd") for use in USES}, done.stdout + done.stderr
