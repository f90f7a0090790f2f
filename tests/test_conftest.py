"""The suite's own rules: leftovers fail a test, and no process outlives a run."""

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.processes import STOP_SECONDS_MAX
from tests.waiting import wait_until
from tools.check.__main__ import ON_TWO_CORES

CULPRITS = """
import socket

import pytest_twisted
from twisted.internet import defer, endpoints, protocol, reactor

@pytest_twisted.ensureDeferred
async def test_aborted_connection():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        endpoint = endpoints.TCP4ClientEndpoint(reactor, *listening.getsockname())
        connection = await endpoints.connectProtocol(endpoint, protocol.Protocol())
    connection.transport.abortConnection()

def test_stopped_connection_attempt():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        reactor.connectTCP(*listening.getsockname(), protocol.ClientFactory(), timeout=None).stopConnecting()

def test_running_connection_attempt():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        reactor.connectTCP(*listening.getsockname(), protocol.ClientFactory(), timeout=None)

def test_call_that_is_due():
    reactor.callLater(0, print)

def test_delayed_call():
    reactor.callLater(3600, print)

def test_unhandled_failure():
    defer.fail(ValueError("nobody looked"))

def test_in_a_cycle():
    deferred = defer.Deferred()
    deferred.itself = deferred
    deferred.errback(KeyError("in a cycle"))

def test_expected(logged_failures):
    defer.fail(ValueError("expected"))
    assert len(logged_failures) == 1
    logged_failures.clear()

def test_clean():
    defer.fail(ValueError("handled")).addErrback(lambda failure: None)
"""

pytest_plugins = ["pytester"]


@pytest.mark.slow
def test_leftovers_fail_a_test(pytester: pytest.Pytester) -> None:
    pytester.makeconftest((Path(__file__).parent / "conftest.py").read_text())
    pytester.makepyfile(CULPRITS)
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=9, errors=5)
    result.stdout.fnmatch_lines(["*left scheduled*", "*nobody looked*", "*in a cycle*"])


HANGS = """
import subprocess, sys
from pathlib import Path

import pytest, pytest_twisted
from twisted.internet.defer import Deferred

@pytest.fixture
def processes():
    child = subprocess.Popen(["sleep", "600"], env={})
    daemon = subprocess.check_output("sleep 600 >/dev/null 2>&1 & echo $!", shell=True, start_new_session=True)
    with Path("pids").open("a") as pids:
        print(child.pid, int(daemon), file=pids)

@pytest.mark.timeout(0.5, func_only=True)
@pytest_twisted.ensureDeferred
async def test_waits_for_the_reactor(processes):
    await Deferred()
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), (*ON_TWO_CORES, "-n", "1")], ids=["alone", "in a worker"])
def test_a_hung_test_is_stopped_once_and_its_processes_with_it(pytester: pytest.Pytester, options) -> None:
    pytester.makeconftest((Path(__file__).parent / "conftest.py").read_text())
    pytester.makepyfile(HANGS)
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider", *options, timeout=120)
    pids = list(map(int, (pytester.path / "pids").read_text().split()))
    survivors = list(filter(is_sleeping, pids))
    for pid in survivors:
        psutil.Process(pid).kill()
    assert (result.ret, len(pids), survivors) == (1, 2, [])
    result.stderr.fnmatch_lines(["FAILED *::test_waits_for_the_reactor - still running after 0.5 s"])


WAITS = """
import subprocess, time
from pathlib import Path

from tests.processes import ServerProcess

def test_waits():
    daemon = subprocess.check_output("sleep 600 >/dev/null 2>&1 & echo $!", shell=True, start_new_session=True)
    server = ServerProcess()
    Path("written").write_text(f"{server.pid} {int(daemon)}")
    Path("written").rename("pids")
    time.sleep(600)  # until the run is interrupted
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "number"),
    [((), signal.SIGINT), ((*ON_TWO_CORES, "-n", "1"), signal.SIGKILL)],
    ids=["alone-SIGINT", "in a worker-SIGKILL"],
)
def test_an_interrupted_run_leaves_no_process_behind(pytester: pytest.Pytester, options, number) -> None:
    pytester.makeconftest((Path(__file__).parent / "conftest.py").read_text())
    pytester.makepyfile(WAITS)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *options]
    with subprocess.Popen(command, cwd=pytester.path, stdin=subprocess.DEVNULL) as run:

        def has_started() -> bool:
            assert run.poll() is None
            return (pytester.path / "pids").exists()

        wait_until(has_started)
        started = {*psutil.Process(run.pid).children(recursive=True)}
        started |= {psutil.Process(int(pid)) for pid in (pytester.path / "pids").read_text().split()}
        run.send_signal(number)
    # They are not our children, so we can only poll.
    wait_until(
        lambda: not any(map(is_alive, started)), lambda: list(filter(is_alive, started)), seconds=STOP_SECONDS_MAX
    )


def is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


COSTLY = """
import subprocess, sys

def test_cheap():
    pass

def test_costly_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"], check=True)
"""


@pytest.mark.slow
def test_a_run_lists_its_costly_tests(pytester: pytest.Pytester) -> None:
    pytester.makeconftest((Path(__file__).parent / "conftest.py").read_text())
    pytester.makepyfile(COSTLY)
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider", *ON_TWO_CORES, "-n", "1")
    result.stdout.re_match_lines([r"=+ costliest tests, of \d+ s of CPU time", r" +[\d.]+ s  \S+::test_costly_child$"])


def is_sleeping(pid: int) -> bool:
    """A killed process may still be runnable for a moment, or be a zombie."""
    try:
        return psutil.Process(pid).status() in (psutil.STATUS_SLEEPING, psutil.STATUS_STOPPED)
    except psutil.NoSuchProcess:
        return False
