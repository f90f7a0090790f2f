"""The side of a connection that answers calls: dispatch, handshake and failures.

Servers and managers share this module. Each adds its own commands.
"""

import json
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IReactorTime
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv import __version__
from madkv.errors import Busy, InternalError, MadKVError, ProtocolError, Rejected, VersionMismatch
from madkv.histogram import Histogram
from madkv.levels import LATEST
from madkv.limits import CONNECTIONS_MAX, PEER_REFUSALS_KEPT
from madkv.rpc.admission import Admission
from madkv.rpc.backpressure import InFlightRequests, Quota, Throttled
from madkv.rpc.log_throttle import DeduplicatedLog
from madkv.rpc.protocol import BoxProtocol
from madkv.tls import check_operator
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, blob, field
from madkv.wire.codec import take_integer

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

Handler = Callable[[Box], Coroutine[Deferred[Any], Any, bytes]]
"""Returns the fields of the answer to a call, or raises the error to answer with."""


class RPCServerProtocol(BoxProtocol):
    """One client's connection. Subclasses add their commands to `_responders`.

    A responder gets the tag and the box of a call. It answers, now or later, or raises an error.
    """

    log = Logger()

    def __init__(self, service: "RPCServerFactory", clock: IReactorTime) -> None:
        super().__init__(clock, service.admission)
        self._service = service
        self._quota = Quota(service.in_flight, self)
        self.accepts_pushes = False
        """Whether the client accepts messages that answer no call."""
        self._responders: dict[bytes, Callable[[bytes, Box], None]] = {
            codec.HELLO: self._hello,
            codec.STATUS: self._status,
            codec.TRANSFER_LEADER: partial(self._start_for_operator, self._transfer_leader, None),
            codec.RAISE_LEVEL: partial(self._start_for_operator, self._raise_level, None),
        }

    @property
    def has_calls(self) -> bool:
        """Return whether a call is in flight."""
        return self._quota.count > 0

    def connectionMade(self) -> None:
        """Register the connection."""
        super().connectionMade()
        self._service.connections[self] = None

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Forget the connection."""
        super().connectionLost(reason)
        self._service.connections.pop(self, None)
        self._quota.leave()

    def box_received(self, box: Box) -> None:
        """Dispatch one call."""
        command = box.get(COMMAND)
        if command is None:
            raise ProtocolError("a box is not a command")
        tag = box.get(ASK, b"")
        responder = self._responders.get(command)
        if responder is None:
            shown = command[:40].decode("ascii", "backslashreplace")
            line = f"this {self._service.kind} has no command {shown!r}"
            self._respond(tag, codec.answer_error_code(tag, codec.UNHANDLED, line))
            return
        try:
            responder(tag, box)
        except Throttled:
            self._boxes.appendleft(box)
            self.hold()
        except Exception as error:
            self._respond(tag, self._error_response(tag, error))

    def _respond(self, tag: bytes, box: bytes) -> None:
        if tag:  # a call without a tag gets no answer
            self.send(box)

    def _error_response(self, tag: bytes, error: Exception) -> bytes:
        if not isinstance(error, MadKVError):
            self.log.failure("a call failed unexpectedly", Failure(error))
            error = InternalError(f"the {self._service.kind} failed: see its log")
        self._service.errors[type(error).__name__] += 1
        return codec.answer_error(tag, error)

    def _hello(self, tag: bytes, box: Box) -> None:
        service = self._service
        self.accepts_pushes = b"news" in box
        version = take_integer(box, b"version")
        if version != codec.PROTOCOL_VERSION:
            raise VersionMismatch(
                f"this {service.kind} speaks version {codec.PROTOCOL_VERSION}, the client version {version}"
            )
        fields = codec.integer(b"version", version) + field(b"node", service.node) + field(b"boot", service.boot)
        fields += field(b"role", service.role) + field(b"cluster", service.cluster) + service.hello_fields()
        if service.takes_writes:
            fields += codec.integer(b"writes", codec.ADD_VERSION)
        self._respond(tag, codec.answer(tag, fields))

    def _status(self, tag: bytes, box: Box) -> None:
        service = self._service
        facts = {"node": service.node.decode(), "version": __version__, **service.counted(), **service.status()}
        self._respond(tag, codec.answer(tag, blob(b"status", json.dumps(facts).encode())))

    async def _transfer_leader(self, box: Box) -> bytes:
        return codec.integer(b"term", await self._service.transfer_leader(take_integer(box, b"replica")))

    async def _raise_level(self, box: Box) -> bytes:
        return codec.integer(b"level", await self._service.raise_level(take_integer(box, b"level")))

    # --- Calls whose answer takes time ------------------------------------------------------------------------------

    def _start(self, answer_to: Handler, times: Histogram | None, tag: bytes, box: Box) -> None:
        """Answer a call when its coroutine has finished.

        Count it as in flight until then, and add its time to `times`.
        """
        self._quota.begin(0)
        Deferred.fromCoroutine(self._finish(answer_to, times, tag, box)).addErrback(
            lambda failure: self.log.failure("an answer failed unexpectedly", failure)
        )

    def _start_for_operator(self, answer_to: Handler, times: Histogram | None, tag: bytes, box: Box) -> None:
        """Answer a call that only operators may make. For others, log a line and raise Rejected."""
        try:
            check_operator(self.certified, box[COMMAND].decode())
        except Rejected as refusal:
            self._service.refusals.emit(str(refusal), f"refused a call of {self.peer}: {refusal}")
            raise
        self._start(answer_to, times, tag, box)

    async def _finish(self, answer_to: Handler, times: Histogram | None, tag: bytes, box: Box) -> None:
        began = self._clock.seconds()
        try:
            answer = codec.answer(tag, await answer_to(box))
            if times is not None:
                times.add(self._clock.seconds() - began)
        except Exception as error:
            answer = self._error_response(tag, error)
        finally:
            self._quota.end(0)
        self._respond(tag, answer)


class RPCServerFactory(Factory):
    """All connections to one node, and the calls that are in flight on them."""

    log = Logger()
    noisy = False
    kind: str
    """The kind of node, `server` or `manager`, for messages."""
    role: bytes
    """Its role in the answer to Hello."""
    connection: type[RPCServerProtocol]
    """The class of its connections."""
    takes_writes = False
    """Whether it supports the command Write."""

    def __init__(self, clock: IReactorTime, node: bytes, boot: bytes, status: Callable[[], dict[str, Any]]) -> None:
        """Prepare the service of `node`. `status` returns values for Status, which must fit into JSON."""
        self._clock = clock
        self.node = node
        self.boot = boot
        self.status = status
        self.cluster = b""
        """The cluster's id, empty until it is known."""
        self.admission = Admission(clock, CONNECTIONS_MAX)
        self.in_flight = InFlightRequests(clock, self.kind)
        self.refusals = DeduplicatedLog(clock, self.log, PEER_REFUSALS_KEPT)
        """Logs calls that a client's certificate does not permit."""
        self.transfer_leader: Callable[[int], Coroutine[Deferred[Any], Any, int]] = self._is_alone
        """Transfers the leadership of the node's group to the replica of that number, and returns the new term."""
        self.raise_level: Callable[[int], Coroutine[Deferred[Any], Any, int]] = self._is_alone
        """Raises the format level of the node's group, and returns the level that it has then."""
        self.http = ""
        """The address of the node's status page; empty without one."""
        self.credentials: Credentials | None = None
        """The node's certificate and key; None without TLS."""
        self.is_exposed = False
        """Whether the node accepts connections from other machines without TLS."""
        self.connections: dict[RPCServerProtocol, None] = {}  # ordered, so that simulations are deterministic
        self.times: dict[str, Histogram] = {}
        """The times of calls that succeeded, by command."""
        self.errors: Counter[str] = Counter()
        """The number of calls that were answered with an error, by the name of the error."""
        self._began = 0.0

    def buildProtocol(self, addr: IAddress | None) -> Protocol | None:
        """Return a protocol for a connection; None, which closes it, if there are too many."""
        return self.connection(self, self._clock) if self.admission.admits(getattr(addr, "host", "")) else None

    async def _is_alone(self, number: int) -> int:
        raise Busy(f"this {self.kind} is not part of a group yet")

    def hello_fields(self) -> bytes:
        """Return additional encoded fields for the answer to Hello."""
        return b""

    def startFactory(self) -> None:
        """Start to count the uptime when the port opens. Before that, the process may still replace the clock."""
        self._began = self._clock.seconds()

    def counted(self) -> dict[str, Any]:
        """Return the counts for Status."""
        return {
            **({} if self.credentials is None else self.credentials.facts()),
            **({"exposed": True} if self.is_exposed else {}),
            **({"http": self.http} if self.http else {}),
            "known_level": LATEST,
            "uptime": round(self._clock.seconds() - self._began, 3),
            "connections": len(self.connections),
            "in_flight": self.in_flight.count,
            "calls": {name: times.counts.copy() for name, times in self.times.items()},
        }

    def close_connections(self) -> None:
        """Close all connections at once, also those with calls in flight."""
        for connection in list(self.connections):
            connection.abandon()
