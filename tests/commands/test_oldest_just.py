"""The recipes work with `just` 1.34, the oldest version that the course template allows.

The package index has no build older than 1.35, so these tests run that one. According to the changelog of `just`, it
adds two features to 1.34, and a test checks that the recipes use neither.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands.installation import run
from tests.processes import ROOT

pytestmark = pytest.mark.slow

VERSION = "1.35.0"
CURRENT = Path(sys.executable).with_name("just")


@pytest.fixture(scope="module")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    target = tmp_path_factory.mktemp("just")
    pip = "env", "-u", "PIP_CONSTRAINT", sys.executable, "-m", "pip"  # CI's constraints name a newer `just`.
    run(*pip, "install", "--target", target, f"rust-just=={VERSION}", cwd=target)
    assert output(target / "bin/just", "--version") == f"just {VERSION}\n"
    return target / "bin/just"


def output(just: Path, *words: str) -> str:
    done = subprocess.run([just, *words], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout
    return done.stdout.replace(str(just), "just")


def test_every_recipe_expands_to_the_same_command_as_with_the_installed_just(oldest: Path) -> None:
    dumped = json.loads(output(CURRENT, "--dump", "--dump-format=json"))
    recipes = [recipe for module in (dumped, *dumped["modules"].values()) for recipe in module["recipes"].values()]
    assert len(recipes) > 100
    for recipe in recipes:
        required = [each["name"] for each in recipe["parameters"] if each["default"] is None]
        words = "--dry-run", recipe["namepath"], *required
        assert output(oldest, *words) == output(CURRENT, *words)


@pytest.mark.parametrize("module", ["", "p1", "p2", "p3"])
def test_the_recipes_are_listed(oldest: Path, module: str) -> None:
    assert ("testcase" if module else "demo") in output(oldest, *module.split())


def test_a_course_testcase_passes(oldest: Path) -> None:
    """Its nodes and clients are started through the recipes, with the same `just`."""
    output(oldest, "p2::test1")


def test_the_recipes_use_no_feature_added_in_just_1_35() -> None:
    """That is `[private]` on an assignment, and the `fallback` setting for recipes in modules."""
    for path in (ROOT / "Justfile", *ROOT.glob("justmod/*.just")):
        assert not re.search(r"^\[.*private.*\]\n.*:=|^set +fallback", path.read_text(), re.M), path
