"""Put a known mistake into a copy of the project, and see which check catches it."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

import attrs

ROOT = Path(__file__).resolve().parents[2]
DOES_NOT_FIT = "DOES NOT FIT THE CODE ANY MORE"
TESTS_SECONDS_MAX = 600
SEARCH_SECONDS_MAX = 1800
FAILURES_MAX = 2
SEEDS = 2000
REASON_CHARACTERS_MAX = 90
FAILED_TEST = r"^(?:FAILED|ERROR) tests/(?:\w+/)?test_(\w+)\.py::(?:(\w+)::)?(\w+(?:\[\S+\])?)"
"""In pytest's summary: the file, the test case if there is one, the test. Some test cases have one nameless test."""

Mutation = tuple[str, str, list[tuple[str, str]]]
"""A name, a file below the list's package, and pairs of a text that stands there once and what is put in its place."""


@attrs.frozen
class Verdict:
    """What became of one mistake: which check caught it, or none, or that it could not be put in."""

    caught_by: str
    why_not: str = "NOT CAUGHT"

    def __str__(self) -> str:
        return self.caught_by or self.why_not


Step = Callable[[Path], str]
"""Looks at a copy of the project; what it finds wrong, or ""."""


@attrs.frozen
class MutationSuite:
    """Mistakes of one part of the code, and the checks that are to catch them.

    `package` is where their files are. `tests` are run first, one after another until something fails; then `search`,
    if nothing did.
    """

    name: str
    package: str
    mistakes: list[Mutation]
    tests: tuple[Step, ...]
    search: Step | None = None

    def judge(self, copy: Path, mistake: Mutation) -> Verdict:
        """Put a mistake into a copy of the project, see what catches it, and take it out again."""
        _, file, changes = mistake
        path = copy / self.package / file
        original = path.read_text()
        text = mutated(original, changes)
        if text is None:
            return Verdict("", DOES_NOT_FIT)
        path.write_text(text)
        try:
            caught_by = self.run_tests(copy) or (self.search(copy) if self.search else "")
        except CheckError as error:
            return Verdict("", f"THE CHECK BROKE DOWN: {str(error).strip()[-REASON_CHARACTERS_MAX:]}")
        finally:
            path.write_text(original)
        return Verdict(caught_by)

    def run_tests(self, copy: Path) -> str:
        """Which tests fail in a copy of the project."""
        return next((found for found in (step(copy) for step in self.tests) if found), "")


class CheckError(Exception):
    """A check did not come to a verdict: what it says of a mistake would mean nothing."""


def mutated(original: str, changes: Iterable[tuple[str, str]]) -> str | None:
    """A text with a mistake in it; None when the mistake does not fit it."""
    text = original
    for old, new in changes:
        if text.count(old) != 1:
            return None
        text = text.replace(old, new)
    return text


def copy_project(to: Path) -> None:
    """What is needed to run checks there, with what Python has compiled: it sees which file has changed since."""
    for name in ("madkv", "tools", "tests"):
        shutil.copytree(ROOT / name, to / name)
    shutil.copy(ROOT / "pyproject.toml", to)


def tests(*arguments: str) -> Step:
    """Run tests: the names of the first that fail."""

    def look(copy: Path) -> str:
        command = ("pytest", "-q", "-p", "no:cacheprovider", "--tb=no", f"--maxfail={FAILURES_MAX}", *arguments)
        shown = _run(copy, *command, seconds_max=TESTS_SECONDS_MAX)
        if shown is None:
            return ""
        failed = re.findall(FAILED_TEST, shown, re.M)
        if not failed:
            raise CheckError(shown)
        return ", ".join(
            f"{file}.{case if test == 'runTest' else test.removeprefix('test_')}" for file, case, test in failed
        )

    return look


def search(module: str, what: str) -> Step:
    """Run a module on the seeds from 0 on, until one fails: which, and why."""

    def look(copy: Path) -> str:
        shown = _run(copy, module, "0", str(SEEDS), seconds_max=SEARCH_SECONDS_MAX)
        if shown is None:
            return ""
        found = re.search(r"^seed (\d+) FAILED: (.*)", shown, re.M)
        if found is None:
            raise CheckError(shown)
        return f"{what} {found[1]} ({found[2][:REASON_CHARACTERS_MAX]})"

    return look


def _run(copy: Path, *command: str, seconds_max: float) -> str | None:
    """What a Python module prints when it fails; None when it succeeds. Raises CheckBroken when it takes too long."""
    env = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "1"}
    process = subprocess.Popen(
        [sys.executable, "-m", *command],
        cwd=copy,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    _under_way.add(process)
    try:
        if _ended.is_set():
            raise CheckError("ended")
        shown, _ = process.communicate(timeout=seconds_max)
    except subprocess.TimeoutExpired:
        raise CheckError(f"{' '.join(command)} does not end within {seconds_max} s") from None
    finally:
        _end(process)
        _under_way.remove(process)
    return shown if process.returncode else None


_under_way: set["subprocess.Popen[str]"] = set()
_ended = threading.Event()


def cancel_checks() -> None:
    """End the checks that other threads run, and let them begin no more."""
    _ended.set()
    for process in _under_way.copy():
        _end(process)


def _end(process: "subprocess.Popen[str]") -> None:
    """Kill a check with all that it started, which can outlive it."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    process.wait()
