"""The client side of an RPC connection. Nodes and the Twisted client open every connection with `dial`."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectError, ConnectionClosed, ConnectionLost, DNSLookupError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from madkv.errors import ProtocolError, TLSError
from madkv.limits import ATTEMPT_SECONDS_MAX, CONNECT_SECONDS_MAX
from madkv.model.addresses import Address
from madkv.rpc.endpoint import ATTEMPT_SECONDS, connect, endpoint_to
from madkv.rpc.protocol import BoxProtocol, why_lost
from madkv.wire.pending_calls import Caller

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials


CONNECTION_ERRORS = (ConnectError, ConnectionClosed, DNSLookupError)
"""Twisted's errors for a connection that could not be made, or that closed during a request.

A failed TLS handshake and an error in a response are MadKVErrors instead.
"""


class CallLost(ConnectionLost):
    """The connection closed with a request outstanding. The request may or may not have been executed."""

    def __str__(self) -> str:
        return str(self.args[0])


class RPCClientProtocol(BoxProtocol, Caller):
    """One connection to a node. Responses are delivered as Deferreds.

    As a context manager, it aborts the connection at the end of the block, without waiting until it is closed.
    """

    waiter = Deferred
    succeed = staticmethod(Deferred.callback)
    fail = staticmethod(Deferred.errback)
    lost = CallLost
    box_received = Caller.box_received

    def __init__(self, clock: IReactorTime, try_seconds: float = ATTEMPT_SECONDS_MAX) -> None:
        """Prepare a connection. `try_seconds` is how long the node may stay silent while a request is outstanding."""
        BoxProtocol.__init__(self, clock)
        Caller.__init__(self, try_seconds)
        self._now = clock.seconds
        self._later = lambda seconds, do: clock.callLater(seconds, do).cancel
        self._why_dropped: str | ProtocolError = ""
        self.closed: Deferred[None] = Deferred()
        """Fires once the connection is closed and all pending requests have failed."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()

    def fileno(self) -> int | None:
        """Return the socket's file descriptor, or None if there is no socket, as in tests."""
        find = getattr(self.transport, "fileno", None)
        return None if find is None else find()

    def drop(self, why: str | ProtocolError) -> None:
        """Abort the connection, and fail all pending requests with this reason."""
        self._why_dropped = why
        super().drop(why)

    def log_closed(self, line: str) -> None:
        """Log nothing. A caller may try several connections, and reports a single failure for all of them."""

    def abort(self) -> Deferred[None]:
        """Abort the connection. The Deferred fires once it is closed and all pending requests have failed."""
        if not self.open:
            return succeed(None)
        self.transport.abortConnection()
        return self.closed

    def pauseProducing(self) -> None:
        """Keep reading responses even when the send buffer is full.

        A server stops reading requests while its responses go unread. If the client paused too, large requests with
        large responses would deadlock.
        """

    def resumeProducing(self) -> None:
        """Do nothing, since nothing was paused."""

    def dataReceived(self, data: bytes) -> None:
        """Record that the peer is alive, and handle the data."""
        self._last_heard = self._now()
        super().dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all pending requests."""
        super().connectionLost(reason)
        self.fail_all(self._why_dropped or (reason.value if reason.check(TLSError) else why_lost(reason)))
        self.closed.callback(None)


def dial[P: "RPCClientProtocol"](
    reactor: Any,
    address: Address,
    build: Callable[[], P],
    *,
    tls: "Credentials | None",
    node: str = "",
    checks_host: bool = True,
    seconds: float = CONNECT_SECONDS_MAX,
    stagger_seconds: float = ATTEMPT_SECONDS,
    source: str = "",
) -> Deferred[P]:
    """Connect to a node once. The Deferred fires with the protocol that `build` returns.

    It fails with one of CONNECTION_ERRORS, or with TLSError. For a single request, use the result as a context manager:

        with await dial(reactor, address, partial(RPCClientProtocol, reactor), tls=tls) as connection:
            return await connection.call(command, fields)

    With `tls`, the other side must present a node's certificate. If `node` is given, the certificate must name that
    node. Unless `checks_host` is false, it must also be valid for the host in `address`.

    `seconds` limits the TCP connect to each of the host's IP addresses, but not the TLS handshake. Name resolution may
    take as long again, and at least CONNECT_SECONDS_MAX. If the host has several addresses, the attempts start
    `stagger_seconds` apart. `source` is the local IP address to bind; if it is empty, the system chooses.
    """
    endpoint = endpoint_to(address, reactor, seconds, stagger_seconds, source)
    if tls is not None:
        endpoint = tls.connecting(endpoint, reactor, address if checks_host else ("", address[1]), node)
    return connect(endpoint, build)
