"""Framing and flow control: the base protocol of every Twisted connection, which parses bytes into AMP boxes.

* Invalid data closes the connection and affects no other.
* A connection's memory is bounded by one partial box, the boxes of one read, and the transport's write buffer.
* Reading pauses while the remote side does not read.
* A connection with many queued boxes is time-sliced with the others.
* A partial box must complete within a deadline, and is not reparsed for every byte.

`Admission` bounds the total memory of a port's connections. Subclasses only see complete boxes.
"""

from collections import deque
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Any

from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IDelayedCall, IPushProducer, IReactorTime, ITCPTransport
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.errors import ProtocolError
from madkv.limits import BOX_BYTES_MAX, BOX_SECONDS_MAX, LONG_BOX_BYTES, UNSENT_BYTES_MAX
from madkv.model.rights import Identity
from madkv.rpc.admission import Admission
from madkv.throttles import throttled
from madkv.wire.boxes import Box, Rest, parse_boxes

FLUSH_BYTES = 64 * 1024
"""Boxes sent while handling one read are coalesced into writes of about this size at most."""

READ_BYTES = 64 * 1024
"""How much Twisted reads from a connection in one reactor iteration."""

BATCH_RESPONSES = 8
"""How many responses share one system call when a connection has many requests in flight. One system call per response
would cost as much as computing the response, whereas a single call for all of them would leave the client idle in the
meantime.
"""

SLICE_SECONDS = 0.005
"""Roughly how long a connection handles the boxes from one read before it yields to the reactor. Busy connections
divide this time among themselves.
"""

BOX_OVERHEAD = 400
"""The minimum memory overhead of a parsed box, which dominates when boxes are tiny."""


class Priority(IntEnum):
    """The order in which a busy DaemonReactor serves connections."""

    PEER = 1
    """A leader that neglects its heartbeats is deposed."""
    JOB = 2
    """A backup, a split or a comparison has one connection, and would starve among hundreds of clients."""
    CLIENT = 3


def why_lost(reason: Failure) -> str:
    """Describe why a connection closed."""
    if reason.check(ConnectionDone):
        return "closed by the other side"
    return "the connection was lost" if reason.check(ConnectionLost) else reason.getErrorMessage().rstrip(".")


def unsent_in(transport: Any) -> int:
    """Return the bytes queued in a Twisted FileDescriptor, including the separate buffer for recent writes."""
    return int(len(transport.dataBuffer) - transport.offset + transport._tempDataLen)


def send_now(transport: Any, data: bytes) -> bytes:
    """Write directly to a FileDescriptor's socket if nothing is queued, and return the unwritten remainder.

    Twisted's transport would wait for the next reactor iteration, and need two more system calls.
    """
    if getattr(transport, "dataBuffer", None) == b"" and transport._tempDataLen == 0 and transport.connected:
        # Twisted sends longer data in parts. Otherwise the kernel could buffer megabytes of unread responses, which
        # Admission cannot count.
        if len(data) > transport.SEND_LIMIT:
            return data
        try:
            return data[transport.socket.send(data) :]
        except OSError:
            pass  # Twisted tries again, and tells a transient error, such as ENOBUFS, from a lost connection.
    return data


