"""The course template's set-up: uv and the recipes share one `.venv`. These tests need the package index."""

import os
import sys

import pytest

from tests.commands.installation import run
from tools.common.checkout import copy_checkout

pytestmark = pytest.mark.slow


def test_uv_and_the_recipes_take_turns(tmp_path, monkeypatch):
    run(sys.executable, "-m", "pip", "install", "--target", tmp_path / "uv", "uv", cwd=tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "uv/bin"), prepend=os.pathsep)
    monkeypatch.setenv("UV_PYTHON", os.path.realpath(sys.executable))
    clone = tmp_path / "clone"
    copy_checkout(clone)
    run("uv", "sync", cwd=clone)
    (clone / ".venv/mine").touch()
    for line in (
        ".venv/bin/just p2::test1",
        "uv run madkv --version",
        "uv run twistd madkv-server --help",
        "uv run pytest tests/wire/test_writes.py",
        "uv sync --no-dev",
        "./justw p1::build",
    ):
        run(*line.split(), cwd=clone)
    assert (clone / ".venv/mine").exists()
