"""`pytest` and `trial` work as people type them."""

import re
import subprocess
import sys

import pytest

from tests import stages
from tests.processes import ROOT

pytest_plugins = ["pytester"]

CONFTEST = """
from tests import stages
from tests.conftest import pytest_addoption

def pytest_configure(config):
    config.pluginmanager.register(stages)
"""
SLOW_MODULE = """
import pytest

pytestmark = pytest.mark.slow

def test_new(): pass

@pytest.mark.gate
@pytest.mark.parametrize("release", [pytest.param("older", marks=pytest.mark.slow), "newest"])
def test_upgrade(release): pass
"""


@pytest.mark.gate
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "quick"),
        (".", "quick"),
        ("test_slow.py", "new upgrade[older] upgrade[newest]"),
        ("test_slow.py::test_new", "new"),
        ("-m slow", "new upgrade[older] upgrade[newest]"),
        ("--stage=integration", "upgrade[newest]"),
        ("--stage=features test_slow.py", "new upgrade[older]"),
        ("--stage=all", "quick new upgrade[older] upgrade[newest]"),
    ],
)
def test_pytest_runs_slow_tests_only_on_request(pytester, monkeypatch, words, expected):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile(test_quick="def test_quick(): pass", test_slow=SLOW_MODULE)
    output = pytester.runpytest("-v", *words.split()).stdout.str()
    assert re.findall(r"::test_(\S+) PASSED", output) == expected.split()
    assert (stages.HINT in output) == (expected == "quick")


def test_the_deep_stages_name_existing_tests():
    for prefixes in stages.DEEP.values():
        for prefix in prefixes:
            assert any(ROOT.glob(f"tests/{prefix.partition('::')[0]}*")), prefix


def test_trial_can_load_every_module():
    """A dry run lists a module that fails to load as if it were a test, but without a class and a method."""
    command = [sys.executable, "-m", "twisted.trial", "--dry-run", "--reporter=bwverbose", "tests"]
    names = re.findall(r"^(tests\S*) \.\.\. ", subprocess.check_output(command, cwd=ROOT, text=True), re.M)
    assert len(names) > 1000
    assert [name for name in names if name.islower()] == []
