"""Run lint, type checks and tests. `full=yes` adds the slow tests and coverage. Other options are passed to pytest.

To keep two cores busy, mypy and a sample of the tests under trial run in the background while pytest runs. A failed
step does not stop the others; the summary lists the failures.

Simulations, random schedules and Hypothesis examples all derive from one seed. It is fixed, so that a run is
repeatable; `seed=N` explores other cases. Name a directory to run only its default tests, or a file to run all of its
tests. `--stage=NAME` runs those of a stage of `.ci/run`.
"""

import glob
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.checkout import checkout
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole

NOT_PRODUCTION = "tools/*"
COVERAGE_PERCENT_MIN = 90
TRIAL_SAMPLE = ("tests.raft.test_elections", "tests.server.test_service", "tests.server.test_registration")
"""A smoke test that trial can run the suite; pytest runs every test."""
ON_TWO_CORES = ("-n", "4", "--dist", "loadfile", "--no-loadscope-reorder", "--max-worker-restart=0")
"""Four workers keep two cores busy, because tests spend half their time waiting for processes. A file's tests may
share a server, so they run in one worker. Path order starts the slow cluster tests first and the short ones last.
A test that hangs or crashes takes its worker down. The run then stops, because a new worker would repeat that test.
"""
GRACE_SECONDS = 5.0
"""How long an interrupted step may take to stop its child processes before it is killed."""


class Outcome(NamedTuple):
    step: str
    status: int
    seconds: float


class Steps:
    """Runs the steps. Each has its own process group, so Ctrl-C reaches it only once, forwarded from here."""

    def __init__(self, seed: int) -> None:
        self.outcomes: list[Outcome] = []
        self._seed = str(seed)
        self._processes: list[tuple[subprocess.Popen[str], signal.Signals]] = []
        """The processes, each with the signal that stops it."""

    def run(self, step: str, *command: str) -> None:
        """Run a step as `python -m COMMAND`, with inherited stdout and stderr."""
        print(f"\n== {step}", flush=True)
        self._run(step, command, signal.SIGINT)

    def run_pytest(self, step: str, *options: str, coverage: bool = False) -> None:
        """Run tests. The step fails if `options` select none."""
        command = ["pytest", f"--hypothesis-seed={self._seed}", *options]
        self.run(step, *(["coverage", "run", "-m"] if coverage else []), *command)

    def run_in_background(self, step: str, *command: str) -> None:
        """Run a step concurrently with others, and print its output when it exits. It must not spawn processes."""
        # On SIGINT, trial would only fail the current test and continue.
        output = self._run(step, command, signal.SIGTERM, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        print(f"\n== {step}\n{output}", end="", flush=True)

    def _run(
        self,
        step: str,
        command: Sequence[str],
        stop_signal: signal.Signals,
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> str:
        began = time.monotonic()
        process = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=checkout(),
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=_environment() | {"MADKV_SEED": self._seed},
            text=True,
            start_new_session=True,
        )
        self._processes.append((process, stop_signal))
        output, _ = process.communicate()
        self.outcomes.append(Outcome(step, process.returncode, time.monotonic() - began))
        return output

    def stop(self) -> None:
        """Signal all running steps, wait for the grace period, then kill their process groups."""
        alive = [each for each in self._processes if each[0].poll() is None]
        for process, stop_signal in alive:
            process.send_signal(stop_signal)
        deadline = time.monotonic() + GRACE_SECONDS
        for process, _ in alive:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired, KeyboardInterrupt:  # a second Ctrl-C ends the grace period
                pass
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass


def _environment() -> dict[str, str]:
    """Return the environment with bytecode caching enabled.

    Otherwise each pytest worker would spend 5 seconds recompiling the same modules.
    """
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}


def _delete_coverage_data() -> None:
    for path in glob.glob(f"{glob.escape(str(checkout()))}/.coverage*"):
        Path(path).unlink()


def run_tests(steps: Steps, pytest_options: Sequence[str], coverage: bool) -> None:
    """Run pytest. With `coverage`, also check how much of the product the tests have run."""
    if coverage:
        _delete_coverage_data()
    steps.run_pytest("pytest", *ON_TWO_CORES, *pytest_options, coverage=coverage)
    if coverage:
        steps.run("coverage data", "coverage", "combine", "--quiet")
        steps.run(
            f"coverage of production code >= {COVERAGE_PERCENT_MIN} %",
            *("coverage", "report", f"--omit={NOT_PRODUCTION}", f"--fail-under={COVERAGE_PERCENT_MIN}"),
        )


def check(steps: Steps, mode: str, pytest_options: Sequence[str], coverage: bool) -> None:
    """Run the steps of a mode: `fast`, `short` or `full`. An interrupt stops them and deletes the coverage data."""
    is_full = mode == "full"
    # Leaving the pool joins the background thread, so after an interrupt its steps must be stopped first.
    with tempfile.TemporaryDirectory(prefix="madkv-trial-") as scratch, ThreadPoolExecutor(1) as pool:

        def background_steps() -> None:
            steps.run_in_background("types", "mypy")
            tests = ("tests",) if is_full else TRIAL_SAMPLE
            steps.run_in_background("trial", "twisted.trial", "--temp-directory", f"{scratch}/trial", *tests)

        try:
            if mode == "fast":
                run_tests(steps, pytest_options, coverage)
                return
            background = pool.submit(background_steps)
            steps.run("ruff", "ruff", "check", ".")
            steps.run("format", "ruff", "format", "--check", ".")
            run_tests(steps, ["--stage=all", *pytest_options] if is_full else pytest_options, coverage)
            background.result()
            if is_full:
                just = str(Path(sys.executable).with_name("just"))
                steps.run("simulations", "tools.sim", "run", "300")
                steps.run("chaos", "tools.faults.chaos", "--just", just, "seconds=60", "time-bounds=report")
        except BaseException:
            steps.stop()
            if coverage:
                _delete_coverage_data()
            raise


def main(argv: Sequence[str] | None = None) -> int:
    parser = Parser(prog="./justw test", description=__doc__)
    parser.add_argument("--full", choices=("yes", "no"), default="no", help="all tests, with coverage (up to 2 hours)")
    parser.add_argument("--fast", choices=("yes", "no"), default="no", help="run only pytest (default: %(default)s)")
    parser.add_argument("--coverage", choices=("yes", "no"), default="no", help="check coverage (default: %(default)s)")
    parser.add_argument("--seed", type=whole, default=0, help="seed of simulations and examples (default: %(default)s)")
    options, pytest_options = parser.parse_known_args(argv)
    mode = "full" if options.full == "yes" else "fast" if options.fast == "yes" else "short"
    checkout()  # exits outside a checkout
    interrupt_on_terminate()
    steps = Steps(options.seed)
    print(f"seed={options.seed} determines this run's simulations and examples")
    check(steps, mode, pytest_options, coverage=mode == "full" or options.coverage == "yes")
    print(f"\n== summary, Python {sys.version.split()[0]}, seed={options.seed}")
    for outcome in steps.outcomes:
        verdict = "failed" if outcome.status else "ok"
        print(f"  {verdict:<8}{outcome.step:<36}{outcome.seconds:6.1f} s")
    failed = [outcome.step for outcome in steps.outcomes if outcome.status]
    print(f"FAILED: {', '.join(failed)}" if failed else "all green", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    run_tool("madkv test", main)
