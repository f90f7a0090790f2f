"""Checks an answer against the examples, and searches for a run that it breaks. Runs in the patched copy of MadKV."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from inspect import getfile
from itertools import count
from pathlib import Path
from textwrap import fill
from traceback import extract_tb

from tools.common.transcript import Progress
from tools.exercises.answer import Answer, AnswerFailed, EndlessRun
from tools.exercises.exercise import WIDTH, BadExercise, Exercise, Feedback
from tools.scenes.scene import Scene
from tools.scenes.simulated import SEEDS_TRIED, SIMULATED, title_of
from tools.sim.group_simulation import GroupSimulation
from tools.sim.logs import silence_logs
from tools.sim.trace.events import Trace
from tools.sim.trace.output import record
from tools.sim.trace.recorder import Simulation

SEARCH_SECONDS = 15.0

Attempt = tuple[str, int, Callable[[], Simulation]]
"""A run's description, its seed, and a function that sets it up."""
ShowTrace = Callable[[Trace, str], None]
"""Presents the trace of a failed run, given with its title."""


def attempts(exercise: Exercise) -> Iterator[Attempt]:
    """Yield runs forever: the exercise's own scenes, then all other scenes, then runs with random faults."""
    for name in exercise.scenes:
        if name not in SIMULATED:
            raise BadExercise(f"{exercise}: {name!r} is not a scene; there are: {', '.join(sorted(SIMULATED))}")
    own = [(name, seed) for seed in range(1, SEEDS_TRIED + 1) for name in exercise.scenes]
    for name, seed in [*own, *((name, 1) for name in SIMULATED)]:
        yield title_of(SIMULATED[name]), seed, partial(Scene, SIMULATED[name], seed)
    for seed in count(1):
        yield f"Random faults, seed {seed}.", seed, partial(GroupSimulation, seed)


def search(answer: Answer, runs: int | None, show_trace: ShowTrace, progress: Progress) -> int:
    """Check an answer, and print the verdict. Return the exit status: 0 if it is accepted.

    If `runs` is None, the search takes SEARCH_SECONDS.
    """
    exercise = answer.exercise
    with answer.watchdog():
        answer.check_examples()
    wrong_results = dict(answer.wrong_results)
    answer.install()
    silence_logs()
    deadline = time.monotonic() + SEARCH_SECONDS
    for done, (what, seed, prepare) in enumerate(attempts(exercise)):
        # An answer that is known to be wrong only needs an illustration, and the exercise's own scenes provide the best
        # ones.
        has_enough = done >= SEEDS_TRIED * len(exercise.scenes) if wrong_results else time.monotonic() >= deadline
        if has_enough if runs is None else done == runs:
            break
        if time.monotonic_ns() >= progress.due_ns:
            progress.show(f"{done} runs simulated")
        answer.wrong_results.clear()
        try:
            with answer.watchdog():
                prepare().run(seed)
        except EndlessRun:
            progress.clear()
            print(f"With your {exercise.function}, this run never finishes:\n{what}")
            return _reject(answer.wrong_results)
        except Exception as error:
            if not _is_off_script(error):
                progress.clear()
                _print_failing_run(answer, (what, seed, prepare), show_trace)
                return _reject(answer.wrong_results)
        wrong_results = answer.wrong_results | wrong_results
    progress.clear()
    if wrong_results:
        print(f"Your {exercise.function} returns a wrong result in a case that did not make any of {done} runs fail.")
        return _reject(wrong_results)
    print(f"{exercise.function} holds: no wrong result, and no violation in {done} runs.")
    return 0


def _is_off_script(error: Exception) -> bool:
    """Return whether a scene failed during setup. Unlike its checks, such failures name no safety property."""
    is_check = isinstance(error, AssertionError) and bool(str(error))
    return not is_check and Path(extract_tb(error.__traceback__)[-1].filename).parent == Path(getfile(Scene)).parent


def _print_failing_run(answer: Answer, attempt: Attempt, show_trace: ShowTrace) -> None:
    """Rerun a failed run with a recorder, and print its trace."""
    exercise, (what, seed, prepare) = answer.exercise, attempt
    with answer.watchdog():
        trace, failure = record(prepare(), seed)
    if failure is None:
        raise AnswerFailed(f"{exercise.function} must always return the same result for the same arguments")
    print(f"With your {exercise.function}, this run fails:\n{what}\n")
    show_trace(trace, f"Exercise {exercise.number}: {exercise.title}. {what}")


def _reject(wrong_results: dict[Feedback, str]) -> int:
    """Print one call for each kind of wrong result, with its explanation. Return the exit status."""
    for feedback, call in wrong_results.items():
        print(f"\nCause: {call}\n{fill(feedback.text.strip(), WIDTH)}")
    return 1
