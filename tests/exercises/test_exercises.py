"""The exercises match MadKV's code, accept correct answers, and reject wrong ones with the right cause."""

import ast
import os
import re
import subprocess
import sys

import attrs
import pytest

from tests.exercises.answers import CORRECT, WITHOUT_TRACE, WRONG
from tools.exercises import answer
from tools.exercises.__main__ import main
from tools.exercises.answer import Answer, AnswerFailed, EndlessRun
from tools.exercises.exercise import HERE, BadExercise, Feedback, exercises
from tools.mutations.mutation import ROOT, copy_project
from tools.mutations.replay import SCENES

pytestmark = pytest.mark.slow

EXERCISES = {str(exercise): exercise for exercise in exercises()}


def write(directory, exercise, result, before=""):
    """Write an answer file whose function returns the expression `result`."""
    path = directory / "exercises" / f"{exercise}.py"
    path.parent.mkdir(exist_ok=True)
    path.write_text(before + exercise.template.replace("    ...\n", f"    return {result}\n"))
    return path


def star_import(exercise):
    """Return the import that provides the names which the reference answer uses."""
    return f"from {exercise.file.removesuffix('.py').replace('/', '.')} import *\n"


def run(directory, *arguments):
    command = [sys.executable, "-P", "-m", "tools.exercises", *arguments]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)


def reference_answer(exercise):
    """Return MadKV's own rule, rewritten in terms of the student's arguments."""
    names = {each.code: each.name for each in exercise.arguments}

    class Renamed(ast.NodeTransformer):
        def visit(self, node):
            name = names.get(ast.unparse(node)) if isinstance(node, ast.expr) else None
            return self.generic_visit(node) if name is None else ast.Name(name)

    rule = exercise.rule_in((ROOT / exercise.file).read_text())
    return ast.unparse(Renamed().visit(ast.parse(rule.code, mode="eval")))


def causes(exercise, path):
    """Return the names of the feedback entries that the examples trigger."""
    checked = Answer(exercise, path)
    with checked.watchdog():
        checked.check_examples()
    return {feedback.name for feedback in checked.wrong_results}


def test_the_exercises_and_the_answer_tables_are_complete():
    assert [exercise.number for exercise in EXERCISES.values()] == [*range(1, len(EXERCISES) + 1)]
    assert len({exercise.function for exercise in EXERCISES.values()}) == len(EXERCISES) >= 12
    assert WRONG.keys() == CORRECT.keys() == EXERCISES.keys()
    for name, exercise in EXERCISES.items():
        assert {each.name for each in exercise.feedback} == set(" ".join(WRONG[name].values()).split())
        assert SCENES.keys() >= {*exercise.scenes}


@pytest.mark.parametrize("name", EXERCISES)
def test_the_examples_find_exactly_the_causes_of_each_wrong_answer(tmp_path, name):
    exercise = EXERCISES[name]
    found = {result: causes(exercise, write(tmp_path, exercise, result)) for result in WRONG[name]}
    assert found == {result: set(names.split()) for result, names in WRONG[name].items()}


@pytest.mark.parametrize("name", EXERCISES)
def test_the_examples_accept_correct_answers(tmp_path, name):
    exercise = EXERCISES[name]
    for result in (reference_answer(exercise), *CORRECT[name]):
        assert not causes(exercise, write(tmp_path, exercise, result, star_import(exercise))), result


SOLVED = "# caf\xe9\ndef may_vote(voted_for, candidate):\n    return voted_for in (None, candidate)\n"


