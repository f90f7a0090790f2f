"""The child processes of a machine with `--partitions`: starts one `child` for each partition, and supervises them.

A child is never restarted. If one exits, so does the machine, and its supervisor restarts it as a whole. So a machine
fails as a unit, and every start goes through the start-up decision. Only in a spread store do children come and go.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any

import attrs
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.protocol import Factory
from twisted.internet.threads import deferToThread

from madkv.errors import Rejected
from madkv.machine.pipe import Dropped, Exit, Pipe, Poll, Reload, Report, Scrape, Scraped, Start
from madkv.monitor.probes import STARTING
from madkv.node.environment import STOP_SECONDS_MAX
from madkv.node.process import EXIT_FAILED, Process
from madkv.system.processes import stop_processes

POLL_SECONDS = 0.5
UNREADY_POLL_SECONDS = 0.1
"""The pause between a report and the next poll, for a server that is ready and for one that is not."""
SILENT_SECONDS_MAX = 5.0
"""How long a child may take to respond to a poll before both probes fail."""
SCRAPE_SECONDS_MAX = 1.0
"""How long a scrape waits for a child. After that, it omits the child's metrics."""
SIGNAL_SECONDS = 0.1
"""After a signal has stopped a child, how long the parent waits before it reports that and exits.

A terminal or systemd signals all processes, so the parent's own signal may be about to arrive.
"""


def spawn(process: Process, pipe: Pipe, node: str, log_options: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start a child process, and connect `pipe` to it. Raises OSError.

    The child stays in this process group, so that job control applies to the whole machine.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.setblocking(False)
        child = subprocess.Popen(
            [sys.executable, "-P", "-m", "madkv.machine.child", node, str(os.getpid()), *log_options],
            stdin=theirs.fileno(),
            stdout=subprocess.DEVNULL,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},  # It must import the same MadKV.
        )
        factory = Factory.forProtocol(lambda: pipe)
        factory.noisy = False
        process.reactor.adoptStreamConnection(ours.fileno(), socket.AF_UNIX, factory)
    return child


