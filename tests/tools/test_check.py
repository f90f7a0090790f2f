"""`./justw test` runs the tests that it is asked for, with a repeatable seed, and fails if there are none."""

import pytest

from tools.check import __main__ as check

pytestmark = pytest.mark.slow

TEST = """
import os

def test_seed():
    assert os.environ["MADKV_SEED"] == "{seed}"
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, signals_as_before):
    """A checkout with two tests. Modules that do nothing stand in for the other steps."""
    for name in "tests", "twisted":
        (tmp_path / name).mkdir()
    for name in "ruff.py", "mypy.py", "twisted/__init__.py", "twisted/trial.py":
        (tmp_path / name).touch()
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\ntestpaths = tests\naddopts = -p xdist -p hypothesis.extra.pytestplugin"
    )
    for seed in 0, 7:
        (tmp_path / f"tests/test_{seed}.py").write_text(TEST.format(seed=seed))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(check, "checkout", lambda: tmp_path)


@pytest.mark.parametrize(
    ("words", "status"),
    [(["tests/test_0.py"], 0), (["seed=7", "tests/test_7.py"], 0), ([], 1), (["-k", "nothing"], 1)],
)
def test_the_status_is_that_of_the_selected_tests(words, status):
    assert check.main([*words, "-n", "0"]) == status