@pytest.mark.parametrize(
    "source",
    [
        *(SOLVED.encode(encoding) for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252")),
        ("\ufeff" + SOLVED).encode("utf-16-be"),
        SOLVED.replace("\n", "\r\n").encode(),
        SOLVED.replace("    ", "\t").encode(),
        (EXERCISES["01-one-vote"].template + SOLVED).encode(),
        b"may_vote = lambda voted_for, candidate: voted_for in (None, candidate)",
    ],
    ids=["utf-8", "bom", "utf-16", "cp1252", "utf-16-be", "crlf", "tabs", "appended", "lambda"],
)
def test_an_answer_is_accepted_however_it_was_saved(tmp_path, source):
    (tmp_path / "answer.py").write_bytes(source)
    assert not causes(EXERCISES["01-one-vote"], tmp_path / "answer.py")


@pytest.mark.parametrize(
    ("source", "why"),
    [
        (None, r"line \d+: may_vote has no return statement yet"),
        (b"def may_vote(voted_for, candidate):\n    return (\n", r"line 2: syntax error: '\(' was never closed"),
        (b"def may_vote(a, b):\n    ...\nreturn True\n", "line 3: syntax error: 'return' outside function"),
        (b"def may_vote(a, b):\n    ...\n\treturn True\n", "line 3: syntax error: .*mixes tabs and spaces.*"),
        (b"def may_vote(a, b):\n    return\xa0True\n", "line 2: syntax error: .*save the file as UTF-8"),
        (SOLVED.encode("utf-16-le"), "line 1: .*UTF-16; save it as UTF-8"),
    ],
    ids=["template", "syntax", "dedented", "tabs-and-spaces", "cp1252", "utf-16-without-bom"],
)
def test_an_invalid_answer_file_is_reported_and_left_unchanged(tmp_path, monkeypatch, capsys, source, why):
    monkeypatch.chdir(tmp_path)
    assert main(["1"]) == 0
    path = tmp_path / "exercises/01-one-vote.py"
    if source is not None:
        path.write_bytes(source)
    before = path.read_bytes()
    capsys.readouterr()
    assert main(["1"]) == 1
    assert re.fullmatch(f"exercises/01-one-vote.py, {why}\n", capsys.readouterr().out)
    assert path.read_bytes() == before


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
def test_an_invalid_exercise_definition_is_reported(tmp_path, monkeypatch, capsys, old, new, why):
    text = (HERE / "01-one-vote.toml").read_text()
    (tmp_path / "01-one-vote.toml").write_text(text.replace(old, new))
    monkeypatch.setattr("tools.exercises.exercise.HERE", tmp_path)
    monkeypatch.chdir(tmp_path)
    write(tmp_path, EXERCISES["01-one-vote"], "True")
    with pytest.raises(SystemExit):
        main(["1"])
    assert "error: 01-one-vote" in (error := capsys.readouterr().err) and why in error


CALL = r"is_enough\(votes=3, voters=3\)"


@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("return 1 // (votes - 3)", f"line 2: {CALL} raises ZeroDivisionError: .*"),
        ("raise SystemExit(0)\n    return True", f"line 2: {CALL} raises SystemExit: 0"),
        ("return is_enough(votes, voters)", f"line 2: {CALL} raises RecursionError: .*"),
        ("if votes:\n        return 1\n    return True", f"line 3: {CALL} returns 1, but must return True or False"),
        ("if not votes:\n        return False", f"line 2: {CALL} returns None, but must return True or False"),
        ("while votes:\n        votes += 1\n    return True", f"line [23]: {CALL} does not return"),
        ("import time; time.sleep(1000)\n    return True", f"line 2: {CALL} does not return"),
        ("return True\nwhile True: pass", "line 3: loading the file does not return"),
        ("return True\nimport no_such_module", "line 3: loading the file raises ModuleNotFoundError: .*"),
        ("return True\ndel is_enough", "line 1: the function is_enough is missing"),
    ],
)
def test_a_failing_function_is_reported_with_its_line_and_arguments(tmp_path, monkeypatch, body, why):
    if "does not return" in why:
        monkeypatch.setattr(answer, "TICK_SECONDS", 0.01)
    (tmp_path / "answer.py").write_text(f"def is_enough(votes, voters):\n    {body}\n")
    with pytest.raises(AnswerFailed, match=f"^{why}$"):
        causes(EXERCISES["02-majority"], tmp_path / "answer.py")


