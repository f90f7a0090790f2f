"""`.ci/run` runs the stages that it is asked for, and fails if any command in them does."""

import os
import re
import shutil
import subprocess

import pytest
import yaml

from tests import SEED
from tests.commands.installation import user_environment
from tests.processes import ROOT
from tools.common.options import Parser, add_seed, default_seed

SCRIPT = (ROOT / ".ci/run").read_text()
STAGES = re.search(r"^all_stages=\((.*)\)", SCRIPT, re.M)[1].split()
FAKE = """#!/bin/sh
echo "recipe's seed: $MADKV_SEED"
exec 9>>"$CALLS"; flock 9; echo "$*" >&9
[ "$(grep -c "" "$CALLS")" != "$FAILING" ] && [ "$*" != "$FAILING" ]
"""
"""Prints its seed, records its arguments, and fails if this call's number or arguments are $FAILING."""


@pytest.fixture
def ci(tmp_path):
    """Runs the script in a directory whose recipes do nothing. It installs nothing either."""
    root = tmp_path / "checkout"
    shutil.copytree(ROOT / ".ci", root / ".ci")
    for name in "justw", ".ci/install-pypy":
        (root / name).write_text(FAKE)
        (root / name).chmod(0o755)
    overrides = "prepare() { :; }\ninstall_engine() { :; }\nstage_lowest() { $LOWEST; echo end; }\nrun prepare\n"
    (root / ".ci/run").write_text(SCRIPT.replace("\nrun prepare\n", f"\n{overrides}"))
    assert overrides in (root / ".ci/run").read_text()

    def run(*stages, failing=0, **variables):
        (calls := tmp_path / "calls").write_text("")
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "CALLS": str(calls), "FAILING": str(failing)}
        environment |= variables
        done = subprocess.run([root / ".ci/run", *stages], env=environment, capture_output=True, text=True, check=False)
        return done, calls.read_text().splitlines()

    return run


@pytest.mark.ci
@pytest.mark.parametrize("stage", sorted({*STAGES} - {"lowest"}))  # That one installs packages.
def test_each_command_of_a_stage_can_fail_the_run_and_later_stages_still_run(ci, stage):
    done, calls = ci(stage)
    assert done.returncode == 0 and calls, done.stdout + done.stderr
    for failing in range(1, len(calls) + 1):
        done, later = ci(stage, "test", failing=failing)
        assert done.returncode == 1 and re.search(rf"^  FAILED  {stage} ", done.stdout, re.M), calls[failing - 1]
        assert re.fullmatch(r"test seed=\d+", later[-1])


@pytest.mark.ci
@pytest.mark.parametrize(("command", "status", "verdict"), [("true", 0, "ok"), ("false", 1, "FAILED")])
def test_a_whole_run_reports_the_stage_that_ran_in_the_background(ci, command, status, verdict):
    done, _ = ci(LOWEST=command)
    assert done.returncode == status and re.search(rf"^  {verdict} +lowest ", done.stdout, re.M), done


@pytest.mark.ci
def test_a_whole_run_reports_a_seed_that_failed_in_the_background(ci):
    done, _ = ci(LOWEST="true", failing="sim::run 30 kind=machines")
    assert done.returncode == 1 and re.findall(r"^  FAILED +(\w+)", done.stdout, re.M) == ["simulations"], done


@pytest.mark.parametrize(("given", "expected"), [("", "0"), ("7", "7"), ("random", r"\d+")])
def test_all_recipes_get_the_seed_that_the_summary_names(ci, given, expected):
    done, calls = ci("test", "simulations", MADKV_SEED=given)
    (seed,) = re.findall(rf"with MADKV_SEED=({expected})$", done.stdout, re.M)
    assert re.findall("recipe's seed: (.*)", done.stdout) == [seed] * len(calls)
    assert calls[0] == f"test seed={seed}"


def test_a_tool_follows_the_seed_of_the_run_unless_it_is_given_one(monkeypatch):
    monkeypatch.setenv("MADKV_SEED", "7")
    parser = Parser()
    add_seed(parser, "for the faults")
    assert parser.parse_args([]).seed == 7
    assert parser.parse_args(["seed=8"]).seed == 8


def test_a_seed_that_is_no_number_is_refused(monkeypatch):
    monkeypatch.setenv("MADKV_SEED", "x")
    with pytest.raises(SystemExit, match="MADKV_SEED must be a whole number, not 'x'"):
        default_seed()


def test_documented_commands_get_the_seed_of_the_run():
    assert user_environment()["MADKV_SEED"] == str(SEED)


def test_an_unknown_stage_is_refused_before_any_runs(ci):
    done, calls = ci("test", "tests")
    assert (done.returncode, calls) == (2, []) and "'tests' is not one of: test " in done.stderr


def test_the_workflow_has_every_stage():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert sorted(" ".join(workflow["jobs"]["ci"]["strategy"]["matrix"]["stages"]).split()) == sorted(STAGES)
    assert re.findall(r"^stage_([\w-]+)\(\)", SCRIPT, re.M) == STAGES
