"""The base protocol of all connections under Twisted. It turns received bytes into boxes, within limits.

* After invalid data, the connection is closed. Other connections are not affected.
* The memory of a connection is limited to one box, the boxes of one read, and the transport's write buffer.
* If the other side does not read, nothing is read from it either.
* A connection with many boxes shares the time with the others.
* A partial box must be completed in time, and is not parsed again for every byte.

`Admission` limits the memory of all connections of a port together. Subclasses only handle complete boxes.
"""

from collections import deque
from functools import partial
from typing import Any

from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IDelayedCall, IPushProducer, IReactorTime, ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.errors import ProtocolError
from madkv.limits import BOX_BYTES_MAX, BOX_SECONDS_MAX, LONG_BOX_BYTES, UNSENT_BYTES_MAX
from madkv.rpc.admission import Admission
from madkv.wire.boxes import Box, Rest, parse_boxes

FLUSH_BYTES = 64 * 1024
"""Boxes that are sent during the handling of one read are written together, at the latest when they reach this size."""

BATCH_RESPONSES = 8
"""How many answers are written with one system call if a connection has many calls in flight. One system call for each
answer would take as long as making the answer. If all answers were written together, the client would be idle until
then."""

SLICE_SECONDS = 0.005
"""For about this long, the boxes of one read are handled before the reactor continues with other connections. If
several connections have more boxes than that, they share this time."""

BOX_OVERHEAD = 400
"""The least memory for a parsed box in addition to its data. It matters because boxes may be tiny."""


def why_lost(reason: Failure) -> str:
    """Return why a connection has ended, for a message."""
    if reason.check(ConnectionDone):
        return "closed by the other side"
    return "the connection was lost" if reason.check(ConnectionLost) else reason.getErrorMessage().rstrip(".")


def unsent_in(transport: Any) -> int:
    """Return how many bytes wait in a file descriptor of Twisted. It keeps new data apart, and counts it."""
    return int(len(transport.dataBuffer) - transport.offset + transport._tempDataLen)


def send_now(transport: Any, data: bytes) -> bytes:
    """Write to the socket of a file descriptor if nothing is waiting before this data. Return what is left.

    Twisted's transport itself would wait for the reactor's next round, and need two more system calls.
    """
    if getattr(transport, "dataBuffer", None) == b"" and transport._tempDataLen == 0 and transport.connected:
        try:
            # The system could take megabytes of answers that are never read, and Admission does not count them.
            return data[transport.socket.send(data[: transport.SEND_LIMIT]) :]
        except BlockingIOError:
            pass
        except OSError:
            return b""  # the connection is lost, and the reactor will notice
    return data


