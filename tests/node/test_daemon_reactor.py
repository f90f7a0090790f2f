"""The daemons' reactor: the work done in one iteration, and its order."""

import re
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.interfaces import IReadDescriptor
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from madkv.client.blocking import BlockingClient
from madkv.rpc.protocol import Priority
from tests import throttling
from tests.processes import ROOT, Process

if sys.platform == "linux":  # trial cannot skip a module while it imports it.
    from twisted.internet.epollreactor import EPollReactor

    from madkv.runtime import epoll as daemon_reactor
    from madkv.runtime.epoll import DaemonReactor
else:
    skip = "epoll requires Linux"
    pytestmark = pytest.mark.skip(skip)

SECONDS_MAX = 10.0


@implementer(IReadDescriptor)
class Reader:
    """A descriptor that stays readable until its bytes are consumed."""

    def __init__(self, case: "DaemonReactorTest", what: str, error: Exception | None = None) -> None:
        self._socket, self._other = socket.socketpair()
        case.addCleanup(self._socket.close)
        case.addCleanup(self._other.close)
        self.again()
        self._case, self.what, self._error = case, what, error
        self.priority = Priority.CLIENT
        case.reactor.addReader(self)
        case.addCleanup(case.reactor.removeReader, self)

    def again(self) -> None:
        """Make one more byte readable."""
        self._other.send(b"x")

    def fileno(self) -> int:
        return self._socket.fileno()

    def logPrefix(self) -> str:
        return "a test"

    def doRead(self) -> None:
        self._socket.recv(1)
        self._case.done.append(self.what)
        if self._error is not None:
            raise self._error

    def connectionLost(self, reason: Failure) -> None:
        self._case.done.append(f"{self.what} is lost: {reason.getErrorMessage()}")


class DaemonReactorTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(daemon_reactor, "ITERATION_SECONDS", SECONDS_MAX)  # never run out of time, even under load
        self.reactor: Any = DaemonReactor()
        self.done: list[str] = []
        self.addCleanup(self._close)

    def _close(self) -> None:
        self.reactor.removeAll()
        for waker in self.reactor._internalReaders:
            waker.connectionLost(None)
        self.reactor._poller.close()

    def test_soon_runs_after_socket_events(self) -> None:
        """This lets the callback batch everything that arrived on the sockets."""
        self.reactor.soon(lambda: self.done.append("soon"))
        Reader(self, "one")
        Reader(self, "other")
        self.reactor.doIteration(SECONDS_MAX)
        self.assertEqual(sorted(self.done[:2]), ["one", "other"])
        self.assertEqual(self.done[2:], ["soon"])

    @throttling.counts("reactor")
    def test_timers_run_between_socket_events_under_load(self) -> None:
        """Heartbeats must go out however many clients are active, and no client may starve."""
        self.patch(daemon_reactor, "ITERATION_SECONDS", 0.0)
        readers = [Reader(self, what) for what in "abcd"]
        for number in range(1, 9):
            self.reactor.callLater(0, self.done.append, "timer")
            self.reactor.doIteration(0)
            self.reactor.runUntilCurrent()
            self.assertEqual((len(self.done), self.done[-1]), (2 * number, "timer"))
            next(reader for reader in readers if reader.what == self.done[-2]).again()
        self.assertEqual(sorted(self.done[:8:2]), ["a", "b", "c", "d"])
        self.assertEqual(self.done[8::2], self.done[:8:2])

    def test_a_cancelled_timer_does_not_wake_the_process(self) -> None:
        waits: list[float] = []

        def poll(seconds: float) -> None:
            """Cancel the first timer during the first poll, and stop the reactor during the second."""
            waits.append(seconds)
            if first.active():
                first.cancel()
            else:
                self.reactor._started = False

        first, second, third = (self.reactor.callLater(seconds, self.fail) for seconds in (1000, 2000, 3000))
        self.reactor._insertNewDelayedCalls()
        second.cancel()
        self.patch(self.reactor, "doPoll", poll)
        self.reactor._started = self.reactor.running = True
        self.reactor.mainLoop()
        self.assertEqual([round(seconds, -2) for seconds in waits], [1000, 3000])
        third.cancel()

    def test_peers_have_priority_over_jobs_and_jobs_over_clients(self) -> None:
        self.patch(daemon_reactor, "ITERATION_SECONDS", 0.0)
        readers = {what: Reader(self, what) for what in "abcde"}
        readers["d"].priority = Priority.JOB
        readers["e"].priority = Priority.PEER
        self.reactor.doIteration(0)
        self.patch(daemon_reactor, "ITERATION_SECONDS", SECONDS_MAX)
        self.reactor.doIteration(0)
        self.assertEqual(self.done, ["a", "b", "e", "d", "c"])

    def test_peer_connections_do_not_starve_clients(self) -> None:
        self.patch(daemon_reactor, "ITERATION_SECONDS", 0.0)
        for what in "ab":
            Reader(self, what)
        urgent = [Reader(self, what) for what in "xy"]
        for reader in urgent:
            reader.priority = Priority.PEER
        for _ in range(6):
            self.reactor.doIteration(0)
            for reader in urgent:
                reader.again()
        self.assertLessEqual({"a", "b"}, set(self.done))

    def test_a_pending_soon_call_prevents_blocking(self) -> None:
        self.reactor.soon(lambda: self.done.append("soon"))
        began = time.monotonic()
        self.reactor.doIteration(None)
        self.assertLess(time.monotonic() - began, SECONDS_MAX)
        self.assertEqual(self.done, ["soon"])

    def test_a_nested_soon_call_runs_in_the_next_iteration(self) -> None:
        """Other users of the reactor run first."""

        def again() -> None:
            self.done.append("once")
            self.reactor.soon(lambda: self.done.append("twice"))

        self.reactor.soon(again)
        self.reactor.doIteration(0)
        self.assertEqual(self.done, ["once"])
        Reader(self, "one")
        self.reactor.doIteration(0)
        self.assertEqual(self.done, ["once", "one", "twice"])

    def test_a_failing_call_does_not_affect_the_others(self) -> None:
        def fail() -> None:
            raise RuntimeError("on purpose")

        self.reactor.soon(fail)
        self.reactor.soon(lambda: self.done.append("soon"))
        self.reactor.doIteration(0)
        self.assertEqual(self.done, ["soon"])
        self.assertEqual(len(self.flushLoggedErrors(RuntimeError)), 1)

    def test_only_the_failing_reader_is_disconnected(self) -> None:
        bad, good = Reader(self, "bad", RuntimeError("on purpose")), Reader(self, "good")
        self.reactor.doIteration(0)
        self.assertEqual(sorted(self.done), ["bad", "bad is lost: on purpose", "good"])
        self.assertEqual(len(self.flushLoggedErrors(RuntimeError)), 1)
        self.assertIn(good, self.reactor.getReaders())
        self.assertNotIn(bad, self.reactor.getReaders())

    def test_a_call_from_a_thread_wakes_the_reactor(self) -> None:
        thread = threading.Thread(target=self.reactor.callFromThread, args=(self.done.append, "from the thread"))
        self.reactor.callWhenRunning(thread.start)
        self.reactor.startRunning(installSignalHandlers=False)
        began = time.monotonic()
        while not self.done:
            self.reactor.doIteration(SECONDS_MAX)
            self.reactor.runUntilCurrent()
        thread.join()
        self.assertLess(time.monotonic() - began, SECONDS_MAX)
        self.assertEqual(self.done, ["from the thread"])

    def test_a_running_reactor_is_not_woken(self) -> None:
        def work() -> None:
            thread = threading.Thread(target=self.reactor.callFromThread, args=(self.done.append, "from the thread"))
            thread.start()
            thread.join()

        self.patch(self.reactor, "wakeUp", lambda: self.done.append("woken"))
        self.reactor.soon(work)
        began = time.monotonic()
        for _ in range(2):
            self.reactor.doIteration(SECONDS_MAX)
        self.assertLess(time.monotonic() - began, SECONDS_MAX)
        self.assertEqual(self.done, ["from the thread"])

    def test_the_loop_notices_timers_that_an_event_resets_or_adds(self) -> None:
        reactor, began = self.reactor, time.monotonic()

        def moved() -> None:
            self.done.append("moved")
            reactor.soon(lambda: reactor.callLater(0, begun))

        def begun() -> None:
            self.done.append("begun")
            reactor.soon(reactor.stop)

        timer = reactor.callLater(SECONDS_MAX, moved)
        reactor.callLater(0, reactor.soon, lambda: timer.reset(0))
        reactor.run(installSignalHandlers=False)
        self.assertLess(time.monotonic() - began, SECONDS_MAX)
        self.assertEqual(self.done, ["moved", "begun"])

    def test_the_clock_is_monotonic(self) -> None:
        self.assertIs(self.reactor.seconds, time.monotonic)


