"""The process in which nodes run: its signals, log, certificate and limits, and how it ends.

A process ends in one of these ways:

* After SIGTERM or Ctrl-C, it shuts down within STOP_SECONDS_MAX and exits with status 0.
* After its machine was removed from the cluster, it prints one line, shuts down in the same way, and `status` is 3.
* If its options or its directory are wrong, it prints one line on stderr and exits with status 1. Nothing has changed.
* After a failure, such as a failed commit, it prints one line and exits with status 1 at once. It sends nothing more,
  neither to clients nor to peers, since its state may be wrong.
"""

import logging
import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from twisted.application.service import MultiService
from twisted.internet.protocol import Factory
from twisted.logger import ILogObserver, Logger, LogLevel
from twisted.python.failure import Failure

from madkv.addresses import show_address
from madkv.errors import MadKVError
from madkv.limits import CONNECTIONS_MAX, CONNECTIONS_MIN, FILES_RESERVED, TLS_CONNECTIONS_MAX
from madkv.monitor.option import http_port
from madkv.node.logs import last_line, observe, observer_of
from madkv.node.options import NodeOptions
from madkv.rpc.mux import Mux
from madkv.tls import TLSFiles, span

if TYPE_CHECKING:
    from madkv.node.node import Node
    from madkv.rpc.tls import Credentials  # at run time, OpenSSL is imported only with TLS

STOP_SECONDS_MAX = 4.0
"""How long a shutdown may take. After that the process exits: everything that was acknowledged is on disk."""
EXIT_FAILED = 1
EXIT_REMOVED = 3
OPEN_MAX = 10_240
"""The number of open files that macOS allows to every process."""


class _ToDaemonLog(logging.Handler):
    """Passes on log records of modules that do not use Twisted, such as those of the store."""

    def emit(self, record: logging.LogRecord) -> None:
        """Log one record."""
        level = LogLevel.error if record.levelno > logging.WARNING else LogLevel.warn
        Logger(record.name).emit(level, "{text}", text=record.getMessage())


_TO_DAEMON_LOG = _ToDaemonLog(logging.WARNING)


