"""Recipes that delete or write files touch only their own, and only in a checkout."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import ROOT
from tests.tools.files import make_files
from tools.recipes import clean

pytestmark = pytest.mark.slow


def test_clean_removes_only_build_artefacts(tmp_path: Path) -> None:
    make_files(tmp_path, "madkv.egg-info/x", ".ruff_cache/x", ".coverage.1", "madkv/__pycache__/a.pyc", "report/r.md")
    make_files(tmp_path, "twisted/plugins/dropin.cache", ".venv/lib/__pycache__/b.pyc", "madkv/a.py", "ycsb/bin/ycsb")
    found = sorted(str(path.relative_to(tmp_path)) for path in clean.by_products(tmp_path))
    expected = [".coverage.1", ".ruff_cache", "madkv.egg-info", "madkv/__pycache__", "twisted/plugins/dropin.cache"]
    assert found == expected


@pytest.mark.parametrize("tool", ["check", "recipes.clean", "recipes.kill", "recipes.tree", "course.ycsb"])
def test_outside_a_checkout_nothing_is_done(tmp_path: Path, tool: str) -> None:
    """For an installed MadKV, the parent directory holds unrelated packages."""
    for name in ("madkv", "tools"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    make_files(tmp_path, "other.egg-info/x", "build/lib.py", "dist/main.py", ".coverage.1")
    before = sorted(tmp_path.glob("**/*.*"))
    done = subprocess.run(
        [sys.executable, "-B", "-m", f"tools.{tool}"], cwd=tmp_path, capture_output=True, text=True, timeout=20
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert (
        done.stderr
        == f"madkv: {tmp_path} is not a checkout of MadKV (it has no Justfile), so there is nothing to do here\n"
    )
    assert sorted(tmp_path.glob("**/*.*")) == before
