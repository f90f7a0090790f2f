"""List the exercises in which you implement a Raft rule, or check your answer to one.

    ./justw sim::exercise                  list all exercises
    ./justw sim::exercise 1 [page=yes]     create exercises/01-one-vote.py, or check it if it exists

Answer files are in `exercises/` under the working directory, and are never modified.
"""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole
from tools.common.transcript import Progress
from tools.exercises.answer import Answer, AnswerFailed, compile_answer
from tools.exercises.exercise import BadExercise, Exercise, exercises
from tools.mutations.mutation import copy_project
from tools.sim.trace.output import add_options, tell

ANSWERS = Path("exercises")
ACCEPTED = ANSWERS / ".held"
"""Copies of the accepted answers."""
PATCHED = "MADKV_EXERCISE"
"""Environment variable that names the exercise to the child process, which runs in the patched copy."""


def is_solved(exercise: Exercise) -> bool:
    """Return whether the current answer file has been accepted."""
    answer, accepted = ANSWERS / f"{exercise}.py", ACCEPTED / f"{exercise}.py"
    return answer.is_file() and accepted.is_file() and answer.read_bytes() == accepted.read_bytes()


def show_all() -> int:
    """Print all exercises, and which are solved."""
    for exercise in exercises():
        solved = "solved" if is_solved(exercise) else ""
        print(f"{exercise.number:>3}  {exercise.title:<50} {exercise.section:<24} {solved}".rstrip())
    print("\n./justw sim::exercise 1 starts the first exercise; run it again to check your answer.")
    return 0


def check(exercise: Exercise, answer: Path, argv: Sequence[str]) -> int:
    """Check the answer in a child process that runs a patched copy of MadKV. Return the exit status."""
    source = answer.read_bytes()
    compile_answer(source, str(answer), exercise.function)  # report syntax errors before the project is copied
    interrupt_on_terminate()
    with tempfile.TemporaryDirectory(prefix="madkv-exercise-") as directory:
        copy_project(Path(directory))
        rule = exercise.patch(Path(directory))
        # -P: import from the copy, not from the working directory, which stays the same for `page=yes`.
        env = {**os.environ, "PYTHONPATH": directory, "PYTHONDONTWRITEBYTECODE": "1", PATCHED: str(exercise)}
        command = [sys.executable, "-P", "-m", "tools.exercises", *argv]
        status = subprocess.run(command, env=env, stdin=subprocess.DEVNULL).returncode
    if status == 0:
        ACCEPTED.mkdir(exist_ok=True)
        (ACCEPTED / answer.name).write_bytes(source)
        print(exercise.comparison(rule))
    return status


def start(exercise: Exercise, answer: Path) -> int:
    """Create the answer file from the exercise's template."""
    ANSWERS.mkdir(exist_ok=True)
    answer.write_text(exercise.template, encoding="utf-8")
    print(f"{exercise.template}\nCreated {answer.resolve()}. Implement the function there, then run this again.")
    return 0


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
        if os.environ.get(PATCHED) == str(exercise):
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # the parent reports Ctrl-C
            from tools.exercises.search import search  # takes a second to load, and only the child needs it

            show_trace = partial(tell, name=str(exercise), options=options)
            return search(Answer(exercise, answer), options.runs, show_trace, Progress())
        return check(exercise, answer, argv) if answer.exists() else start(exercise, answer)
    except AnswerFailed as error:
        print(f"{answer}, {error}")
        return 1
    except BadExercise as error:
        parser.error(str(error))


if __name__ == "__main__":
    run_tool("madkv sim::exercise", lambda: main(sys.argv[1:]))
