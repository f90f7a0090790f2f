"""The writes of one client at one partition. Writes that are made together are sent in one message.

Pure, like inflight.py. A write waits in the queue until its session is not full. Then it gets a sequence number, which
it keeps through all retries. One coroutine handles all writes of a message. If the group refuses some of them, or the
message is lost, the coroutine retries those. session.py contains the rules.
"""

from __future__ import annotations

from collections import OrderedDict

from madkv.client.core.session import Call, Session
from madkv.limits import AMP_VALUE_BYTES_MAX
from madkv.wire.writes import (
    GRANT,
    HEAD_BYTES,
    WRITE_BYTES,
)

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Callable, Iterator
    from typing import Any

    from madkv.client.core.groups import Groups


class Write(Call):
    """A write that waits for its answer, and its caller."""

    __slots__ = (
        "is_given_up",
        "is_urgent",
        "key",
        "kind",
        "numbered",
        "pause",
        "queue",
        "turn",
        "undo",
        "value",
        "waiter",
        "writer",
    )

    def __init__(self, kind: int, key: bytes, value: bytes, is_urgent: bool = False) -> None:
        super().__init__()
        self.kind = kind
        self.key = key
        self.value = value
        self.is_urgent = is_urgent
        """Whether it is sent before the others that wait."""
        self.turn = 0
        """The turn in which a transaction is made; 0 for none."""
        self.waiter: Any = None
        """The waiter that the caller awaits."""
        self.numbered: Any = None
        """The waiter that gets the session and the number of a write that is sent later, by `send_reserved`."""
        self.queue: dict[Write, None] | None = None
        """The queue in which the write waits to be sent for the first time."""
        self.writer: WriteQueue | None = None
        """The WriteQueue that has given it its sequence number; None before that and after the write has ended."""
        self.pause: Any = None
        """The waiter of the pause before the next try. Firing it ends the pause."""
        self.is_given_up = False
        """Whether the caller has given up a grant that may have been executed."""
        self.undo: Callable[[], object] | None = None
        """Revokes the lease that this write has granted."""

    def give_up(self, _: object = None) -> None:
        """Forget this write, because its caller no longer waits.

        A lease that nobody knows would last for its whole life. So if the group may have granted one, it is revoked as
        soon as its number is known.
        """
        if self.queue is not None:
            del self.queue[self]
            self.queue = None
        elif self.writer is not None:
            if self.kind == GRANT and self.sent_in is not None:
                self.is_given_up = True
            else:
                self.writer.finish(self)
        elif self.undo is not None:  # its answer has arrived, but not reached the caller
            undo, self.undo = self.undo, None
            undo()


class WriteQueue:
    """The session of a client at one partition, and the writes that wait there."""

    def __init__(self, groups: Groups, group: int) -> None:
        self.session = Session()
        self.queue: OrderedDict[Write, None] = OrderedDict()  # a dict skips all removed keys to find its first one
        """Writes that were not sent yet, the oldest first."""
        self._groups = groups
        self._driver = groups.driver
        self._group = group
        self.is_due = False
        """Whether the queue will be sent in the next iteration of the event loop."""
        self._pauses = 0  # messages that wait for their next try

    def add(self, write: Write) -> None:
        """Send a write in the next iteration of the event loop, together with others that are made until then."""
        write.queue = self.queue
        self.queue[write] = None
        if write.is_urgent:
            self.queue.move_to_end(write, last=False)
        self._wake()

    @property
    def has_writes(self) -> bool:
        """Whether a write waits for its answer."""
        return bool(self.queue) or self.session.oldest is not None

    def give_up_grants(self, error: BaseException) -> None:
        """Give up all leases that are being granted, and raise the error in their callers."""
        for write in self.session.waiting:
            if isinstance(write, Write) and write.kind == GRANT and not write.is_given_up:
                write.give_up()
                self._driver.fail(write.waiter, error)

    def adopt(self, write: Write) -> None:
        """Add a write that was sent alone, with the number of `Session.next_fast_sequence`."""
        write.writer = self
        self.session.adopt_fast(write)

    def finish(self, write: Write) -> None:
        """Forget a write that has its answer, or that was given up. This can make room for others in the session."""
        write.writer = None
        self.session.finish(write)
        if self._pauses:
            self._wake_oldest()
        if self.queue:
            self._wake()

    def note_abandoned(self) -> None:
        """Note that a write of this session is given up, although it may still take effect."""
        if self._groups.abandoned_sessions is not None and self.session.index is not None:
            self._groups.abandoned_sessions[self._group, self.session.index] = self.session.boot

    def _others_late(self) -> list[int]:
        """Return the other sessions at this group in which a write was given up."""
        late = self._groups.abandoned_sessions
        if not late:
            return []
        return [index for group, index in list(late) if group == self._group and index != self.session.index]

    def _wake_oldest(self) -> None:
        oldest = self.session.oldest
        if isinstance(oldest, Write) and oldest.pause is not None:
            # The server executes the oldest write even if the session's records are full, so this write can stop
            # waiting. End its pause later: within this call, it could end at once, and then the next one, and so on.
            pause, oldest.pause = oldest.pause, None
            self._driver.call_later(0, lambda: self._driver.succeed(pause, None))

    def _wake(self) -> None:
        if not self.is_due and not self.session.full:
            self.is_due = True
            self._driver.soon(self._send_queue)

    def _send_queue(self) -> None:
        """Send the queue, in as many messages as necessary."""
        self.is_due = False
        if self._groups.is_forked():
            return  # the parent process made these writes before a fork, and sends them
        for message in self._messages():
            self._send(message)

    def _send(self, message: list[Write]) -> None:
        """Send one batch."""
        raise NotImplementedError

    def _messages(self) -> Iterator[list[Write]]:
        """Take writes out of the queue until the session is full. Yield them in messages."""
        session, queue = self.session, self.queue
        message: list[Write] = []
        size_bytes = HEAD_BYTES
        while queue and not session.full:
            write = next(iter(queue))
            own_bytes = WRITE_BYTES + len(write.key) + len(write.value)
            if message and size_bytes + own_bytes > AMP_VALUE_BYTES_MAX:
                yield message
                message, size_bytes = [], HEAD_BYTES
                continue  # the caller may have given up this write meanwhile
            del queue[write]
            write.queue, write.writer = None, self
            session.add(write)
            if write.numbered is not None:
                self._driver.succeed(write.numbered, (session.reserve(write), write.sequence))
                continue
            message.append(write)
            size_bytes += own_bytes
        if message:
            yield message

    def _fail(self, write: Write, error: BaseException) -> None:
        self.finish(write)
        self._driver.fail(write.waiter, error)

    def _end_unexecuted(self, write: Write) -> None:
        """End a write that was not executed, and must not be made elsewhere."""
        self.finish(write)
        self._driver.succeed(write.waiter, None)
