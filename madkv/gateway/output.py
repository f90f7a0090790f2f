"""The sending side of a Redis client's connection, which tracks how much the client has yet to read."""

from typing import Any

from twisted.internet.abstract import FileDescriptor
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Protocol
from zope.interface import implementer

from madkv.gateway.commands.info import Statistics
from madkv.gateway.limits import UNREAD_BYTES_MAX
from madkv.rpc.protocol import send_now


@implementer(IPushProducer)
class Output(Protocol):
    """The base class of `Connection`, which registers it as the producer of its transport."""

    transport: Any

    def __init__(self, statistics: Statistics) -> None:
        self._statistics = statistics
        self._is_open = True
        # The bytes of replies written since the transport's buffer became full; None while it is not full.
        self._unread_bytes: int | None = None
        self._drained: Deferred[None] | None = None

    def pauseProducing(self) -> None:
        """Note that the transport's buffer is full, and start to count the unread replies.

        Execution continues for now, because many clients send a whole pipeline before they read any reply.
        """
        self._unread_bytes = self._unread_bytes or 0

    def resumeProducing(self) -> None:
        """Continue, since the transport has sent all replies."""
        drained, self._drained, self._unread_bytes = self._drained, None, None
        if drained is not None:
            drained.callback(None)

    def stopProducing(self) -> None:
        """Do nothing: `connectionLost` follows."""

    def _write(self, data: bytes) -> None:
        self._statistics.sent_bytes += len(data)
        if isinstance(self.transport, FileDescriptor):  # otherwise it is TLS, which must not be bypassed
            data = send_now(self.transport, data)
        if data:
            self.transport.write(data)
            if self._unread_bytes is not None:
                self._unread_bytes += len(data)

    def _close(self) -> None:
        self._is_open = False
        self.transport.unregisterProducer()
        self.transport.loseConnection()

    @property
    def _is_far_behind(self) -> bool:
        return self._is_open and (self._unread_bytes or 0) > UNREAD_BYTES_MAX