@pytest.mark.gate
def test_a_daemon_without_tls_loads_no_openssl() -> None:
    """Twisted would import OpenSSL if it is installed, which costs a fifth of a daemon's start-up time."""
    script = (
        "import sys, madkv.tap.server, madkv.tap.manager; print(*sys.modules);"
        "from madkv.runtime.reactor import installed_reactor; installed_reactor();"
        "import madkv.rpc.tls; from twisted.internet import ssl; print(ssl.SSL.__name__)"
    )
    done = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True)
    loaded, available = done.stdout.splitlines()
    assert "madkv.runtime.reactor" in loaded.split()
    assert not {"OpenSSL", "cryptography", "service_identity"} & set(loaded.split())
    assert available == "OpenSSL.SSL"


def test_every_private_twisted_name_in_use_is_checked() -> None:
    used = set(re.findall(r"\bself\.(_\w+)", Path(daemon_reactor.__file__).read_text()))
    assert {name for name in used if hasattr(EPollReactor(), name)} == set(daemon_reactor.PRIVATE)


OTHER_TWISTED = """
import importlib.util, sys
from pathlib import Path

# Simulate a Twisted release that has renamed this attribute.
package, module, name = "twisted.internet", {module!r}, {name!r}
spec = importlib.util.find_spec(f"{{package}}.{{module}}")
other = importlib.util.module_from_spec(spec)
source = Path(spec.origin).read_text()
assert name in source
sys.modules[spec.name] = other
exec(compile(source.replace(name, "other" + name), spec.origin, "exec"), other.__dict__)
setattr(sys.modules[package], module, other)
import twisted
twisted.version.major += {years}
from twisted.scripts.twistd import run
sys.argv = ["twistd", "-n", "--pidfile=", "madkv-server", "--in-memory", "--listen", "127.0.0.1:0"]
run()
"""


@pytest.mark.gate
@pytest.mark.parametrize(
    ("module", "name", "years"),
    [("base", "_newTimedCalls", 0), ("epollreactor", "_selectables", 0), ("base", "_topHandler", 1)],
)
def test_a_daemon_falls_back_on_an_unknown_twisted_release(module: str, name: str, years: int) -> None:
    script = OTHER_TWISTED.format(module=module, name=name, years=years)
    with Process([sys.executable, "-c", script]) as server:
        address = server.wait_for(r"serving clients on (\S+)")[1]
        with BlockingClient(address) as client:
            client.put(b"k", b"v")
            assert client.get(b"k") == b"v"
        assert server.stop() == 0
        assert "reactor class: twisted.internet.epollreactor.EPollReactor" in server.output
        assert "heartbeats have no priority" in server.output


def test_the_reactor_accepts_every_twisted_release_that_can_be_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    (first_refused,) = re.findall(r'"Twisted>=[\d.]+,<(\d+)"', (ROOT / "setup.py").read_text())
    monkeypatch.setattr(daemon_reactor, "version", SimpleNamespace(major=int(first_refused) - 1, minor=12))
    assert isinstance(daemon_reactor.epoll_reactor(), daemon_reactor.DaemonReactor)


TAC = """
{first_import}
from twisted.application import internet, service
from madkv.tap import server as tap

application = service.Application("shop")
ticks = iter(range(10**9))
internet.TimerService(0.05, lambda: print("tick", next(ticks))).setServiceParent(application)
options = tap.Options()
options.parseOptions(["--in-memory", "--listen", "127.0.0.1:0"])
tap.makeService(options).setServiceParent(application)
"""


@pytest.mark.gate
@pytest.mark.parametrize("first_import", ["", "from twisted.internet import reactor"])
def test_a_server_runs_beside_a_timer_in_a_tac_file(tmp_path: Path, first_import: str) -> None:
    (tac := tmp_path / "shop.tac").write_text(TAC.format(first_import=first_import))
    with Process([Path(sys.executable).with_name("twistd"), "-n", "--pidfile=", "-y", tac]) as server:
        with BlockingClient(server.wait_for(r"serving clients on (\S+)")[1]) as client:
            assert client.get(b"k") is None
        server.wait_for("tick 3")
        assert server.stop() == 0
        assert ("heartbeats have no priority" in server.output) == bool(first_import)
