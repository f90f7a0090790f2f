"""Every released interface is still supported."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness import released

pytestmark = pytest.mark.gate

HERE = Path(__file__).resolve().parent
RECORDS = {commit: json.loads((HERE / f"{commit}.json").read_text()) for commit in released.COMMITS[1:]}
CHANGED_DEFAULTS = {"certificates": {"days=365"}}
"""Programs' certificates now last ten years by default, as with an invitation. The others still last 365 days."""
CHANGED_STATUSES = {"python -m madkv.cli shell --managers {managers}": 1}
"""Deliberate changes: an invalid line of piped input used to count as success."""


def recorded(*kinds):
    """Parametrise a test over these sections of every record that contains them."""
    cases = [(commit, kind) for commit, record in RECORDS.items() for kind in kinds if kind in record]
    return pytest.mark.parametrize(("commit", "kind"), cases)


@pytest.fixture(scope="module")
def today():
    """Record the current interface in a subprocess, because the tools change process-wide settings."""
    command = [sys.executable, HERE / "interface.py"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout)


def is_by_name(parameter):
    return parameter.startswith("*, ")


def as_template(parameter):
    """Rewrite a recipe's default such as `"a" + b` as `"a<b>"`, the form that `just` 1.34 accepts."""

    def flatten(expression):
        if isinstance(expression, str):
            return expression
        operator, *operands = expression
        return f"<{operands[0]}>" if operator == "variable" else "".join(map(flatten, operands))

    name, _, default = parameter.partition("=")
    return f'{name}="{flatten(json.loads(default))}"' if default.startswith('["concatenate"') else parameter


@recorded("recipes", "python", "objects")
def test_released_signatures_remain_compatible(today, commit, kind):
    """Existing parameters keep their positions and defaults. New ones come last and are optional."""
    for name, listed in RECORDS[commit][kind].items():
        parameters = list(map(as_template, listed))
        # A required parameter may become optional.
        now = [bare if (bare := each.partition("=")[0]) in parameters else each for each in today[kind][name]]
        in_order = [each for each in parameters if not is_by_name(each)]
        assert [each for each in now if not is_by_name(each)][: len(in_order)] == in_order, name
        assert set(parameters) <= set(now), name
        assert all("=" in each or each[0] == "*" for each in set(now) - set(parameters)), name


@recorded("tools", "commands", "variables", "daemons", "exports", "errors", "limits", "metrics", "json")
def test_released_names_still_exist(today, commit, kind):
    """Covers options and their defaults, variables, attributes, limits, labels and fields."""
    for name, named in RECORDS[commit][kind].items():
        assert set(named) - CHANGED_DEFAULTS.get(name, set()) <= set(today[kind][name]), name


@recorded("exit statuses", "paths")
def test_exit_statuses_and_http_statuses_are_unchanged(today, commit, kind):
    expected = {name: CHANGED_STATUSES.get(name, status) for name, status in RECORDS[commit][kind].items()}
    assert {name: today[kind].get(name) for name in expected} == expected


@recorded("types")
def test_objects_are_instances_of_the_classes_at_the_released_import_paths(today, commit, kind):
    """A module may be moved if it leaves a forwarder, and a class may be renamed if it leaves an alias."""
    lost = {name: set(paths) - set(today[kind][name]) for name, paths in RECORDS[commit][kind].items()}
    assert {name: paths for name, paths in lost.items() if paths} == {}


@recorded("amp")
def test_released_amp_commands_remain_compatible(today, commit, kind):
    """New arguments must be optional, since old clients do not send them."""
    for name, command in RECORDS[commit][kind].items():
        now = today[kind][name]
        assert set(command.get("errors", ())) <= set(now["errors"]), name
        assert set(command["response"]) <= set(now["response"]), name
        assert set(command["arguments"]) <= set(now["arguments"]), name
        assert all(each.endswith("?") for each in set(now["arguments"]) - set(command["arguments"])), name


@recorded("redis")
def test_released_redis_commands_accept_the_same_numbers_of_arguments(today, commit, kind):
    """A negative arity is a minimum, so a command may gain optional arguments."""
    for name, [arity] in RECORDS[commit][kind].items():
        [now] = today[kind][name]
        assert now == arity or 0 < -now <= abs(arity), name
