"""Load shedding for a TLS port: it begins only the handshakes that it can finish.

After a failover, all clients connect at once, and a handshake costs as much as dozens of calls. Twisted would accept
them all, so each handshake would be evicted by newer ones, or outlast its client's timeout. The retries would then keep
the port in that state.

So connections wait in the kernel's queue, and each reactor iteration accepts a few. Those that have waited too long get
an alert instead of a handshake, which costs almost nothing, and makes their clients back off. Nodes and `madkv status`
mark their ClientHello, and are never shed. Anyone can send that mark, but it grants no access.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IListeningPort, IReadDescriptor
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.limits import KIB, RETRY_SECONDS_MIN, TLS_ACCEPTS_MAX, TLS_QUEUED_MIN, TLS_QUEUED_SECONDS_MAX
from madkv.rpc.log_throttle import ThrottledLog
from madkv.rpc.tcp_info import tcp_info
from madkv.throttles import throttled
from madkv.tls import PRIORITY_HEADER

_OVERLOADED_ALERT = b"\x15\x03\x03\x00\x02\x02\x5a"
"""The fatal TLS alert "user canceled", which a node sends for no other reason."""
_HELLO_BYTES_MAX = 16 * KIB
_TCP_INFO = struct.Struct("24xI24xI")
"""Two fields of Linux's `tcp_info`: `tcpi_unacked`, which is a listener's queue length, and `tcpi_last_data_recv`."""


def paced(reactor: Any, port: Any, factory: Any) -> Any:
    """Take over a listening port, and return its replacement. Only Linux tells how long a connection has waited."""
    if sys.platform == "linux" and IReadDescriptor.providedBy(port):
        return _PacedPort(reactor, port, factory)
    return port


@implementer(IListeningPort, IReadDescriptor)
class _PacedPort:
    """Accepts connections in place of Twisted's port, which still starts and stops the factory."""

    log = Logger()

    def __init__(self, reactor: Any, port: Any, factory: Any) -> None:
        self._reactor = reactor
        self._port = port
        self.factory = factory
        self._socket = socket.socket(fileno=os.dup(port.fileno()))
        self._socket.setblocking(False)
        self._warnings = ThrottledLog(reactor, self.log, LogLevel.warn)
        self._pause: IDelayedCall | None = None
        reactor.removeReader(port)
        self.startListening()

    def doRead(self) -> None:
        """Begin a few handshakes, and shed the overdue connections that are ahead of them in the queue."""
        accepted = 0
        queued, _ = tcp_info(self._socket, _TCP_INFO)
        for behind in reversed(range(queued or TLS_ACCEPTS_MAX)):  # 0 if the system does not report it
            try:
                connection, _ = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:  # Without a free descriptor, the port stays readable, and the reactor would spin.
                self._warnings.emit(f"cannot accept a connection: {error.strerror}")
                self._reactor.removeReader(self)
                self._pause = self._reactor.callLater(RETRY_SECONDS_MIN, self.startListening)
                return
            try:
                with connection, suppress(OSError):  # its client may have reset it
                    connection.setblocking(False)
                    if behind >= TLS_QUEUED_MIN and _may_shed(connection):
                        self._shed(connection)
                    else:
                        accepted += 1
                        self._reactor.adoptStreamConnection(connection.fileno(), connection.family, self.factory)
            except Exception:  # The reactor would close the port.
                self.log.failure("a new connection failed unexpectedly")
            if accepted == TLS_ACCEPTS_MAX:
                return

    def _shed(self, connection: socket.socket) -> None:
        throttled["handshakes"] += 1
        self._warnings.emit("too many TLS handshakes are waiting, so some clients must retry")
        connection.recv(_HELLO_BYTES_MAX)  # Closing with unread data resets the connection, which may lose the alert.
        connection.send(_OVERLOADED_ALERT)

    def startListening(self) -> None:
        """Accept connections."""
        self._reactor.addReader(self)

    def stopListening(self) -> Any:
        """Close the port. Return a Deferred, or None if it is closed already."""
        self._close()
        return self._port.stopListening()

    def connectionLost(self, reason: Failure) -> None:
        """Close the port, because the reactor is stopping."""
        self._close()
        self._port.connectionLost(reason)

    def _close(self) -> None:
        if self._pause is not None and self._pause.active():
            self._pause.cancel()
        self._reactor.removeReader(self)
        self._socket.close()

    def getHost(self) -> Any:
        """Return the port's address."""
        return self._port.getHost()

    def fileno(self) -> int:
        """Return the descriptor that the reactor watches."""
        return self._socket.fileno()

    def logPrefix(self) -> str:
        """Return the name that Twisted logs."""
        return str(self._port.logPrefix())


def _may_shed(connection: socket.socket) -> bool:
    """Return whether a ClientHello has waited too long, and lacks the priority mark. Raises OSError."""
    _, waited_ms = tcp_info(connection, _TCP_INFO)
    if waited_ms < 1000 * TLS_QUEUED_SECONDS_MAX:
        return False
    try:
        return connection.recv(len(PRIORITY_HEADER), socket.MSG_PEEK) != PRIORITY_HEADER
    except BlockingIOError:
        return False
