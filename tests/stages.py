"""Assigns each test to one stage of `.ci/run`, and selects tests with pytest's option `--stage`.

A test without a mark is in the default set, and one marked `gate` is in the stage `integration`. One marked `slow` is
in a deep stage, according to its path.
"""

import re
from argparse import ArgumentTypeError
from pathlib import Path

import pytest

DEFAULT = "test"
GATE = "integration"
DEEP = {
    "runbooks": ("containers/", "e2e/test_deployment.py", "e2e/test_machine.py", "e2e/test_reached.py"),
    "tooling": ("bench/", "exercises/", "mutations/", "tools/", "simulation/test_lab", "simulation/test_lessons.py"),
    "stress": (
        "raft/",
        "simulation/",
        "client/test_controllers_under_faults.py",
        "client/test_stress.py",
        "commands/test_fresh_clone.py::test_the_fault_run",
        "contrib/celery/test_faults.py",
        "e2e/test_flooded_ports.py",
        "e2e/test_followers_under_faults.py",
        "e2e/test_tls_crowd.py",
        "examples/test_cron_under_faults.py",
        "gateway/test_tools.py",
        "server/test_overload.py",
    ),
    "commands": ("commands/", "site/", "test_installed.py"),
    "releases": ("released/", "examples/", "e2e/test_upgrade"),
    "features": ("",),
}
"""Prefixes of the ids of each deep stage's tests. The first match counts, so `features` takes all that remain."""
STAGES = (DEFAULT, GATE, *DEEP)
HINT = "Slow tests are left out. To include them, name their file, or add --stage=all (see CONTRIBUTING.md)."


def stage_of(item: pytest.Item) -> str:
    """Return a test's stage. Its own mark overrides its module's, and `slow` on a parameter overrides both."""
    for node in reversed(item.listchain()):
        marks = {mark.name for mark in node.own_markers}
        if "slow" in marks:
            name = item.nodeid.removeprefix("tests/")
            return next(stage for stage, prefixes in DEEP.items() if name.startswith(prefixes))
        if "gate" in marks:
            return GATE
    return DEFAULT


def parse(text: str) -> list[str]:
    names = list(STAGES) if text == "all" else text.split(",")
    for name in names:
        if name not in STAGES:
            raise ArgumentTypeError(f"{name!r} is not one of: all, {', '.join(STAGES)}")
    return names


def selected(config: pytest.Config) -> set[str]:
    """Return the stages to run. An expression of marks, as in `-m slow`, chooses among all tests."""
    return set(config.option.stage or (STAGES if config.option.markexpr else [DEFAULT]))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module that has none of the gate's selected tests. That saves seconds in each worker."""
    if not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text()
    if selected(config) == {DEFAULT} and re.search(r"^pytestmark = .*\bpytest\.mark\.(slow|gate)\b", source, re.M):
        return True
    if selected(config) == {GATE} and "pytest.mark.gate" not in source:
        return True
    return None


def pytest_collection_modifyitems(session: pytest.Session, config: pytest.Config, items: list[pytest.Item]) -> None:
    stages = selected(config)
    kept, left_out = [], []
    for item in items:
        runs_whole = session.isinitpath(item.path) and not config.option.stage
        (kept if runs_whole or stage_of(item) in stages else left_out).append(item)
    config.hook.pytest_deselected(items=left_out)
    items[:] = kept
    if hasattr(config, "workerinput") and stages == {DEFAULT}:
        # Mix the directories. The tests of some mostly wait, which would leave the cores idle.
        items.sort(key=lambda item: item.path.name)


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    names_only_files = all(".py" in argument for argument in config.args)
    if selected(config) == {DEFAULT} and not names_only_files:
        terminalreporter.line(HINT)