@implementer(IPushProducer)
class BoxProtocol(Protocol):
    """One connection. Subclasses implement `box_received`, and may pause the connection with `hold` and `release`."""

    log = Logger()
    transport: Any
    box_bytes_max = BOX_BYTES_MAX
    """The maximum box size."""
    _encrypt: Callable[[bytes], bytes] | None = None
    _prioritised: Any = None  # the TCP transport, after `prioritise`

    def __init__(self, clock: IReactorTime, admission: Admission | None = None) -> None:
        """Prepare a connection. `admission` belongs to the accepting port, and is None for outgoing connections."""
        self._clock = clock
        self._soon = getattr(clock, "soon", None) or partial(clock.callLater, 0)
        self._admission = admission
        self.has_received = False
        """Whether data has arrived since Admission's periodic sweep last reset this flag."""
        self._waiting_bytes = 0  # bytes received since the box queue was last empty
        self._is_holding = False  # whether the last report to Admission was non-zero
        self._queued_bytes = 0  # the total of all bytes that the socket did not accept immediately
        self._is_abandoned = False
        self._rest = Rest()
        self._boxes: deque[Box] = deque()
        self._handling = False
        self._outgoing: list[bytes] = []
        self._outgoing_bytes = 0
        self._is_flush_due = False
        self.unread_by_peer = False
        """Whether the remote side has stopped reading what this side sends."""
        self.is_held = False
        self._next_slice: IDelayedCall | None = None
        self._is_paused = False  # for any of the three reasons above; see `_stop_reading` and `_resume`
        self._is_busy = False  # whether it used up its last time slice with boxes still queued
        self._partial_box_timer: IDelayedCall | None = None
        self.open = False
        self.identity: Identity | None = None
        """What the TLS handshake proved about the remote side; None without TLS."""

    # --- For subclasses ---------------------------------------------------------------------------------------------

    def box_received(self, box: Box) -> None:
        """Handle one complete box. Raise ProtocolError to close the connection."""
        raise AssertionError("subclasses handle boxes")

    def send(self, data: bytes) -> None:
        """Send encoded boxes immediately, or coalesce them if a read is being handled."""
        if not self._handling and not self._outgoing:
            self._write(data)
            return
        self._outgoing.append(data)
        self._outgoing_bytes += len(data)
        if self._outgoing_bytes >= FLUSH_BYTES or not self._handling:
            self._flush()

    def send_batched(self, data: bytes) -> None:
        """Send an encoded box by the end of the next reactor iteration, batched with any that follow."""
        if self._handling:
            self.send(data)
            return
        if not self._is_flush_due:
            self._is_flush_due = True
            self._soon(self._flush_batch)
        self._outgoing.append(data)
        self._outgoing_bytes += len(data)
        if len(self._outgoing) >= BATCH_RESPONSES or self._outgoing_bytes >= FLUSH_BYTES:
            self._flush()

    def hold(self) -> None:
        """Stop handling boxes and reading bytes until `release`."""
        if not self.is_held:
            self.is_held = True
            self._stop_reading()

    def release(self) -> None:
        """Resume after `hold`."""
        if self.is_held:
            self.is_held = False
            self._resume()

    def end_slice(self) -> None:
        """Handle no further box before the next reactor iteration."""
        if self._next_slice is None and self.open:
            self._next_slice = self._clock.callLater(0, self._resume_slice)
            self._stop_reading()

    def prioritise(self, priority: Priority) -> None:
        """Serve this connection before those of clients, and in whole boxes. The remote side must be authorised.

        A box of 1 MiB otherwise takes 16 reactor iterations, and those are long in a busy process.
        """
        self._prioritised = getattr(self.transport, "transport", self.transport)  # unwrap a TLS transport
        self._prioritised.priority = priority
        self._prioritised.SEND_LIMIT = BOX_BYTES_MAX

    def drop(self, why: str | ProtocolError) -> None:
        """Abort the connection, and log the reason."""
        if self.open:
            self.log_closed(f"closed the connection from {self.peer}: {why}")
            self.abandon()

    def log_closed(self, line: str) -> None:
        """Log why the connection was closed, throttled if the port has admission control.

        Other subclasses that accept untrusted connections must do their own throttling.
        """
        if self._admission is not None:
            self._admission.close_log.emit(line)
        else:
            self.log.info("{line}", line=line)

    def abandon(self) -> None:
        """Abort the connection."""
        self._is_abandoned = True
        self._boxes.clear()
        self.transport.abortConnection()
        self._discard_unsent()  # frees the memory now rather than after the current reactor iteration

    def finish(self) -> None:
        """Stop handling boxes, and close the connection once all output is flushed."""
        self._boxes.clear()
        self._flush()
        if self.unsent_bytes:
            self.transport.unregisterProducer()  # Otherwise Twisted would wait for this protocol to produce more.
        self.transport.loseConnection()

    def hand_over(self, factory: Factory) -> Any:
        """Give the transport to a new protocol of `factory`, and return that. If it refuses, abort and return None.

        Input that this protocol has buffered is dropped, so the caller must pass it on.
        """
        transport = self.transport
        self.connectionLost()  # unregister first, so that the connection is not counted twice
        protocol: Any = factory.buildProtocol(transport.getPeer())
        if protocol is None:
            transport.abortConnection()
            return None
        transport.unregisterProducer()
        transport.protocol = protocol
        protocol.makeConnection(transport)
        return protocol

    @property
    def unsent_bytes(self) -> int:
        """Return the bytes queued in the transport because the remote side reads too slowly."""
        transport = self.transport
        is_descriptor = getattr(transport, "dataBuffer", None) is not None  # a TLS transport has no such buffer
        return unsent_in(transport) if is_descriptor else int(getattr(transport, "unsent_bytes", 0))

    @property
    def certified(self) -> frozenset[str] | None:
        """Return the names in the remote certificate (see `madkv.tls`), or None without TLS."""
        return getattr(self.transport, "certified_names", None)

    @property
    def held_bytes(self) -> int:
        """Return the memory used by this connection's buffered input and output."""
        waiting_bytes = self._waiting_bytes + BOX_OVERHEAD * len(self._boxes) if self._boxes else 0
        return self._rest.size_bytes + waiting_bytes + self.unsent_bytes

    @property
    def read_bytes(self) -> int | None:
        """Return how many queued bytes the remote side has read so far, or None if nothing is queued."""
        unsent = self.unsent_bytes
        return self._queued_bytes - unsent if unsent else None

    @property
    def has_requests(self) -> bool:
        """Return whether the remote side is waiting for a response. Subclasses that serve requests override this."""
        return False

    @property
    def host(self) -> str:
        """Return the remote address without its port."""
        return str(getattr(self.transport.getPeer(), "host", ""))

    @property
    def peer(self) -> str:
        """Return the remote address for log messages."""
        address = self.transport.getPeer()
        return f"{getattr(address, 'host', address)}:{getattr(address, 'port', '')}"

    # --- For Twisted ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Set up the socket, and register the connection."""
        self.open = True
        if (names := self.certified) is not None:
            self.identity = getattr(self.transport, "identity", None) or Identity(names)
        self._encrypt = getattr(self.transport, "encrypt", None)
        if ITCPTransport.providedBy(self.transport):
            self.transport.setTcpNoDelay(True)
            self.transport.setTcpKeepAlive(True)
        self.transport.registerProducer(self, True)
        if self._admission is not None:
            self._admission.register(self)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Discard all unhandled input and unsent output."""
        self.open = False
        if self._admission is not None:
            self._admission.unregister(self)
        self._boxes.clear()
        self._rest.clear()
        self._update_partial_box_timer()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        self._set_busy(is_busy=False)
        # The transport retains unsent data, and forms a reference cycle with this protocol that the garbage collector
        # may not break until much later.
        self._discard_unsent()

    def _discard_unsent(self) -> None:
        transport = self.transport
        if getattr(transport, "dataBuffer", None) is None:  # with TLS, the underlying transport has the buffer
            transport = getattr(transport, "transport", None)
        if getattr(transport, "dataBuffer", None) is not None:
            transport.dataBuffer, transport.offset = b"", 0
            transport._tempDataBuffer, transport._tempDataLen = [], 0

    def dataReceived(self, data: bytes) -> None:
        """Parse the data into boxes, and handle them in order."""
        self.has_received = True
        if self._rest:
            joined = self._rest.joined(data, self.box_bytes_max)
            if joined is None:
                self._fragment_received(len(data))
                return
            data = joined
        waiting_bytes = self._waiting_bytes if self._boxes else 0
        try:
            consumed = parse_boxes(data, self._boxes, self.box_bytes_max)
        except ProtocolError as error:
            # Also discard the complete boxes before the invalid data: their responses could no longer be sent.
            self.drop(error.with_traceback(None))
            return
        if consumed < len(data):
            self._rest.keep(data[consumed:])
        if consumed and self._partial_box_timer is not None:
            self._partial_box_timer.cancel()
            self._partial_box_timer = None
            self._update_read_size()
        self._handle()
        if self._rest or self._partial_box_timer is not None:
            self._update_read_size()
            self._update_partial_box_timer()
        if self._rest or self._boxes or self._is_holding:
            self._waiting_bytes = waiting_bytes + len(data)
            if self._rest.size_bytes < LONG_BOX_BYTES:
                self._report(progressed=consumed > 0)
            else:
                self._fragment_received(len(data), progressed=consumed > 0)

    def _update_read_size(self) -> None:
        """Use long reads only while a box is incomplete, because each read allocates its full size."""
        if self._prioritised is not None:
            self._prioritised.bufferSize = BOX_BYTES_MAX if self._rest else READ_BYTES

    def _handle(self) -> None:
        if self._handling:
            return
        self._handling = True
        boxes = self._boxes
        slice_ends = self._clock.seconds() + self._slice_seconds if len(boxes) > 1 else 0.0
        is_busy = False
        try:
            while boxes and not self._is_paused:
                self.box_received(boxes.popleft())
                if boxes and not self._is_paused and self._clock.seconds() > slice_ends:
                    throttled["time_slice"] += 1
                    is_busy = self.open
                    self.end_slice()
        except ProtocolError as error:
            self.drop(str(error))
        finally:
            self._handling = False
            if self._outgoing:
                self._flush()
            if is_busy is not self._is_busy:
                self._set_busy(is_busy=is_busy)

    @property
    def _slice_seconds(self) -> float:
        return SLICE_SECONDS if self._admission is None else SLICE_SECONDS / (1 + self._admission.busy)

    def _set_busy(self, *, is_busy: bool) -> None:
        if self._admission is not None:
            self._admission.busy += is_busy - self._is_busy
        self._is_busy = is_busy

    def _resume_slice(self) -> None:
        self._next_slice = None
        if (self.is_held or self.unread_by_peer) and self._is_busy:
            self._set_busy(is_busy=False)  # it is blocked on something other than its next time slice
        self._resume()

    # --- Deadline for a partial box ---------------------------------------------------------------------------------

    def _update_partial_box_timer(self) -> None:
        """Start or cancel the deadline for a partial box. It does not run while reading is paused."""
        wanted = bool(self._rest) and self.open and not self._is_paused
        if wanted and self._partial_box_timer is None:
            self._partial_box_timer = self._clock.callLater(BOX_SECONDS_MAX, self._partial_box_timed_out)
        elif not wanted and self._partial_box_timer is not None:
            self._partial_box_timer.cancel()
            self._partial_box_timer = None

    def _partial_box_timed_out(self) -> None:
        self._partial_box_timer = None
        self.drop(f"a box was not complete after {BOX_SECONDS_MAX:g} seconds")

    # --- Flow control -----------------------------------------------------------------------------------------------

    def _report(self, *, progressed: bool) -> None:
        """Report this connection's memory usage to Admission."""
        if self._admission is None or not self.open or self._is_abandoned:
            return
        held_bytes = self.held_bytes
        self._is_holding = held_bytes > 0
        if self._is_holding:
            self._admission.report_held(self, held_bytes, progressed=progressed)
        else:
            self._admission.clear_held(self)

    def pauseProducing(self) -> None:
        """Stop handling boxes, because the remote side is not reading their responses."""
        if self._admission is not None and not self.unread_by_peer:
            throttled["unread_responses"] += 1
        self.unread_by_peer = True
        self._stop_reading()

    def resumeProducing(self) -> None:
        """Resume now that the remote side has read all responses."""
        self.unread_by_peer = False
        self._resume()

    def stopProducing(self) -> None:
        """Do nothing: the transport is closing, and connectionLost follows."""

    def _stop_reading(self) -> None:
        """Pause handling and reading. The caller has recorded the reason."""
        self._is_paused = True
        if self.open:
            self.transport.pauseProducing()
            self._update_partial_box_timer()

    def _resume(self) -> None:
        """Resume, unless another reason to pause remains."""
        self._is_paused = self.is_held or self.unread_by_peer or self._next_slice is not None
        if not self.open or self._is_abandoned or self._is_paused:
            return
        self._handle()
        if self.open and not self._is_abandoned and not self._is_paused:
            self.transport.resumeProducing()
            self._update_partial_box_timer()
            if self._is_holding:
                self._report(progressed=True)

    def _fragment_received(self, size_bytes: int, *, progressed: bool = False) -> None:
        """Account for a non-final fragment of a long box.

        Pause the connection if necessary, so that long boxes do not starve short ones.
        """
        self._report(progressed=progressed)
        if self._admission is None or self._next_slice is not None:
            return
        seconds = self._admission.pace(size_bytes)
        if seconds > 0:
            throttled["long_message"] += 1
            self._next_slice = self._clock.callLater(seconds, self._resume_slice)
            self._stop_reading()

    # --- Writing ----------------------------------------------------------------------------------------------------

    def _flush_batch(self) -> None:
        self._is_flush_due = False
        if self._outgoing:
            self._flush()

    def _flush(self) -> None:
        data = b"".join(self._outgoing)
        self._outgoing.clear()
        self._outgoing_bytes = 0
        self._write(data)

    def _write(self, data: bytes) -> None:
        """Write as much as the socket accepts immediately, and queue the rest in the transport."""
        if not self.open or self._is_abandoned:
            return  # Earlier data may have been discarded, and later data would leave a gap in the stream.
        transport = self.transport
        if self._encrypt is not None:
            data, transport = self._encrypt(data), transport.transport
        data = send_now(transport, data)
        if not data:
            return
        transport.write(data)
        self._queued_bytes += len(data)
        if self._admission is not None and (unsent_bytes := self.unsent_bytes):
            if unsent_bytes > UNSENT_BYTES_MAX:
                self.drop(f"its unread responses exceed {UNSENT_BYTES_MAX:,} bytes")
            else:
                self._report(progressed=False)
