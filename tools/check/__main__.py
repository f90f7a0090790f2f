"""Check a change: lint, types and tests. `full=yes` adds what takes long.

Two lanes run side by side, so that two cores are busy: types and a sample of trial in one, pytest in the other. All
steps run, also after one that failed; the last lines name those.

Simulations, random schedules and examples are new in each run. They follow from one seed, which is printed: `seed=N`
repeats them.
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

from madkv.local.interrupts import interrupt_on_terminate
from tools.check.needs import missing
from tools.common.checkout import checkout
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_seed

NOT_PRODUCTION = "tools/*"
COVERAGE_PERCENT_MIN = 90
TRIAL_SAMPLE = ("tests.raft.test_elections", "tests.server.test_service", "tests.server.test_registration")
"""These tests show that trial can run the suite. pytest runs all tests."""
ON_TWO_CORES = ("-n", "3", "--dist", "loadfile", "--no-loadscope-reorder")
"""Three workers keep two cores busy, because tests wait for processes half of the time. The tests of a file may share a
server, so they stay together. In the order of file names, tests of clusters come first, and short ones fill the end."""
SHORT = ("-m", "not full and not alone", *ON_TWO_CORES)
FULL = ("-m", "not alone", *ON_TWO_CORES)
ALONE = ("-m", "alone")
"""Tests that measure times. No other tests may run at the same time."""
NOTHING_SELECTED = 5
"""The exit status of pytest if its options select no test."""
END_SECONDS_MAX = 5.0
"""How long an interrupted step may take to end its processes."""


class Outcome(NamedTuple):
    step: str
    status: int
    seconds: float


class Steps:
    """Runs the steps. Each has its own process group, so that it gets an interrupt only once, from here."""

    def __init__(self, seed: int) -> None:
        self.outcomes: list[Outcome] = []
        self._seed = str(seed)
        self._processes: list[tuple[subprocess.Popen[str], signal.Signals]] = []
        """The processes, each with the signal that ends it."""

    def run(self, step: str, *command: str, measured: bool = False) -> None:
        """Run a step with this interpreter's modules. It has the same stdout and stderr as this process."""
        print(f"\n== {step}", flush=True)
        self._run(step, command, signal.SIGINT, measured=measured)

    def run_pytest(self, step: str, *options: str, measured: bool = False) -> None:
        """Run tests. If `options` select none, there is no outcome."""
        command = ["pytest", "tests", f"--hypothesis-seed={self._seed}", *options]
        self.run(step, *(["coverage", "run", "-m"] if measured else []), *command, measured=measured)
        if self.outcomes[-1].status == NOTHING_SELECTED and len(self.outcomes) > 1:
            self.outcomes.pop()

    def run_beside(self, step: str, *command: str) -> None:
        """Run a step in parallel to others, and print its output when it has ended. It must not start processes."""
        # After an interrupt, trial would only report the current test as failed, and continue.
        output = self._run(step, command, signal.SIGTERM, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        print(f"\n== {step}\n{output}", end="", flush=True)

    def _run(
        self,
        step: str,
        command: Sequence[str],
        end_signal: signal.Signals,
        stdout: int | None = None,
        stderr: int | None = None,
        measured: bool = False,
    ) -> str:
        began = time.monotonic()
        process = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=checkout(),
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=_environment() | {"MADKV_SEED": self._seed} | (_coverage_environment() if measured else {}),
            text=True,
            start_new_session=True,
        )
        self._processes.append((process, end_signal))
        output, _ = process.communicate()
        self.outcomes.append(Outcome(step, process.returncode, time.monotonic() - began))
        return output

    def end(self) -> None:
        """Interrupt all running steps, give them time to end their processes, and kill those that are left."""
        alive = [each for each in self._processes if each[0].poll() is None]
        for process, end_signal in alive:
            process.send_signal(end_signal)
        deadline = time.monotonic() + END_SECONDS_MAX
        for process, _ in alive:
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except (subprocess.TimeoutExpired, KeyboardInterrupt):  # interrupted again: do not wait any longer
                pass
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass


def _environment() -> dict[str, str]:
    """Return an environment in which Python stores compiled modules.

    Otherwise each pytest process would need 5 seconds to compile the same modules again.
    """
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}


def _coverage_environment() -> dict[str, str]:
    """Return the variables for coverage. From Python 3.12 on, it uses sys.monitoring, which is fast and sees all
    greenlets."""
    if sys.version_info >= (3, 12):
        return {"COVERAGE_CORE": "sysmon"}
    return {"MADKV_COVERAGE_CONCURRENCY": "greenlet"}


def _forget_measurements() -> None:
    for path in glob.glob(f"{glob.escape(str(checkout()))}/.coverage*"):
        Path(path).unlink()


def check(steps: Steps, form: str, pytest_options: Sequence[str]) -> None:
    """Run the steps of a form: `fast`, `short` or `full`. An interrupt ends them and leaves no measurements behind."""
    if form == "fast":
        try:
            steps.run_pytest("pytest", *SHORT, *pytest_options)
        except BaseException:
            steps.end()
            raise
        return
    is_full = form == "full"
    # At its end, the pool waits for the second lane. So after an interrupt, the lane must be ended before that.
    with tempfile.TemporaryDirectory(prefix="madkv-trial-") as scratch, ThreadPoolExecutor(1) as pool:

        def lane_beside() -> None:
            steps.run_beside("types", "mypy")
            tests = ("tests",) if is_full else TRIAL_SAMPLE
            steps.run_beside("trial", "twisted.trial", "--temp-directory", f"{scratch}/trial", *tests)

        try:
            beside = pool.submit(lane_beside)
            steps.run("ruff", "ruff", "check", ".")
            steps.run("format", "ruff", "format", "--check", ".")
            if not is_full:
                steps.run_pytest("pytest", *SHORT, *pytest_options)
                beside.result()
                return
            _forget_measurements()
            steps.run_pytest("pytest", *FULL, *pytest_options, measured=True)
            beside.result()
            steps.run_pytest("pytest alone", *ALONE, *pytest_options, measured=True)
            steps.run("coverage data", "coverage", "combine", "--quiet", measured=True)
            steps.run(
                f"coverage of production code >= {COVERAGE_PERCENT_MIN} %",
                *("coverage", "report", f"--omit={NOT_PRODUCTION}", f"--fail-under={COVERAGE_PERCENT_MIN}"),
                measured=True,
            )
            just = str(Path(sys.executable).with_name("just"))
            steps.run("simulations", "tools.sim", "run", "300")
            steps.run("chaos", "tools.faults.chaos", "--just", just, "--seconds", "60")
        except BaseException:
            steps.end()
            if is_full:
                _forget_measurements()
            raise


def main(argv: Sequence[str] | None = None) -> int:
    parser = Parser(prog="./justw test", description=__doc__)
    parser.add_argument("--full", choices=("yes", "no"), default="no", help="everything, with coverage; half an hour")
    parser.add_argument("--fast", choices=("yes", "no"), default="no", help="run pytest alone (default: %(default)s)")
    add_seed(parser, "repeat the simulations and examples of an earlier run (default: new ones)")
    options, pytest_options = parser.parse_known_args(argv)
    form = "full" if options.full == "yes" else "fast" if options.fast == "yes" else "short"
    checkout()  # ends the process outside of one
    interrupt_on_terminate()
    steps = Steps(options.seed)
    print(f"seed={options.seed} repeats this run's simulations and examples")
    for reason in missing().values():
        print(f"This machine has {reason}. Tests that need it are skipped.")
    check(steps, form, pytest_options)
    print(f"\n== summary, Python {sys.version.split()[0]}, seed={options.seed}")
    for outcome in steps.outcomes:
        verdict = "failed" if outcome.status else "ok"
        print(f"  {verdict:<8}{outcome.step:<36}{outcome.seconds:6.1f} s")
    failed = [outcome.step for outcome in steps.outcomes if outcome.status]
    print(f"FAILED: {', '.join(failed)}" if failed else "all green", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    run_tool("madkv test", main)