@attrs.define(eq=False, slots=False)
class Child(Pipe):
    """The parent's end of the pipe to one child."""

    _process: Process
    _start: Start
    _poll: Callable[[], Poll]
    """Returns the next poll."""
    _former_seen: Callable[[str, str], object]
    """Receives each item of `Report.former_seen`."""
    _dropped: Callable[[int], object]
    """As for ClusteredServer."""
    _refuses: Callable[[int, str], bool]
    """If the child fails, receives the partition and the reason. Returns whether the machine can go on without it."""

    def __attrs_post_init__(self) -> None:
        self._is_released = False
        self.setup = self._start.setup
        self.report = Report([STARTING], [])
        """The last report."""
        self._polled_at: float | None = None  # when the unanswered poll was sent, unless it is the first
        self._next_poll: IDelayedCall | None = None
        self._scrapes: list[Deferred[list[Any]]] = []

    def spawn(self, log_options: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start the child's process, and return it. Raises OSError."""
        self.handle = spawn(self._process, self, self.setup.node, log_options)
        return self.handle

    def connectionMade(self) -> None:
        """Start the server."""
        self.send(self._start)
        self.send(self._poll())

    def message_received(self, message: object) -> None:
        """Handle a message."""
        process = self._process
        if self._is_released:
            return
        if isinstance(message, Report):
            self.report, self._polled_at = message, None
            for cluster, where in message.former_seen:
                self._former_seen(cluster, where)
            seconds = UNREADY_POLL_SECONDS if message.not_ready else POLL_SECONDS
            self._next_poll = process.reactor.callLater(seconds, self._poll_again)
        elif isinstance(message, Scraped):
            scrapes, self._scrapes = self._scrapes, []
            for scrape in scrapes:
                if not scrape.called:  # It may have timed out.
                    scrape.callback(message.metrics)
        elif isinstance(message, Dropped):
            self._dropped(self.setup.partition)
        elif isinstance(message, Exit) and message.is_removed:
            process.leave(message.why)
        elif isinstance(message, Exit) and self._refuses(self.setup.partition, message.why):
            pass
        elif isinstance(message, Exit) and not process.status:  # Otherwise a reason has been printed already.
            process.fail(Rejected(message.why))

    def release(self) -> None:
        """Kill the child, without ending the machine."""
        self._is_released = True
        self.handle.kill()
        self.handle.wait()

    def _poll_again(self) -> None:
        if not self._process.is_stopping:
            self._polled_at = self._process.reactor.seconds()
            self.send(self._poll())

    def connectionLost(self, *reason: Any) -> None:
        """Shut the machine down, because the child has exited."""
        process, node = self._process, self.setup.node
        if self._next_poll is not None and self._next_poll.active():
            self._next_poll.cancel()
        if process.is_stopping or self._is_released:
            return
        status = self.handle.wait()
        if status == 0:
            process.reactor.callLater(SIGNAL_SECONDS, process.leave, f"a signal has stopped the process of {node}", 0)
        else:
            how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
            if not self._refuses(self.setup.partition, f"its process {how}"):
                process.leave(f"the process of {node} {how}", EXIT_FAILED)

    def reasons(self, reported: list[str]) -> list[str]:
        """Return reasons from the last report, prefixed with the node's name, unless that report is outdated."""
        seconds = 0.0 if self._polled_at is None else self._process.reactor.seconds() - self._polled_at
        if seconds > SILENT_SECONDS_MAX:
            reported = [f"its process has not responded for {seconds:.0f} s"]
        return [f"{self.setup.node}: {reason}" for reason in reported]

    def scrape(self) -> Deferred[list[Any]]:
        """Return the child's metric families; none if it does not respond in time."""
        if not self._scrapes:  # Requests must not pile up for a child that is stuck.
            self.send(Scrape())
        scrape: Deferred[list[Any]] = Deferred()
        self._scrapes = [*(each for each in self._scrapes if not each.called), scrape]
        return scrape.addTimeout(SCRAPE_SECONDS_MAX, self._process.reactor, lambda result, seconds: [])


class Children(Service):
    """All children of a machine. They run while this service does."""

    def __init__(self, children: Sequence[Child], log_options: Sequence[str]) -> None:
        """`log_options` are the last arguments of `madkv.machine.child`."""
        self.all = list(children)
        self._log_options = log_options
        self._handles: list[subprocess.Popen[bytes]] = []

    @property
    def names(self) -> list[str]:
        """The names of the children's servers."""
        return [child.setup.node for child in self.all]

    def add(self, child: Child) -> None:
        """Start one more child. Raises OSError."""
        self._handles.append(child.spawn(self._log_options))
        self.all.append(child)

    def remove(self, partition: int) -> None:
        """Kill the child of a partition, if there is one, and wait until it has exited."""
        for child in [child for child in self.all if child.setup.partition == partition]:
            child.release()
            self.all.remove(child)
            self._handles.remove(child.handle)

    def startService(self) -> None:
        """Start the children. Raises OSError."""
        super().startService()
        for child in self.all:
            self._handles.append(child.spawn(self._log_options))

    def stopService(self) -> Deferred[bool]:
        """Let the children transfer leadership and exit. Kill those that take too long."""
        super().stopService()
        return deferToThread(stop_processes, self._handles, signal.SIGTERM, STOP_SECONDS_MAX)

    def kill(self) -> None:
        """Kill the children, and wait until they have exited."""
        stop_processes(self._handles, signal.SIGKILL, STOP_SECONDS_MAX)

    def reload_certificates(self) -> None:
        """Tell the children to read the certificates again."""
        for child in self.all if self._handles else ():
            child.send(Reload())

    def not_ready(self) -> list[str]:
        """Return the reasons why any server is not ready."""
        return [reason for child in self.all for reason in child.reasons(child.report.not_ready)]

    def unhealthy(self) -> list[str]:
        """Return the reasons why any server is unhealthy."""
        return [reason for child in self.all for reason in child.reasons(child.report.unhealthy)]

    async def metrics(self) -> dict[str, list[Any]]:
        """Return the metric families of each child, by group."""
        scrapes = {child.setup.group: child.scrape() for child in self.all}
        return {group: await scrape for group, scrape in scrapes.items()}
