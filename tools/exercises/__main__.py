"""List the exercises in which you write one of Raft's rules, or check your answer to one.

    ./justw sim::exercise                  list all exercises
    ./justw sim::exercise 1 [page=yes]     write exercises/01-one-vote.py if it is not there, or check it

The student's files are in `exercises/` of the working directory. They are never changed.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from madkv.local.interrupts import interrupt_on_terminate
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole
from tools.exercises.answer import AnswerFailed
from tools.exercises.exercise import BadExercise, Exercise, exercises
from tools.mutations.mutation import copy_project
from tools.trace.output import add_options

ANSWERS = Path("exercises")
HELD = ANSWERS / ".held"
"""Copies of the answers that have held."""


def has_held(exercise: Exercise) -> bool:
    """Return whether the student's present answer has held."""
    answer, held = ANSWERS / f"{exercise}.py", HELD / f"{exercise}.py"
    return answer.is_file() and held.is_file() and answer.read_bytes() == held.read_bytes()


def show_all() -> int:
    """Print all exercises, and which are solved."""
    for exercise in exercises():
        solved = "solved" if has_held(exercise) else ""
        print(f"{exercise.number:>3}  {exercise.title:<50} {exercise.section:<24} {solved}".rstrip())
    print("\n./justw sim::exercise 1 begins the first one, and then checks your answer.")
    return 0


def check(exercise: Exercise, answer: Path, argv: Sequence[str]) -> int:
    """Attack the student's answer in a copy of MadKV. Return the exit status."""
    source = answer.read_bytes()
    if flaw := exercise.flaw_of(source):
        print(f"{answer}, {flaw}")
        return 1
    interrupt_on_terminate()
    with tempfile.TemporaryDirectory(prefix="madkv-exercise-") as directory:
        copy_project(Path(directory))
        rule = exercise.plant(answer.resolve(), Path(directory))
        # -P: what is imported comes from the copy, and not from the working directory, where a page is written.
        env = {**os.environ, "PYTHONPATH": directory, "PYTHONDONTWRITEBYTECODE": "1", PLANTED: str(exercise)}
        command = [sys.executable, "-P", "-m", "tools.exercises", *argv]
        status = subprocess.run(command, env=env, stdin=subprocess.DEVNULL).returncode
    if status == 0:
        HELD.mkdir(exist_ok=True)
        (HELD / answer.name).write_bytes(source)
        print(f"Compare it with MadKV's own code, {exercise.file}, line {rule.line}:\n    {rule.code}")
    return status


def start(exercise: Exercise, answer: Path) -> int:
    """Write the file for the student's answer."""
    ANSWERS.mkdir(exist_ok=True)
    answer.write_text(exercise.template, encoding="utf-8")
    print(f"{exercise.template}\nThis is {answer.resolve()}: write the function there, and run this again.")
    return 0


def search(exercise: Exercise, answer: Path, options: Any) -> int:
    """Search for a run that breaks a promise, in the copy of MadKV that runs here. Return the exit status."""
    from tools.exercises.attack import attack  # takes a second to load, and only this process needs it

    try:
        return attack(exercise, options)
    except AnswerFailed as error:
        print(f"{answer}, {error}")
        return 1


def main(argv: Sequence[str]) -> int:
    """Run the command. Return its exit status."""
    parser = Parser(prog="./justw sim::exercise", description=__doc__.splitlines()[0])
    parser.add_argument("number", type=whole, nargs="?", help="which exercise (default: list all)")
    parser.add_argument("--runs", type=whole, help="how many runs to try (default: as many as 15 s allow)")
    add_options(parser)
    options = parser.parse_args(argv)
    try:
        if options.number is None:
            return show_all()
        exercise = next((each for each in exercises() if each.number == options.number), None)
        if exercise is None:
            parser.error(f"there is no exercise {options.number}")
        answer = ANSWERS / f"{exercise}.py"
        if os.environ.get(PLANTED) == str(exercise):
            return search(exercise, answer, options)
        return check(exercise, answer, argv) if answer.exists() else start(exercise, answer)
    except BadExercise as error:
        parser.error(str(error))


PLANTED = "MADKV_EXERCISE"
"""Names the exercise to the process that runs in the copy."""

if __name__ == "__main__":
    run_tool("madkv sim::exercise", lambda: main(sys.argv[1:]))
