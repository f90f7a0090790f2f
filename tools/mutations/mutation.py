"""Applies a mutation to a copy of the project, and runs checks until one catches it."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

import attrs

ROOT = Path(__file__).resolve().parents[2]
DOES_NOT_FIT = "DOES NOT FIT THE CODE ANY MORE"
TESTS_SECONDS_MAX = 600
SEARCH_SECONDS_MAX = 1800
SEEDS = 2000
REASON_CHARACTERS_MAX = 90
FAILED_TEST = r"^(?:FAILED|ERROR) tests/(?:\w+/)?test_(\w+)\.py::(?:(\w+)::)?(\w+(?:\[\S+\])?)"
"""Captures the file, the optional test class and the test from pytest's summary. Some classes have only `runTest`."""

Mutation = tuple[str, str, list[tuple[str, str]]]
"""A name, a file relative to the suite's package, and (old, new) replacements. Each old text must occur exactly
once.
"""
ByTitle = dict[str, list[Mutation]]
"""Mutations under their titles. A title names the class of bug that its mutations introduce."""


@attrs.frozen
class Verdict:
    """The result for one mutation: the check that caught it, or why none did."""

    caught_by: str
    why_not: str = "NOT CAUGHT"

    def __str__(self) -> str:
        return self.caught_by or self.why_not


Step = Callable[[Path], str]
"""Checks a copy of the project, and returns a description of the failure, or ""."""


@attrs.frozen
class MutationSuite:
    """The mutations for one area of the code, and the checks that must catch them.

    Their files are relative to `package`. `tests` run in order until one fails; `search` runs if none did.
    """

    name: str
    package: str
    by_title: ByTitle
    tests: tuple[Step, ...]
    search: Step | None = None

    @property
    def mutations(self) -> list[Mutation]:
        """The mutations of all titles."""
        return [mutation for group in self.by_title.values() for mutation in group]

    def title_of(self, mutation: Mutation) -> str:
        """Return the title of one of this suite's mutations."""
        return next(title for title, group in self.by_title.items() if mutation in group)

    def judge(self, copy: Path, mutation: Mutation) -> Verdict:
        """Apply a mutation to a copy of the project, run the checks, and revert it."""
        _, file, changes = mutation
        path = copy / self.package / file
        original = path.read_text()
        text = mutated(original, changes)
        if text is None:
            return Verdict("", DOES_NOT_FIT)
        rewrite(path, text)
        try:
            caught_by = self.run_tests(copy) or (self.search(copy) if self.search else "")
        except CheckError as error:
            return Verdict("", f"THE CHECK BROKE DOWN: {str(error).strip()[-REASON_CHARACTERS_MAX:]}")
        finally:
            rewrite(path, original)
        return Verdict(caught_by)

    def run_tests(self, copy: Path) -> str:
        """Return the first test that fails in a copy of the project, or ""."""
        return next((found for found in (step(copy) for step in self.tests) if found), "")


class CheckError(Exception):
    """A check could not reach a verdict, so it says nothing about the mutation."""


def mutated(original: str, changes: Iterable[tuple[str, str]]) -> str | None:
    """Return the mutated text, or None if the mutation does not apply."""
    text = original
    for old, new in changes:
        if text.count(old) != 1:
            return None
        text = text.replace(old, new)
    return text


def rewrite(path: Path, text: str) -> None:
    """Replace a source file in a copy of the project, so that Python compiles it again."""
    path.write_text(text)
    # Bytecode counts as current if its source has the same size and second, as two mutations of one file may.
    os.utime(path, (0, zlib.crc32(text.encode()) >> 1))


def copy_project(to: Path) -> None:
    """Copy what the checks need, including bytecode caches: Python recompiles only the mutated file."""
    for name in ("madkv", "tools", "tests", "docs"):
        shutil.copytree(ROOT / name, to / name)
    shutil.copy(ROOT / "pyproject.toml", to)


def tests(*arguments: str) -> Step:
    """Return a step that runs pytest and names the first failing test."""

    def step(copy: Path) -> str:
        options = ("-q", "-p", "no:cacheprovider", "--tb=no", "--exitfirst", "--stage=all")
        output = _run(copy, "pytest", *options, *arguments, seconds_max=TESTS_SECONDS_MAX)
        if output is None:
            return ""
        failed = re.search(FAILED_TEST, output, re.M)
        if failed is None:
            raise CheckError(output)
        file, case, test = failed.groups()
        return f"{file}.{case if test == 'runTest' else test.removeprefix('test_')}"

    return step


def search(module: str, what: str, first: int = 0) -> Step:
    """Return a step that runs a module on seeds from `first` upwards, and reports the first failing seed."""

    def step(copy: Path) -> str:
        output = _run(copy, module, str(first), str(first + SEEDS), seconds_max=SEARCH_SECONDS_MAX)
        if output is None:
            return ""
        found = re.search(r"^seed (\d+) FAILED: (.*)", output, re.M)
        if found is None:
            raise CheckError(output)
        return f"{what} {found[1]} ({found[2][:REASON_CHARACTERS_MAX]})"

    return step


def _run(copy: Path, *command: str, seconds_max: float) -> str | None:
    """Run a Python module. Return its output if it fails, or None. Raises CheckError on a timeout."""
    env = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": ""}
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
    _running.add(process)
    try:
        if _cancelled.is_set():
            raise CheckError("cancelled")
        output, _ = process.communicate(timeout=seconds_max)
    except subprocess.TimeoutExpired:
        raise CheckError(f"{' '.join(command)} did not finish within {seconds_max} s") from None
    finally:
        _kill(process)
        _running.remove(process)
    return output if process.returncode else None


_running: set["subprocess.Popen[str]"] = set()
_cancelled = threading.Event()


def cancel_checks() -> None:
    """Kill the checks running in other threads, and prevent new ones from starting."""
    _cancelled.set()
    for process in _running.copy():
        _kill(process)


def _kill(process: "subprocess.Popen[str]") -> None:
    """Kill a check's whole process group, since its children can outlive it."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    process.wait()