def test_the_watchdog_aborts_an_endless_run(tmp_path, monkeypatch):
    monkeypatch.setattr(answer, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(answer, "RUN_CPU_SECONDS_MAX", 0.01)
    exercise = EXERCISES["02-majority"]
    checked = Answer(exercise, write(tmp_path, exercise, "True"))
    with pytest.raises(EndlessRun), checked.watchdog():
        while True:
            checked(1, 1)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"examples": "[(1, 2, 3)]"}, "each example must have 2 values"),
        ({"examples": "pairs(3)"}, "examples: name 'pairs' is not defined"),
        ({"feedback": (Feedback("typo", "vote > 1", ""),)}, "feedback.typo is invalid: name 'vote' is not defined"),
    ],
)
def test_invalid_examples_and_feedback_are_blamed_on_the_exercise(tmp_path, change, why):
    exercise = attrs.evolve(EXERCISES["02-majority"], **change)
    with pytest.raises((BadExercise, AnswerFailed), match=why):
        causes(exercise, write(tmp_path, exercise, "True"))


def rejected(tmp_path, name, result):
    """Check that the command rejects a wrong answer, and only for its real causes. Return the output."""
    exercise = EXERCISES[name]
    write(tmp_path, exercise, result)
    done = run(tmp_path, str(exercise.number))
    assert (done.returncode, done.stderr) == (1, ""), done.stdout
    output = " ".join(done.stdout.split())
    named = {each.name for each in exercise.feedback if " ".join(each.text.split()) in output}
    assert named and named <= set(WRONG[name][result].split())
    if result not in WITHOUT_TRACE.get(name, ()):
        assert "this run fails:" in output and "never fails on an internal error" not in output
    return done.stdout


def test_a_too_permissive_answer_is_shown_with_the_run_that_it_breaks(tmp_path):
    output = rejected(tmp_path, "07-figure-8", "True")
    assert "ALTHOUGH entry 2 is from term 1, and a leader may count replicas only for its current term" in output
    assert "Cause: may_commit(entry_term=1, current_term=3) returns True." in output


def test_a_leader_that_never_commits_is_not_reported_as_missing(tmp_path):
    assert re.search(r"r\d leads, but commits no entry of its term", rejected(tmp_path, "07-figure-8", "False"))


def test_a_strict_answer_is_rejected_even_if_no_run_fails(tmp_path):
    output = rejected(tmp_path, "01-one-vote", "voted_for is None")
    assert "Cause: may_vote(voted_for=r0, candidate=r0) returns False." in output


@pytest.mark.parametrize(("name", "result"), [(name, result) for name, results in WRONG.items() for result in results])
def test_each_wrong_answer_is_rejected_with_its_cause(tmp_path, name, result):
    rejected(tmp_path, name, result)


@pytest.mark.parametrize(("name", "result"), [(name, results[0]) for name, results in CORRECT.items()])
def test_a_correct_answer_is_accepted_and_listed_as_solved_until_it_changes(tmp_path, name, result):
    exercise = EXERCISES[name]
    path = write(tmp_path, exercise, result)
    done = run(tmp_path, str(exercise.number), "runs=20")
    assert f"{exercise.function} holds: no wrong result, and no violation in 20 runs." in done.stdout
    assert f"{exercise.file}, line " in done.stdout
    assert run(tmp_path).stdout.count("solved") == 1
    path.write_text(path.read_text() + "\n")
    assert run(tmp_path).stdout.count("solved") == 0


WITH_ALL_ANSWERS = """
import runpy
from pathlib import Path
from tools.exercises.answer import Answer
from tools.exercises.exercise import exercises
from tools.sim import seeds

seeds.check_hash_order = lambda log: None  # Its processes would lack the answers.
answers = [Answer(exercise, Path(f"exercises/{exercise}.py")) for exercise in exercises()]
for answer in answers:
    answer.install()
try:
    runpy.run_module("tools.mutations.search", run_name="__main__")
finally:
    assert not (wrong := [answer.wrong_results for answer in answers if answer.wrong_results]), wrong
"""


@pytest.mark.parametrize("first", range(0, 200, 50))
def test_the_reference_answers_pass_the_simulations_and_trigger_no_feedback(tmp_path, first):
    """All rules are replaced at once."""
    copy_project(tmp_path)
    for exercise in EXERCISES.values():
        write(tmp_path, exercise, reference_answer(exercise), star_import(exercise))
        exercise.patch(tmp_path)
    command = [sys.executable, "-c", WITH_ALL_ANSWERS, str(first), str(first + 50)]
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
