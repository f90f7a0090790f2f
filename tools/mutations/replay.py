"""Apply a known mutation to a copy of the project, and print the trace of a simulation that it breaks.

    ./justw sim::replay [SEED] mistake=NAME [detail=messages] [page=yes]
    ./justw sim::replay [SEED] scene=NAME [detail=messages] [page=yes]
    ./justw sim::mistakes

A scene is a short scripted simulation that exposes a mutation; `scene=` runs it on the unmodified code.

With neither option, `sim::replay` is the same as `python -m tools.sim replay`.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, cast

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, whole
from tools.common.preload import NoCompiler
from tools.mutations.catalogue import entries
from tools.mutations.lessons import LESSONS, SANDBOX_SCRIPTS, Lesson
from tools.mutations.mutation import ROOT, copy_project, mutated, rewrite
from tools.scenes.sandbox import LEGEND as SANDBOX_LEGEND
from tools.scenes.sandbox import SandboxScript, record_in_sandbox
from tools.scenes.scene import Scene, Script
from tools.scenes.simulated import SEEDS_TRIED, SIMULATED, name_of, title_of
from tools.sim.logs import silence_logs
from tools.sim.seeds import replay_seed
from tools.sim.trace.events import Trace
from tools.sim.trace.output import add_options, record, tell
from tools.sim.trace.text import LEGEND
from tools.sim.trace.violations import explain_rule_violation

SCENES = {name_of(lesson.shown_by): lesson.shown_by for lesson in LESSONS.values()} | SIMULATED
"""All scenes, by name."""


def choose(words: str) -> str:
    """Return the name of the mutation that contains these words. Raises LookupError unless exactly one does."""
    found = [name for name in LESSONS if words in name]
    exact = [name for name in found if words in (name, name.partition(": ")[2])]
    if len(exact or found) != 1:
        names = "".join(f"\n  {name}" for name in found)
        raise LookupError(f"{words!r} matches {len(found)} mutations; `./justw sim::mistakes` lists them{names}")
    return (exact or found)[0]


def list_mutations() -> None:
    """Print all mutations with their descriptions and the relevant sections of the Raft paper."""
    for name, lesson in LESSONS.items():
        print(f"{name}\n    {lesson.text}\n    Raft paper: {lesson.section}")
        print(f"    Scene: {name_of(lesson.shown_by)}")


def run_mutated(name: str, argv: Sequence[str], copy: Path) -> int:
    """Run the command in a mutated copy of the project, and return its exit status.

    The directory `copy` is filled on first use. It keeps its bytecode, so later runs compile only the mutated file.
    """
    if not any(copy.iterdir()):
        copy_project(copy)
    suite, (_, file, changes) = entries()[name]
    path = Path(suite.package, file)
    text = mutated((copy / path).read_text(), changes)
    if text is None:
        raise LookupError(f"{name!r} no longer applies to the code")
    rewrite(copy / path, text)
    env = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "", APPLIED_MUTATION: name}
    # -P: import from the copy rather than the working directory, where the page is written.
    command = [sys.executable, "-P", "-m", "tools.mutations.replay", *argv]
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, check=False)
    shutil.copy2(ROOT / path, copy / path)
    print(done.stdout, end="")
    return done.returncode


def attempt(script: Script | SandboxScript, seed: int) -> tuple[Trace, Exception | None]:
    """Run a script. Return its trace, and the exception that stopped it, if any."""
    if script in SANDBOX_SCRIPTS:
        return record_in_sandbox(script, seed)
    return record(Scene(cast(Script, script), seed), seed)


def legend_of(script: Script | SandboxScript) -> str:
    """Return the legend to print above a script's trace."""
    return SANDBOX_LEGEND if script in SANDBOX_SCRIPTS else LEGEND


def find(script: Script | SandboxScript, seeds: Iterable[int]) -> tuple[int, Trace | None]:
    """Return the first seed that violates a guarantee, or failing that a Raft rule, with its trace."""
    harmless: tuple[int, Trace | None] = 0, None
    for seed in seeds:
        trace, failure = attempt(script, seed)
        if failure is not None:
            return seed, trace
        if harmless[1] is None and any(event.breaks_rule for event in trace.events):
            explain_rule_violation(trace)
            harmless = seed, trace
    return harmless


def replay_mutated(name: str, lesson: Lesson, options: Any) -> int:
    """Print the trace for a mutation already applied to this copy of the code. Return 0 if it was exposed."""
    seeds = range(1, SEEDS_TRIED + 1) if options.seed is None else [options.seed]
    seed, trace = find(lesson.shown_by, seeds)
    if trace is None:
        print(f"{name}: seeds {', '.join(map(str, seeds))} do not expose it")
        return 1
    print(f"This run uses seed {seed}, and the code has this bug:\n{lesson.text}")
    print(f"The rule is in the Raft paper: {lesson.section}.\n")
    file = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")
    tell(trace, f"{lesson.text} (seed {seed})", file, options, legend_of(lesson.shown_by))
    return 0


def replay_scene(name: str, options: Any) -> int:
    """Print the trace of a scene on the unmodified code. Return 0 if there is no violation."""
    if name not in SCENES:
        raise LookupError(f"{name!r} is not a scene; there are: {', '.join(sorted(SCENES))}")
    seed = 1 if options.seed is None else options.seed
    scene = SCENES[name]
    trace, failure = attempt(scene, seed)
    tell(trace, title_of(scene), name, options, legend_of(scene))
    print("no violation" if failure is None else f"FAILED: {failure}")
    return 0 if failure is None else 1


def main(argv: Sequence[str], copy: Path | None = None) -> int:
    """Run the command and return its exit status. Several calls can share a directory `copy`; see `run_mutated`."""
    parser = Parser(prog="./justw sim::replay", description=__doc__.splitlines()[0])
    parser.add_argument(
        "seed", type=whole, nargs="?", help="a seed reported by `sim::run`; optional for a mutation or scene"
    )
    parser.add_argument("--mistake", help="apply this mutation; `./justw sim::mistakes` lists them")
    parser.add_argument("--scene", help="run this scene on the unmodified code")
    add_options(parser)
    options = parser.parse_args(argv)
    if options.mistake is options.scene is options.seed is None:
        parser.error("name a seed, a mistake or a scene")
    if options.mistake is options.scene is None:
        return replay_seed(options.seed, options)
    try:
        if options.mistake is None:
            return replay_scene(options.scene, options)
        name = choose(options.mistake)
        lesson = LESSONS[name]
        if os.environ.get(APPLIED_MUTATION) == name:
            return replay_mutated(name, lesson, options)
        if copy is not None:
            return run_mutated(name, argv, copy)
        interrupt_on_terminate()
        with tempfile.TemporaryDirectory(prefix="madkv-mistake-") as directory:
            return run_mutated(name, argv, Path(directory))
    except LookupError as error:
        parser.error(error.args[0])
    except NoCompiler as error:
        complain(f"madkv: {error}")
        return 1


APPLIED_MUTATION = "MADKV_PLANTED_MISTAKE"
"""Environment variable that names the mutation to the process running in the copy."""

if __name__ == "__main__":
    if sys.argv[1:] == ["--list"]:
        run_tool("madkv sim::mistakes", list_mutations)
    silence_logs()
    run_tool("madkv sim::replay", lambda: main(sys.argv[1:]))
