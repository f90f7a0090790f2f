"""The client side of an RPC connection."""

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.rpc.protocol import BoxProtocol, why_lost
from madkv.wire.pending_calls import Caller


class CallLost(ConnectionLost):
    """The connection closed with a request outstanding. The request may or may not have been executed."""

    def __str__(self) -> str:
        return str(self.args[0])


class RPCClientProtocol(BoxProtocol, Caller):
    """One connection to a node. Responses are delivered as Deferreds."""

    waiter = Deferred
    succeed = staticmethod(Deferred.callback)
    fail = staticmethod(Deferred.errback)
    lost = CallLost
    box_received = Caller.box_received

    def __init__(self, clock: IReactorTime, try_seconds: float = ATTEMPT_SECONDS_MAX) -> None:
        """Prepare a connection; Caller describes `try_seconds`."""
        BoxProtocol.__init__(self, clock)
        Caller.__init__(self, try_seconds)
        self._now = clock.seconds
        self._later = lambda seconds, do: clock.callLater(seconds, do).cancel
        self._why_dropped = ""
        self.closed: Deferred[None] = Deferred()
        """Fires once the connection is closed and all pending requests have failed."""

    def fileno(self) -> int | None:
        """Return the socket's file descriptor, or None if there is no socket, as in tests."""
        find = getattr(self.transport, "fileno", None)
        return None if find is None else find()

    def drop(self, why: str) -> None:
        """Abort the connection, and fail all pending requests with this reason."""
        self._why_dropped = why
        super().drop(why)

    def log_closed(self, line: str) -> None:
        """Log nothing: the client reports one failure for all of its attempts."""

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
        self.fail_all(self._why_dropped or why_lost(reason))
        self.closed.callback(None)
