"""The interface that the newest release's manual shows is still supported, apart from the list in breaks.py."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import ROOT
from tests.released.breaks import BREAKS, assert_only_listed_breaks
from tests.released.stores import RELEASES
from tools.harness import released

pytestmark = pytest.mark.gate

HERE = Path(__file__).resolve().parent
RECORD = json.loads((HERE / f"{released.NEWEST}.json").read_text())


@pytest.fixture(scope="module")
def today():
    """Record the current interface in a subprocess, because the commands change process-wide settings."""
    command = [sys.executable, HERE / "interface.py"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout)


def check(today, kind, is_compatible):
    """Compare each released entry of this kind with today's."""
    now = today[kind]
    broken = [name for name, then in RECORD[kind].items() if name not in now or not is_compatible(then, now[name])]
    print(*(f"{name}: {RECORD[kind][name]} is now {now.get(name)}" for name in broken), sep="\n")
    assert_only_listed_breaks(kind, broken)


def is_by_name(parameter):
    return parameter.startswith("*, ")


def accepts_the_same_calls(then, now):
    """Existing parameters keep their positions and defaults. New ones come last and are optional."""
    # A required parameter may become optional.
    now = [bare if (bare := each.partition("=")[0]) in then else each for each in now]
    in_order = [each for each in then if not is_by_name(each)]
    # A keyword-only parameter may also get a position, after the existing ones.
    then = [bare if (bare := each.removeprefix("*, ")) in now else each for each in then]
    return (
        [each for each in now if not is_by_name(each)][: len(in_order)] == in_order
        and set(then) <= set(now)
        and all("=" in each or each[0] == "*" for each in set(now) - set(then))
    )


@pytest.mark.parametrize("kind", ["recipes", "python", "objects"])
def test_released_signatures_remain_compatible(today, kind):
    check(today, kind, accepts_the_same_calls)


@pytest.mark.parametrize(
    "kind", ["commands", "variables", "daemons", "exports", "types", "errors", "limits", "metrics", "json"]
)
def test_released_names_still_exist(today, kind):
    """Covers options and their defaults, variables, classes, attributes, limits, labels and fields."""
    now, lost = today[kind], []
    for name, members in RECORD[kind].items():
        lost += [f"{name}: {each}" for each in members if each not in now[name]] if name in now else [name]
    assert_only_listed_breaks(kind, lost)


@pytest.mark.parametrize("kind", ["exit statuses", "paths"])
def test_exit_statuses_and_http_statuses_are_unchanged(today, kind):
    check(today, kind, lambda then, now: now == then)


def test_released_amp_commands_remain_compatible(today):
    def is_compatible(then, now):
        """New arguments must be optional, since old clients do not send them."""
        added = set(now["arguments"]) - set(then["arguments"])
        return all(set(then[part]) <= set(now[part]) for part in then) and all(each.endswith("?") for each in added)

    check(today, "amp", is_compatible)


def test_released_redis_commands_accept_the_same_numbers_of_arguments(today):
    """A negative arity is a minimum, so a command may gain optional arguments."""
    check(today, "redis", lambda then, now: now == then or 0 < -now[0] <= abs(then[0]))


def test_each_break_has_its_step_in_the_changelog():
    unreleased, heading, _ = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {RELEASES[released.NEWEST]}\n")
    assert heading
    text = " ".join(unreleased.split())
    assert [name for name, step in BREAKS.items() if not step or step not in text] == []
