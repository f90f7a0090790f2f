"""What holds for every test under pytest."""

import gc
import re
import resource
import signal
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from twisted.internet import reactor
from twisted.logger import LogEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

if TYPE_CHECKING:
    from tests.processes import ServerProcess, StoreProcess

UNMEASURED = (
    "tests.bench.",
    "tests.e2e.",
    "tests.fuzzing.",
    "tests.tools.test_cluster_runs",
    "tests.tools.test_fuzz",
    "tests.tools.test_testcases",
)
"""Modules whose tests start hundreds of processes. Others start the same programs, and coverage is measured there: it
makes a process start in 0.6 s of processor time rather than in 0.4.
"""


@pytest.fixture(scope="module", autouse=True)
def _processes_are_measured_where_few_are_started(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.module.__name__.startswith(UNMEASURED):
            patch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)
        yield


MEMORY_BYTES_MAX = 10 << 30
"""The address space for data of a test process, and of each process that it starts. A test that takes more fails.

The stacks of threads count whole, and some tests have hundreds of threads."""


def pytest_configure(config: pytest.Config) -> None:
    """Limit memory (files that are mapped, such as those of LMDB, do not count), and let children hear signals.

    Processes that a shell starts in the background ignore some signals, and so would those that the tests start."""
    for each in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(each) is signal.SIG_IGN:
            signal.signal(each, lambda *_: None)
    _, most = resource.getrlimit(resource.RLIMIT_DATA)
    soft = MEMORY_BYTES_MAX if most == resource.RLIM_INFINITY else min(MEMORY_BYTES_MAX, most)
    resource.setrlimit(resource.RLIMIT_DATA, (soft, most))
    if hasattr(config, "workerinput"):
        _import_tests(config, int(config.workerinput["workerid"].removeprefix("gw")), config.workerinput["workercount"])


def _import_tests(config: pytest.Config, worker: int, workers: int) -> None:
    """Import all test modules, each worker from another one on.

    In a new clone, Python must compile them. If all workers began with the same one, each would compile everything.
    """
    here = Path(__file__).parent
    paths = [path for path in sorted(here.rglob("test_*.py")) if not pytest_ignore_collect(path, config)]
    first = len(paths) * worker // workers
    for path in paths[first:] + paths[:first]:
        with suppress(Exception, pytest.skip.Exception):  # the collection imports it again, and reports this
            import_module(".".join(path.relative_to(here.parent).with_suffix("").parts))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import modules of which all tests are `full` if those do not run: it takes seconds in each worker."""
    if "not full" not in config.option.markexpr or collection_path.suffix != ".py":
        return None
    return re.search(r"^pytestmark = .*\bpytest\.mark\.full\b", collection_path.read_text(), re.M) is not None or None


@pytest.fixture(scope="module", autouse=True)
def _collection_is_quick() -> None:
    """Set aside what the imports and earlier modules left, so that the collection after each test takes no time."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def logged_failures(request: pytest.FixtureRequest) -> Iterator[list[LogEvent]]:
    """Fail a test that leaves a delayed call, or a failure that nobody looked at.

    pytest-twisted lets both pass. A Deferred reports a failure nobody handled when it is collected, hence the
    collection. A test that expects failures in the log looks at this list and clears it; trial's own test cases have
    `flushLoggedErrors` for that, and fail by themselves.
    """
    failures: list[LogEvent] = []

    def observe(event: LogEvent) -> None:
        if event.get("log_failure") is not None:
            failures.append(event)

    is_trial_case = isinstance(request.instance, SynchronousTestCase)
    clock: Any = reactor
    before = set(map(id, clock.getDelayedCalls()))
    globalLogPublisher.addObserver(observe)
    try:
        yield failures
        gc.collect()
    finally:
        globalLogPublisher.removeObserver(observe)
    left = [call for call in clock.getDelayedCalls() if id(call) not in before]
    described = [str(call) for call in left]
    for call in left:
        call.cancel()
    assert not left, f"left scheduled: {described}"
    if failures and not is_trial_case:
        tracebacks = [event["log_failure"].getTraceback() for event in failures]
        pytest.fail("failures that nobody looked at:\n" + "\n".join(tracebacks), pytrace=False)


@pytest.fixture(scope="session")
def server() -> Iterator["ServerProcess"]:
    """One real server for all tests that do not mind the pairs of others."""
    from tests.processes import ServerProcess

    with ServerProcess() as process:
        yield process


@pytest.fixture(scope="session")
def durable_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator["StoreProcess"]:
    """What `madkv start` runs, for the programs that users read and copy."""
    from tests.processes import StoreProcess

    with StoreProcess(tmp_path_factory.mktemp("store")) as process:
        yield process


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry sooner, for tests that break many connections, or wait for many refusals."""
    from madkv.client.core import retry

    monkeypatch.setattr(retry, "RETRY_SECONDS_MIN", 0.001)
    monkeypatch.setattr(retry, "RETRY_SECONDS_MAX", 0.01)


@pytest.fixture
def signals_as_before() -> Iterator[None]:
    """For tests of tools in this very process, which hear interrupts in their own way."""
    before = {each: signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for each, handler in before.items():
        signal.signal(each, handler)
