"""Searches for a run that a student's answer breaks. This runs in a copy of MadKV that calls the student's function."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any

from tools.common.transcript import Progress
from tools.exercises.answer import AnswerFailed
from tools.exercises.exercise import BadExercise, Exercise
from tools.mutations.lessons import SANDBOX_SCRIPTS
from tools.mutations.replay import SCENES, SEEDS_TRIED, title_of
from tools.scenes.scene import Scene
from tools.sim.group_simulation import GroupSimulation
from tools.sim.seeds import silence_logs
from tools.trace.output import record, tell
from tools.trace.recorder import Simulation

SEARCH_SECONDS = 15.0

Attempt = tuple[str, int, Callable[[], Simulation]]
"""What happens in a run, its seed, and a function that prepares it."""


def attempts(exercise: Exercise) -> Iterator[Attempt]:
    """Yield runs without end: first the scenes that fit the exercise, then all others, and then storms of faults."""
    for name in exercise.scenes:
        if name not in SCENES:
            raise BadExercise(f"{exercise}: {name!r} is not a scene; there are: {', '.join(sorted(SCENES))}")
    fitting = [(name, seed) for name in exercise.scenes for seed in range(1, SEEDS_TRIED + 1)]
    for name, seed in [*fitting, *((name, 1) for name in SCENES)]:
        play: Any = SCENES[name]
        if play not in SANDBOX_SCRIPTS:  # those are no simulations
            yield title_of(name), seed, partial(Scene, play, seed)
    for seed in count(1):
        yield f"A storm of faults, seed {seed}.", seed, partial(GroupSimulation, seed)


def attack(exercise: Exercise, options: Any) -> int:
    """Make runs until one breaks a promise, and tell its story. Return the exit status: 0 if none does."""
    silence_logs()
    progress = Progress()
    ends = time.monotonic() + SEARCH_SECONDS
    for done, (what, seed, prepare) in enumerate(attempts(exercise)):
        if done == options.runs or (options.runs is None and time.monotonic() >= ends):
            break
        if time.monotonic_ns() >= progress.due_ns:
            progress.show(f"{exercise.function} has held in {done} runs")
        try:
            prepare().run(seed)
        except Exception:
            progress.clear()
            trace, failure = record(prepare(), seed)
            if failure is None:
                raise AnswerFailed(f"{exercise.function} must give the same result for the same arguments") from None
            print(f"With your {exercise.function}, this run breaks a promise of Raft:\n{what}\n")
            tell(trace, f"Exercise {exercise.number}: {exercise.title}. {what}", str(exercise), options)
            return 1
    progress.clear()
    print(f"{exercise.function} holds: no promise is broken in {done} runs.")
    return 0