class Process(MultiService):
    """What a process has once, whichever nodes run in it. It starts them in their order, and all end together."""

    log = Logger()

    def __init__(
        self,
        program: str,
        nodes: Sequence["Node"],
        tls_files: TLSFiles | None = None,
        observer: ILogObserver | None = None,
    ) -> None:
        """Prepare the process of these nodes. It opens no file or port yet.

        `program` begins the line with which it ends. `observer` is for the log of twistd's application.
        """
        super().__init__()
        self.reactor = nodes[0].reactor
        self.program = program
        self.tls_files = tls_files
        self.tls: Credentials | None = None
        """The credentials for all connections, set before the nodes start; None without TLS."""
        self.enrol_factory: Factory | None = None
        """Answers those whose certificate no CA has issued: see `Credentials.enrol_factory`."""
        self.sign: Callable[[], object] = lambda: None
        """Makes the certificate that `reload_certificates` reads, if this process does that itself."""
        self.connections_max = CONNECTIONS_MAX if self.tls_files is None else TLS_CONNECTIONS_MAX
        """The limit of connections of clients. It is reduced if the system allows fewer open files."""
        self.nodes = nodes
        self._observer = observer
        self._is_ending = False
        self.status = 0
        """The exit status after a shutdown in order."""
        for node in nodes:
            node.process = self
            node.setServiceParent(self)

    # --- Failures ---------------------------------------------------------------------------------------------------

    def refuse(self, why: str) -> NoReturn:
        """End the process before it has begun to work. Only a node that starts may call this."""
        self._complain(why)
        raise SystemExit(EXIT_FAILED)

    def fail(self, error: Exception) -> None:
        """End the process at once with one line and status 1. It sends nothing more to clients or peers.

        Acknowledged writes are safe, but a replica whose state may be wrong must not answer any more. An exception that
        is not a MadKVError is a bug, so its traceback is logged, too.
        """
        if isinstance(error, MadKVError):
            self._complain(str(error))
        else:
            self.log.failure("an unexpected failure ends the process", Failure(error))
            self._complain(f"{self._display_name} cannot continue: {type(error).__name__}: {error}")
        # Do not stop the reactor: it would first send what is waiting on connections, and make calls that are due.
        for stream in (sys.__stdout__, sys.__stderr__):
            if stream is not None:
                try:
                    stream.flush()
                except OSError:
                    pass
        os._exit(EXIT_FAILED)

    def _complain(self, why: str) -> None:
        """Print one line on stderr in the foreground, or log it in the background.

        `sys.stderr` would not do: twistd has replaced it by its log, which would put a date before the line.
        """
        try:
            if is_in_background():
                self.log.critical("{why}", why=why)
            else:
                print(last_line(self.program, why), file=sys.__stderr__, flush=True)
        except OSError:
            pass

    def leave(self, why: str) -> None:
        """Shut down, with one line, because the cluster does not count on this machine any more."""
        if self.running and not self._is_ending:
            self._is_ending = True
            self._complain(why)
            self.status = EXIT_REMOVED
            _end_soon(self.status)
            self.reactor.stop()

    # --- For twistd -------------------------------------------------------------------------------------------------

    def setServiceParent(self, parent: Any) -> None:
        """Give twistd's application the observer of the log."""
        observe(parent, self._observer)
        super().setServiceParent(parent)

    def startService(self) -> None:
        """Prepare the process, then start the nodes and the HTTP port."""
        # DaemonReactor uses this clock anyway; other reactors use one that can be set back.
        assert not self.reactor.getDelayedCalls()
        self.reactor.seconds = time.monotonic
        logging.getLogger("madkv").addHandler(_TO_DAEMON_LOG)
        self._fit_into_file_limit()
        self._take_signals()
        self._read_certificates()
        super().startService()

    @property
    def _display_name(self) -> str:
        return " and ".join(node.display_name for node in self.nodes)

    def _read_certificates(self) -> None:
        if self.tls_files is not None:
            from madkv.rpc.tls import Credentials

            try:
                self.sign()
                self.tls = Credentials(self.tls_files, *(node.setup.node for node in self.nodes))
                self.tls.enrol_factory = self.enrol_factory
            except (MadKVError, OSError) as error:
                self.refuse(str(error))
            self._warn_of_expiry()

    def reload_certificates(self) -> None:
        """Use new certificates for new connections. Existing connections do not change."""
        assert self.tls is not None
        try:
            self.sign()
            self.tls.reload()
        except (MadKVError, OSError) as error:
            self.log.error("cannot reload the certificates, and uses the old ones: {why}", why=str(error))
        else:
            self.log.info("reloaded the certificates")
            self._warn_of_expiry()

    def _warn_of_expiry(self) -> None:
        assert self.tls is not None
        if self.tls.is_due:
            self.log.warn(
                "the certificate of {node} expires in {time}", node=self._display_name, time=span(self.tls.seconds_left)
            )

    def _fit_into_file_limit(self) -> None:
        """Raise the limit of open files. If it is still too low, accept fewer connections: each one needs a file."""
        usual = self.connections_max
        files = raise_file_limit(usual + FILES_RESERVED)
        if files == resource.RLIM_INFINITY or files >= usual + FILES_RESERVED:
            return
        self.connections_max = files - FILES_RESERVED
        if self.connections_max < CONNECTIONS_MIN:
            self.refuse(
                f"{files:,} open files are too few, {CONNECTIONS_MIN + FILES_RESERVED:,} are needed: see ulimit -Hn"
            )
        self.log.warn(
            "{files:,} open files allow {these:,} connections of clients, not {usual:,}: see ulimit -Hn",
            files=files,
            these=self.connections_max,
            usual=usual,
        )

    def _take_signals(self) -> None:
        """Shut down after SIGTERM or SIGINT, and exit with status 0; twistd itself would end by the signal.

        A separate thread waits for signals and does nothing else. Python runs signal handlers on the main thread, which
        may hang in the store. If SIGINT was ignored when the process began, it stays ignored: the process then runs in
        the background of a script. With TLS, SIGHUP reloads the certificates.
        """
        numbers = {signal.SIGTERM, signal.SIGINT}
        if self.tls_files is not None:
            numbers.add(signal.SIGHUP)
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            numbers.discard(signal.SIGINT)
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        threading.Thread(target=self._wait_for_signals, args=(numbers,), name="madkv-signals", daemon=True).start()

    def _wait_for_signals(self, numbers: set[signal.Signals]) -> NoReturn:
        while True:
            number = signal.sigwait(numbers)
            if number not in numbers:
                continue  # macOS may return without a signal, for example when a stopped process is continued
            if number == signal.SIGHUP:
                self.reactor.callFromThread(self.reload_certificates)
                continue
            _end_soon(0)
            self.reactor.callFromThread(self._end)

    def _end(self) -> None:
        if self.running and not self._is_ending:  # a second signal changes nothing
            self._is_ending = True
            self.log.info("shutting down after a signal")
            self.reactor.stop()


def _end_soon(status: int) -> None:
    """End the process when it has had the time to shut down.

    The reactor waits for its threads at the end. One may hang with a disk, or with the lookup of a name.
    """
    last_resort = threading.Timer(STOP_SECONDS_MAX + 0.5, os._exit, [status])
    last_resort.daemon = True
    last_resort.start()


def daemon(node: "Node", options: NodeOptions) -> Process:
    """Return the process of a single node under twistd, as its options say."""
    setup = node.setup
    if setup.port == setup.p2p_port:
        group = setup.group.encode()
        node.client_factory = Mux(node.reactor, {group: node.client_factory}, {group: node.peer_service})
    given = *(options.get("managers") or ()), *setup.peers.values()
    node.arguments = ",".join(map(show_address, given))
    process = Process(options.program, [node], options["tls"], observer_of(options, node.setup.node))
    if options["http"] is not None:
        http_port(node, options["http"]).setServiceParent(process)
    return process


def raise_file_limit(wanted: int) -> int:
    """Raise this process's limit of open files as far as the system allows, and return it.

    macOS reports an infinite maximum, but refuses that value. There the limit becomes `wanted`, or OPEN_MAX if that is
    refused, too.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    possible = (wanted, OPEN_MAX) if hard == resource.RLIM_INFINITY else (hard,)
    for files in possible:
        if soft == hard or soft >= files:
            break
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
            return files
        except (ValueError, OSError):
            pass
    return soft


def is_in_background() -> bool:
    """Return whether twistd has put this process into the background."""
    return os.fstat(2).st_rdev == os.stat(os.devnull).st_rdev
