"""Exercises fit MadKV's code. Its own rules hold as answers, and a story refutes each typical wrong one."""

import ast
import os
import signal
import subprocess
import sys

import pytest

from tests.exercises.wrong_answers import WRONG
from tools.exercises import answer
from tools.exercises.__main__ import main
from tools.exercises.exercise import HERE, exercises
from tools.mutations.mutation import ROOT, copy_project
from tools.mutations.replay import SCENES

EXERCISES = {str(exercise): exercise for exercise in exercises()}


def write(directory, exercise, result, before=""):
    """Write an answer that returns this."""
    path = directory / "exercises" / f"{exercise}.py"
    path.parent.mkdir(exist_ok=True)
    path.write_text(before + exercise.template.replace("    ...\n", f"    return {result}\n"))
    return path


def run(directory, *arguments):
    command = [sys.executable, "-P", "-m", "tools.exercises", *arguments]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)


def right_answer(exercise):
    """Return MadKV's own rule with the names of the student's arguments."""
    names = {each.code: each.name for each in exercise.arguments}

    class Renamed(ast.NodeTransformer):
        def visit(self, node):
            name = names.get(ast.unparse(node)) if isinstance(node, ast.expr) else None
            return self.generic_visit(node) if name is None else ast.Name(name)

    rule = exercise.rule_in((ROOT / exercise.file).read_text())
    return ast.unparse(Renamed().visit(ast.parse(rule.code, mode="eval")))


def test_each_exercise_fits_the_code():
    assert [exercise.number for exercise in EXERCISES.values()] == [*range(1, len(EXERCISES) + 1)]
    assert len({exercise.function for exercise in EXERCISES.values()}) == len(EXERCISES) >= 12
    assert WRONG.keys() == EXERCISES.keys()
    for name, exercise in EXERCISES.items():
        assert right_answer(exercise) not in WRONG[name] and len(WRONG[name]) >= 3
        assert SCENES.keys() >= {*exercise.scenes}
        assert "returns nothing yet" in exercise.flaw_of(exercise.template.encode())


def test_a_file_that_cannot_be_right_is_not_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["1"]) == 0
    path = tmp_path / "exercises/01-one-vote.py"
    for text, line in (
        (None, "line 19: may_vote returns nothing yet"),
        ("def may_vote(voted_for, candidate):\n    return (\n", "line 2: this is not Python: '(' was never closed"),
        ("def my_vote(voted_for, candidate):\n    return True\n", "line 1: the function may_vote is missing"),
    ):
        if text is not None:
            path.write_text(text)
        before = path.read_text()
        capsys.readouterr()
        assert main(["1"]) == 1
        assert capsys.readouterr().out == f"exercises/01-one-vote.py, {line}\n"
        assert path.read_text() == before


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("title", "titel", "got an unexpected keyword argument 'titel'"),
        ('returns = "bool"', "", "missing 1 required positional argument: 'returns'"),
        ('"bool"', '"str"', "'returns' must be in ('bool', 'int') (got 'str')"),
        ('code = "', 'code = "(', "'(' was never closed"),
        ("[arguments", "arguments", "Expected '=' after a key in a key/value pair"),
        ("message.sender", "message.to", "_step_vote in madkv/raft/core.py has no expression with all arguments"),
    ],
)
def test_a_wrong_file_of_a_teacher_is_told(tmp_path, monkeypatch, capsys, old, new, why):
    text = (HERE / "01-one-vote.toml").read_text()
    (tmp_path / "01-one-vote.toml").write_text(text.replace(old, new))
    monkeypatch.setattr("tools.exercises.exercise.HERE", tmp_path)
    monkeypatch.chdir(tmp_path)
    write(tmp_path, EXERCISES["01-one-vote"], "True")
    with pytest.raises(SystemExit):
        main(["1"])
    assert "error: 01-one-vote" in (told := capsys.readouterr().err) and why in told


@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("return 1 // (x - 3)", "line 2: ZeroDivisionError: integer division or modulo by zero"),
        ("if x:\n        return 1\n    return True", "line 3: f returns 1 here, and must return True or False"),
        ("while x:\n        x += 1\n    return True", r"line [23]: f does not end"),
    ],
)
def test_a_function_that_fails_is_told_with_its_line(tmp_path, monkeypatch, request, body, why):
    request.addfinalizer(lambda: signal.setitimer(signal.ITIMER_VIRTUAL, 0))
    monkeypatch.setattr(answer, "LOOP_SECONDS", 0.01)
    (tmp_path / "f.py").write_text(f"def f(x):\n    {body}\n")
    with pytest.raises(answer.AnswerFailed, match=f"^{why}$"):
        answer.Answer(str(tmp_path / "f.py"), "f", bool)(3)


def refute(tmp_path, name, result):
    """Check that a run breaks a promise with this answer. Return what is printed."""
    write(tmp_path, EXERCISES[name], result)
    done = run(tmp_path, str(EXERCISES[name].number))
    assert done.returncode == 1, done.stdout + done.stderr
    last = done.stdout.splitlines()[-1]
    assert last.startswith("Broken promise: ") and "does not fail by itself" not in last
    return done.stdout


def test_a_wrong_answer_is_refuted_by_a_story(tmp_path):
    told = refute(tmp_path, "07-figure-8", "True")
    assert "ALTHOUGH entry 2 is of term 1, and only entries of its own term may be counted" in told


@pytest.mark.full
@pytest.mark.parametrize(("name", "result"), [(name, result) for name, results in WRONG.items() for result in results])
def test_each_typical_wrong_answer_is_refuted(tmp_path, name, result):
    refute(tmp_path, name, result)


@pytest.mark.full
def test_an_answer_that_holds_is_remembered(tmp_path):
    exercise = EXERCISES["01-one-vote"]
    path = write(tmp_path, exercise, right_answer(exercise))
    done = run(tmp_path, "1", "runs=3")
    assert "may_vote holds: no promise is broken in 3 runs." in done.stdout
    assert "madkv/raft/core.py, line " in done.stdout
    assert run(tmp_path).stdout.count("solved") == 1
    path.write_text(path.read_text() + "\n")
    assert run(tmp_path).stdout.count("solved") == 0


@pytest.mark.full
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_the_rules_of_the_product_hold(tmp_path, first):
    """All of them at once: in each run, the functions are called instead of all rules."""
    copy_project(tmp_path)
    for exercise in EXERCISES.values():
        module = exercise.file.removesuffix(".py").replace("/", ".")
        path = write(tmp_path, exercise, right_answer(exercise), f"from {module} import *\n")
        exercise.plant(path, tmp_path)
    command = [sys.executable, "-m", "tools.mutations.search", str(first), str(first + 50)]
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
