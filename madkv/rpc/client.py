"""The calling side of a connection under Twisted."""

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.rpc.protocol import BoxProtocol, why_lost
from madkv.wire.pending_calls import Caller


class CallLost(ConnectionLost):
    """The connection ended while a call waited for its answer. It is unknown whether the call was executed."""

    def __str__(self) -> str:
        return str(self.args[0])


class RPCClientProtocol(BoxProtocol, Caller):
    """One connection to a node. The answers to its calls are Deferreds."""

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
        """Fires when the connection is closed and every call that waited has failed."""

    def fileno(self) -> int | None:
        """Return the socket's file descriptor; None if it has none, as in tests."""
        find = getattr(self.transport, "fileno", None)
        return None if find is None else find()

    def drop(self, why: str) -> None:
        """Close the connection now; every call that waits fails with this reason."""
        self._why_dropped = why
        super().drop(why)

    def log_closed(self, line: str) -> None:
        """Log nothing: the client itself reports a failure, once for all attempts."""

    def abort(self) -> Deferred[None]:
        """Close the connection now; fires when it is closed and every call that waited has failed."""
        if not self.open:
            return succeed(None)
        self.transport.abortConnection()
        return self.closed

    def pauseProducing(self) -> None:
        """Ignore the request to pause: answers are read even if many calls are still waiting to be sent.

        A server does not read calls while its answers are not read. If this side paused, too, large calls with large
        answers would block both sides for ever.
        """

    def resumeProducing(self) -> None:
        """Do nothing, since nothing was paused."""

    def dataReceived(self, data: bytes) -> None:
        """Note that the other side is alive, and handle the data."""
        self._last_heard = self._now()
        super().dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail every call that waits."""
        super().connectionLost(reason)
        self.fail_all(self._why_dropped or why_lost(reason))
        self.closed.callback(None)
