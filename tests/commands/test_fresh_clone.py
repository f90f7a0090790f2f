"""Runs every recipe and documented command in a fresh clone that has only the declared package set installed.

`--stage=stress` selects the recipes that inject faults, and `--stage=commands` all other commands.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from justmod.bootstrap import SETS
from tests.commands.installation import pip_install, run, user_environment
from tests.commands.invocations import Case, cases
from tests.needs import need
from tools.common.checkout import copy_checkout

# The first test of a package set also waits for its installation.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CONCURRENCY = 4
FAULT_CONCURRENCY = 2
"""Each fault run keeps a core busy. Starved of CPU time, its nodes would suffer more faults than it has injected."""
SECONDS_MAX = 600
SANDBOX = Path(__file__).with_name("sandbox.sh")
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 6 << 30


class Runner:
    """Installs successive package sets into one clone. Each set's cases run in a snapshot of the clone, while the next
    set is installed.
    """

    def __init__(self, root: Path, selected: list[Case], installer: Executor, pool: Executor) -> None:
        self._root = root
        self._clone = root / "clone"
        self._selected = selected
        self._pool = pool
        self._results: dict[Case, Future[subprocess.CompletedProcess[str]]] = {}
        copy_checkout(self._clone)
        package_sets = dict.fromkeys(case.package_set for case in selected)
        self._started = {name: installer.submit(self._start, name) for name in package_sets}

    def result(self, case: Case) -> subprocess.CompletedProcess[str]:
        self._started[case.package_set].result()
        return self._results[case].result()

    def _start(self, package_set: str) -> None:
        if package_set not in SETS:  # These share an environment outside the clone.
            wait(self._results.values())
        prefix = self._install(package_set)
        run("cp", "--archive", "--link", self._clone, snapshot := self._root / f"with-{package_set}", cwd=self._root)
        for case in self._selected:
            if case.package_set == package_set:
                self._results[case] = self._pool.submit(self._run, case, prefix, snapshot)

    def _install(self, package_set: str) -> Path:
        if package_set not in SETS:
            requirement = "." if package_set == "plain" else f".[{package_set}]"
            pip_install(self._root / "venv", requirement, "--no-compile")  # `_run` keeps the bytecode elsewhere
            return self._root / "venv"
        run("justmod/python", f"--with={package_set}", "-c", "", cwd=self._clone)
        installed = (self._clone / ".venv/ready").read_text().split()[-1]
        assert installed == package_set, "the cases must run in the order of their package sets"
        return self._clone / ".venv"

    def _run(self, case: Case, prefix: Path, snapshot: Path) -> subprocess.CompletedProcess[str]:
        environment = user_environment()
        environment["PATH"] = f"{prefix}/bin:{environment['PATH']}"
        # Without a shared bytecode cache, each sandbox would compile the project again.
        environment["PYTHONPYCACHEPREFIX"] = str(self._root / "bytecode")
        if case.package_set not in SETS:
            environment["PYTHONSAFEPATH"] = "1"  # import the installed MadKV, not the working directory's
        with tempfile.TemporaryDirectory(prefix="madkv-") as sandbox:
            return subprocess.run(
                [*UNSHARE, "bash", SANDBOX, snapshot, self._clone, sandbox, case.script],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="backslashreplace",
                timeout=SECONDS_MAX,
                check=False,
            )


def fits_in_memory() -> bool:
    """Return whether the installations can be kept in memory. Deleting their files from a disk can take minutes."""
    if not MEMORY.is_dir() or os.statvfs(MEMORY).f_flag & os.ST_NOEXEC:
        return False
    return shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN


@pytest.fixture(scope="module")
def runner(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runner]:
    need("git", "network namespaces", "compiler")
    parent = MEMORY if fits_in_memory() else tmp_path_factory.getbasetemp()
    root = Path(tempfile.mkdtemp(prefix="madkv-commands-", dir=parent))
    selected = [item.callspec.params["case"] for item in request.session.items if item.path == Path(__file__)]
    concurrency = FAULT_CONCURRENCY if any(case.is_fault_run for case in selected) else CONCURRENCY
    installer, pool = ThreadPoolExecutor(1), ThreadPoolExecutor(concurrency)
    try:
        yield Runner(root, selected, installer, pool)
    finally:
        installer.shutdown(cancel_futures=True)
        pool.shutdown(cancel_futures=True)
        shutil.rmtree(root)


def check(done: subprocess.CompletedProcess[str]) -> None:
    assert done.returncode == 0, done.stdout
    # A child process may crash without changing the exit status.
    assert "Traceback (most recent call last)" not in done.stdout and "No module named" not in done.stdout, done.stdout


@pytest.mark.parametrize(
    "case", [case for case in cases() if not case.is_fault_run], ids=lambda case: f"{case.package_set}: {case.name}"
)
def test_the_command_works_with_its_declared_packages(case: Case, runner: Runner) -> None:
    if "bench::gateway" in case.name:
        need("redis-server", "redis-tools")
    if "bench::conditions" in case.name:
        need("FUSE")
    check(runner.result(case))


@pytest.mark.parametrize("case", [case for case in cases() if case.is_fault_run], ids=lambda case: case.name)
def test_the_fault_run_passes(case: Case, runner: Runner) -> None:
    need("history")
    done = runner.result(case)
    check(done)
    assert re.search(r" result: PASSED$", done.stdout, re.M) and "Skipped: " not in done.stdout, done.stdout