@implementer(IPushProducer)
class BoxProtocol(Protocol):
    """One connection. Subclasses implement `box_received`, and may pause the connection with `hold` and `release`."""

    log = Logger()
    transport: Any
    box_bytes_max = BOX_BYTES_MAX
    """The size of the longest box that is accepted."""

    def __init__(self, clock: IReactorTime, admission: Admission | None = None) -> None:
        """Prepare a connection. `admission` is that of the port that accepted it; None if this side connects."""
        self._clock = clock
        self._soon = getattr(clock, "soon", None) or partial(clock.callLater, 0)
        self._admission = admission
        self.was_heard = False
        """Whether any data has arrived since this was reset."""
        self._waiting_bytes = 0  # the data that has arrived since no box was waiting
        self._holds = False  # whether the last report to the admission was about held memory
        self._queued_bytes = 0  # the sum of all data that the socket did not take at once
        self._is_abandoned = False
        self._rest = Rest()
        self._boxes: deque[Box] = deque()
        self._handling = False
        self._outgoing: list[bytes] = []
        self._outgoing_bytes = 0
        self._is_flush_due = False
        self._unread_by_peer = False
        self.is_held = False
        self._next_slice: IDelayedCall | None = None
        self._is_paused = False  # for one of the last three reasons; see `_stop_reading` and `_go_on`
        self._is_busy = False  # whether there were more boxes than its last slice of time was enough for
        self._half_box: IDelayedCall | None = None
        self.open = False

    # --- For subclasses ---------------------------------------------------------------------------------------------

    def box_received(self, box: Box) -> None:
        """Handle one complete box. Raise ProtocolError to close the connection."""
        raise AssertionError("subclasses handle boxes")

    def send(self, data: bytes) -> None:
        """Send encoded boxes at once, or with the others of the read that is being handled."""
        if not self._handling and not self._outgoing:
            self._write(data)
            return
        self._outgoing.append(data)
        self._outgoing_bytes += len(data)
        if self._outgoing_bytes >= FLUSH_BYTES or not self._handling:
            self._flush()

    def send_batched(self, data: bytes) -> None:
        """Send an encoded box by the end of the reactor's next round, because others are likely to follow soon."""
        if self._handling:
            self.send(data)
            return
        if not self._is_flush_due:
            self._is_flush_due = True
            self._soon(self._flush_the_last)
        self._outgoing.append(data)
        self._outgoing_bytes += len(data)
        if len(self._outgoing) >= BATCH_RESPONSES or self._outgoing_bytes >= FLUSH_BYTES:
            self._flush()

    def hold(self) -> None:
        """Handle no more boxes and read no more bytes until `release`."""
        if not self.is_held:
            self.is_held = True
            self._stop_reading()

    def release(self) -> None:
        """Continue after `hold`."""
        if self.is_held:
            self.is_held = False
            self._go_on()

    def drop(self, why: str) -> None:
        """Close the connection now, and log why."""
        if self.open:
            self.log_closed(f"closed the connection of {self.peer}: {why}")
            self.abandon()

    def log_closed(self, line: str) -> None:
        """Log why the connection was closed. Frequent lines are left out if there is an admission.

        Other subclasses whose connections strangers can open must limit the lines themselves.
        """
        if self._admission is not None:
            self._admission.closings.emit(line)
        else:
            self.log.info("{line}", line=line)

    def abandon(self) -> None:
        """Close the connection now."""
        self._is_abandoned = True
        self._boxes.clear()
        self.transport.abortConnection()
        self._forget_unsent()  # frees the memory now, and not only after the reactor's current round

    def finish(self) -> None:
        """Handle no more boxes, and close the connection when everything has been sent."""
        self._boxes.clear()
        self._flush()
        if self.unsent_bytes:
            self.transport.unregisterProducer()  # Otherwise Twisted would wait for this protocol to send more.
        self.transport.loseConnection()

    @property
    def unsent_bytes(self) -> int:
        """Return how many bytes wait in the transport because the other side reads too slowly."""
        transport = self.transport
        is_descriptor = getattr(transport, "dataBuffer", None) is not None  # TLS has no such attribute
        return unsent_in(transport) if is_descriptor else int(getattr(transport, "unsent_bytes", 0))

    @property
    def certified(self) -> frozenset[str] | None:
        """Return the names in the other side's certificate, as `madkv.tls` describes them; None without TLS."""
        return getattr(self.transport, "certified_names", None)

    @property
    def held_bytes(self) -> int:
        """Return the memory for data of this connection that is not dealt with yet."""
        waiting_bytes = self._waiting_bytes + BOX_OVERHEAD * len(self._boxes) if self._boxes else 0
        return len(self._rest) + waiting_bytes + self.unsent_bytes

    @property
    def read_bytes(self) -> int | None:
        """Return how many queued bytes the other side has read so far; None if nothing is queued."""
        unsent = self.unsent_bytes
        return self._queued_bytes - unsent if unsent else None

    @property
    def has_calls(self) -> bool:
        """Return whether the other side waits for an answer. Subclasses that answer calls override this."""
        return False

    @property
    def host(self) -> str:
        """Return the other side's address without its port."""
        return str(getattr(self.transport.getPeer(), "host", ""))

    @property
    def peer(self) -> str:
        """Return the other side's address for the log."""
        address = self.transport.getPeer()
        return f"{getattr(address, 'host', address)}:{getattr(address, 'port', '')}"

    # --- For Twisted ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Set up the socket, and register the connection."""
        self.open = True
        if ITCPTransport.providedBy(self.transport):
            self.transport.setTcpNoDelay(True)
            self.transport.setTcpKeepAlive(True)
        self.transport.registerProducer(self, True)
        if self._admission is not None:
            self._admission.joined(self)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Forget all data that was not handled or sent yet."""
        self.open = False
        if self._admission is not None:
            self._admission.left(self)
        self._boxes.clear()
        self._rest.clear()
        self._watch_half_box()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        self._note_busy(is_busy=False)
        # The transport keeps data that could not be sent. It forms a reference cycle with this protocol, which the
        # garbage collector may find much later.
        self._forget_unsent()

    def _forget_unsent(self) -> None:
        transport = self.transport
        if getattr(transport, "dataBuffer", None) is None:  # with TLS, the transport below it has one
            transport = getattr(transport, "transport", None)
        if getattr(transport, "dataBuffer", None) is not None:
            transport.dataBuffer, transport.offset = b"", 0
            transport._tempDataBuffer, transport._tempDataLen = [], 0

    def dataReceived(self, data: bytes) -> None:
        """Divide the data into boxes, and handle them in order."""
        self.was_heard = True
        if self._rest:
            joined = self._rest.joined(data, self.box_bytes_max)
            if joined is None:
                self._part_came(len(data))
                return
            data = joined
        waiting_bytes = self._waiting_bytes if self._boxes else 0
        try:
            consumed = parse_boxes(data, self._boxes, self.box_bytes_max)
        except ProtocolError as error:
            # Drop the complete boxes before the invalid data, too: their answers could not be sent any more.
            self.drop(str(error))
            return
        if consumed < len(data):
            self._rest.keep(data[consumed:])
        if consumed and self._half_box is not None:
            self._half_box.cancel()
            self._half_box = None
        self._handle()
        if self._rest or self._half_box is not None:
            self._watch_half_box()
        if self._rest or self._boxes or self._holds:
            self._waiting_bytes = waiting_bytes + len(data)
            if len(self._rest) < LONG_BOX_BYTES:
                self._report(got_on=consumed > 0)
            else:
                self._part_came(len(data), got_on=consumed > 0)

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
                    is_busy = self.open
                    self._next_slice = self._clock.callLater(0, self._go_on_with_slice)
                    self._stop_reading()
        except ProtocolError as error:
            self.drop(str(error))
        finally:
            self._handling = False
            if self._outgoing:
                self._flush()
            if is_busy is not self._is_busy:
                self._note_busy(is_busy=is_busy)

    @property
    def _slice_seconds(self) -> float:
        return SLICE_SECONDS if self._admission is None else SLICE_SECONDS / (1 + self._admission.busy)

    def _note_busy(self, *, is_busy: bool) -> None:
        if self._admission is not None:
            self._admission.busy += is_busy - self._is_busy
        self._is_busy = is_busy

    def _go_on_with_slice(self) -> None:
        self._next_slice = None
        if (self.is_held or self._unread_by_peer) and self._is_busy:
            self._note_busy(is_busy=False)  # it waits for something other than its next slice of time
        self._go_on()

    # --- Time limit for a partial box -------------------------------------------------------------------------------

    def _watch_half_box(self) -> None:
        """Start or cancel the time limit for a partial box. There is none while this side does not read."""
        wanted = bool(self._rest) and self.open and not self._is_paused
        if wanted and self._half_box is None:
            self._half_box = self._clock.callLater(BOX_SECONDS_MAX, self._half_box_overdue)
        elif not wanted and self._half_box is not None:
            self._half_box.cancel()
            self._half_box = None

    def _half_box_overdue(self) -> None:
        self._half_box = None
        self.drop(f"a box was not complete after {BOX_SECONDS_MAX:g} seconds")

    # --- Memory limit: if the other side does not read, nothing is read from it -------------------------------------

    def _report(self, *, got_on: bool) -> None:
        """Tell the admission how much memory this connection holds."""
        if self._admission is None or not self.open or self._is_abandoned:
            return
        held_bytes = self.held_bytes
        self._holds = held_bytes > 0
        if self._holds:
            self._admission.holds(self, held_bytes, got_on=got_on)
        else:
            self._admission.holds_nothing(self)

    def pauseProducing(self) -> None:
        """Stop handling boxes, because the other side does not read their answers."""
        self._unread_by_peer = True
        self._stop_reading()

    def resumeProducing(self) -> None:
        """Continue when the other side has read all answers."""
        self._unread_by_peer = False
        self._go_on()

    def stopProducing(self) -> None:
        """Do nothing: the transport is closing, and connectionLost follows."""

    def _stop_reading(self) -> None:
        """Handle no more boxes for a new reason."""
        self._is_paused = True
        if self.open:
            self.transport.pauseProducing()
            self._watch_half_box()

    def _go_on(self) -> None:
        """Continue after one of the reasons is gone, if there is no other one."""
        self._is_paused = self.is_held or self._unread_by_peer or self._next_slice is not None
        if not self.open or self._is_abandoned or self._is_paused:
            return
        self._handle()
        if self.open and not self._is_abandoned and not self._is_paused:
            self.transport.resumeProducing()
            self._watch_half_box()
            if self._holds:
                self._report(got_on=True)

    def _part_came(self, size_bytes: int, *, got_on: bool = False) -> None:
        """Handle another part of a long box, but not its end.

        Pause the connection if necessary, so that long boxes do not take the time of short ones.
        """
        self._report(got_on=got_on)
        if self._admission is None or self._next_slice is not None:
            return
        seconds = self._admission.pace(size_bytes)
        if seconds > 0:
            self._next_slice = self._clock.callLater(seconds, self._go_on_with_slice)
            self._stop_reading()

    # --- Writing ----------------------------------------------------------------------------------------------------

    def _flush_the_last(self) -> None:
        self._is_flush_due = False
        if self._outgoing:
            self._flush()

    def _flush(self) -> None:
        data = b"".join(self._outgoing)
        self._outgoing.clear()
        self._outgoing_bytes = 0
        self._write(data)

    def _write(self, data: bytes) -> None:
        """Write to the socket what it takes at once. Leave the rest to the transport."""
        if not self.open or self._is_abandoned:
            return  # earlier data may be missing, so nothing may follow it
        data = send_now(self.transport, data)
        if not data:
            return
        self.transport.write(data)
        self._queued_bytes += len(data)
        if self._admission is not None and (unsent_bytes := self.unsent_bytes):
            if unsent_bytes > UNSENT_BYTES_MAX:
                self.drop(f"its unread answers exceed {UNSENT_BYTES_MAX:,} bytes")
            else:
                self._report(got_on=False)
