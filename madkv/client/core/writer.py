"""The writes of one client at one partition. Writes that are made together are sent in one message.

Pure, like inflight.py. A write waits in the queue until its session is not full. Then it gets a sequence number, which
it keeps through all retries. One coroutine handles all writes of a message. If the group refuses some of them, or the
message is lost, the coroutine retries those. session.py contains the rules.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial

from madkv.client.core.groups import CLOSED, Shared
from madkv.client.core.router import STRANGE
from madkv.client.core.session import Call, Session
from madkv.errors import (
    Abandoned,
    Busy,
    Locked,
    MadKVError,
    OutcomeUnknown,
    OutOfFiles,
    ProtocolError,
    Refused,
    Rejected,
    TimedOut,
    UnknownSession,
    WriteTimedOut,
    WrongPartition,
)
from madkv.limits import AMP_VALUE_BYTES_MAX
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.outcomes import ASK_AGAIN, take_write_outcomes
from madkv.wire.writes import (
    ADD,
    COMMIT,
    DELETE,
    DELETE_RANGE,
    GRANT,
    HEAD_BYTES,
    PREPARE,
    REVOKE,
    SWAP,
    TRANSACT,
    WRITE_BYTES,
    encode_writes,
    turns_field,
)

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Callable, Iterator
    from typing import Any

    from madkv.client.core.groups import Groups
    from madkv.wire.pending_calls import Caller

WITH_BYTES = frozenset((SWAP, TRANSACT, GRANT, DELETE_RANGE, PREPARE, COMMIT, ADD))
"""Kinds of writes whose outcome is not a bool."""
OF_ONE_GROUP = frozenset((PREPARE, COMMIT))
"""Parts of transactions across groups, which must not be made at another group. If theirs is busy, or does not own the
keys, their outcome is None: the client drops the transaction, and tries again."""
MAY_STILL_HAPPEN = "the write may have taken effect, or may still do so, but not after a later one to the same key"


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
        self.writer: Writer | None = None
        """The Writer that has given it its sequence number; None before that and after the write has ended."""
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
                self.writer.end(self)
        elif self.undo is not None:  # its answer has arrived, but not reached the caller
            undo, self.undo = self.undo, None
            undo()


class Writer:
    """The session of a client at one partition, and the writes that wait there."""

    def __init__(self, groups: Groups, group: int, place: Callable[[Write], None]) -> None:
        """`place` passes a write to the partition that owns its key."""
        self.session = Session()
        self.queue: OrderedDict[Write, None] = OrderedDict()  # a dict skips all removed keys to find its first one
        """Writes that were not sent yet, the oldest first."""
        self._groups = groups
        self._driver = groups.driver
        self._place = place
        self._group = group
        self._errors: tuple[type[Exception], ...] = (MadKVError, *groups.driver.unreachable)
        self._opening = Shared(groups.driver, self._open)
        self.is_due = False
        """Whether the queue will be sent in the next iteration of the event loop."""
        self._pauses = 0  # messages that wait for their next try

    # --- The queue ----------------------------------------------------------------------------------------------------

    def add(self, write: Write) -> None:
        """Send a write in the next iteration of the event loop, together with others that are made until then."""
        write.queue = self.queue
        self.queue[write] = None
        if write.is_urgent:
            self.queue.move_to_end(write, last=False)
        self._wake()

    async def reserve(self, write: Write) -> tuple[int, int]:
        """Give a write its number without sending it. Return the session in which it will be sent, and the number."""
        session: int | None = None
        while session is None:
            if self._caller() is None:
                await self._groups.retried(self._group, lambda: write.key, self._open_on)
            write.numbered = self._driver.waiter()
            self.add(write)
            session, number = await write.numbered
            if session is None:  # it has ended meanwhile
                self.end(write)
        return session, number

    def send_reserved(self, write: Write) -> None:
        """Send a write that has its number."""
        self._send([write])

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
        """Add a write that was sent alone, with the number of `Session.next_alone`."""
        write.writer = self
        self.session.begun_alone(write)

    def end(self, write: Write) -> None:
        """Forget a write that has its answer, or that was given up. This can make room for others in the session."""
        write.writer = None
        self.session.end(write)
        if self._pauses:
            self._wake_oldest()
        if self.queue:
            self._wake()

    def note_late(self) -> None:
        """Note that a write of this session is given up, although it may still take effect."""
        if self._groups.late is not None and self.session.index is not None:
            self._groups.late[self._group, self.session.index] = self.session.boot

    def _others_late(self) -> list[int]:
        """Return the other sessions at this group in which a write was given up."""
        late = self._groups.late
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
        if self._groups.is_copied():
            return  # the parent process made these writes before a fork, and sends them
        for message in self._messages():
            self._send(message)

    def _send(self, message: list[Write]) -> None:
        index, floor, caller = self.session.index, self.session.floor, self._caller()
        if index is None or caller is None or self.session.is_void(message[0]):
            self._groups.works.start(self._deliver(message))
        else:
            # This is the usual case: only the answer is outstanding, so a callback is enough, and faster.
            self._sending(message)
            replica = self._groups.router.first(self._group)
            answered = partial(self.answered, index, floor, replica, message)
            caller.post(codec.WRITE, _fields(index, floor, message), answered)

    def _caller(self) -> Caller | None:
        """Return the connection on which writes can be sent at once in the open session; None if there is none."""
        caller: Caller | None = self._groups.at_hand(self._group)
        if (
            self.session.index is None
            or caller is None
            or caller.takes_writes < codec.ADD_VERSION
            or not self._groups.is_unbroken(caller)
            or self._others_late()
        ):
            return None
        return caller

    def answered(self, index: int, floor: int, replica: int, writes: list[Write], answer: Box | Exception) -> None:
        """Process the answer to a message with these writes, or the reason for none."""
        why = self._settle(index, floor, writes, self._outcomes(answer, len(writes)))
        if writes:
            failed = None if why is None or isinstance(why, UnknownSession) else (replica, why)
            self._groups.works.start(self._deliver(writes, failed))
        self._groups.works.one_ended()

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
        self.end(write)
        self._driver.fail(write.waiter, error)

    def _end_unexecuted(self, write: Write) -> None:
        """End a write that was not executed, and must not be made elsewhere."""
        self.end(write)
        self._driver.succeed(write.waiter, None)

    # --- Messages -----------------------------------------------------------------------------------------------------

    async def _deliver(self, writes: list[Write], failed: tuple[int, Exception] | None = None) -> None:
        """Retry until each of these writes has its answer or has moved to another partition.

        See `Groups.retried` for `failed`.
        """

        def note_pause(pause: Any) -> None:
            self._pauses += 1 if pause is not None else -1
            for write in writes:
                write.pause = pause

        try:
            while writes:
                try:
                    await self._groups.retried(
                        self._group,
                        lambda: _first_key(writes),
                        lambda caller: self._attempt(caller, writes),
                        note_pause,
                        failed,
                    )
                except WrongPartition:
                    failed = None
                    self._leave(writes)
        except (Exception, self._driver.cancelled) as error:
            for write in _waiting(writes):
                self._fail(write, self._final(write, error))
            if not isinstance(error, (*self._errors, self._driver.cancelled)):
                raise  # of a signal handler, or a fault in this code

    def _final(self, write: Write, error: BaseException) -> BaseException:
        """Return the error for the caller of a write that is not tried again."""
        if isinstance(error, (OutOfFiles, *STRANGE)):
            try:
                self.session.refused(write, error)
            except OutcomeUnknown as unknown:
                return unknown
        if isinstance(error, TimedOut) and write.sent_in is not None:
            self.note_late()
            return WriteTimedOut(f"{error}; {MAY_STILL_HAPPEN}")
        return self._groups.final(error)

    def _leave(self, writes: list[Write]) -> None:
        """Pass on the writes whose keys belong to another partition now. This group refused them."""
        kept: list[Write] = []
        for write in _waiting(writes):
            if self._groups.router.group_of(write.key) == self._group:
                kept.append(write)
                continue
            try:
                self.session.moved(write)
            except OutcomeUnknown as unknown:
                self._fail(write, unknown)
            else:
                if write.kind in OF_ONE_GROUP:
                    self._end_unexecuted(write)
                else:
                    self.end(write)
                    self._place(write)
        writes[:] = kept

    async def _attempt(self, caller: Caller, writes: list[Write]) -> None:
        """Send the writes, and open a session first if necessary. Remove those that have ended from the list.

        Raises the error that makes the others wait. If this is WrongPartition, the refused writes come first in the
        list.
        """
        session = self.session
        sessions_lost = 0
        while writes:
            index = await self._open_on(caller)
            floor = session.floor
            writes[:] = self._sending(writes)
            if not writes:
                return
            why = self._settle(index, floor, writes, await self._ask(caller, index, floor, writes))
            if isinstance(why, UnknownSession):
                sessions_lost += 1
                if sessions_lost > 1:  # the server has lost a new session, too: wait before opening the next one
                    raise ProtocolError(str(why))
            elif why is not None:
                raise why

    async def _open_on(self, caller: Caller) -> int:
        """Return the index of the open session. Open one if there is none."""
        while (index := self.session.index) is None or self._others_late():
            await self._opening.wait(caller)
            if not caller.open:
                raise ProtocolError("the connection is closed")
        return index

    def _settle(self, index: int, floor: int, writes: list[Write], outcomes: list[Any]) -> Exception | None:
        """Return the outcomes to the callers. Only the writes that must be sent again stay in the list.

        Return the error because of which they have to wait; None if they can be sent at once.
        """
        session = self.session
        why: Exception | None = None
        refused: list[Write] = []  # because another group owns the key
        left: list[Write] = []
        is_held_up = False
        self.is_due = True  # callers may make further writes now: they are sent together at the end of this method
        for write, outcome in zip(writes, outcomes, strict=True):
            if write.writer is not self:
                continue  # the caller has given it up meanwhile
            if outcome is ASK_AGAIN:
                left.append(write)
            elif type(outcome) is Locked:
                session.not_executed(write)
                left.append(write)
            elif not isinstance(outcome, Exception) and isinstance(outcome, bool) == (write.kind in WITH_BYTES):
                left.append(write)
                why = why or ProtocolError("the outcome belongs to another kind of write")
            elif not isinstance(outcome, Exception):
                session.answered(write)
                self.end(write)
                if self._groups.late:
                    self._groups.late.pop((self._group, index), None)  # the floor is higher than all earlier writes
                if write.kind == GRANT:
                    write.undo = partial(self._revoke, write.key, outcome)
                    if write.is_given_up:
                        write.give_up()
                self._driver.succeed(write.waiter, outcome)
            elif isinstance(outcome, WrongPartition):
                session.not_executed(write)
                if write.kind in OF_ONE_GROUP and write.sent_in is None:
                    self._end_unexecuted(write)
                else:
                    refused.append(write)
                    why = outcome
            elif isinstance(outcome, UnknownSession):
                try:
                    session.lost(write, index)
                except OutcomeUnknown as unknown:
                    self._fail(write, unknown)
                else:
                    left.append(write)
                    why = why or outcome
            elif isinstance(outcome, Rejected) and write.kind > DELETE:
                # The group's format level is too low. It never falls, so no earlier attempt was executed either.
                session.answered(write)
                self._fail(write, outcome)
            elif isinstance(outcome, self._groups.retryable):
                if isinstance(outcome, Refused):
                    session.not_executed(write)
                    if write.kind in OF_ONE_GROUP and isinstance(outcome, Busy) and write.sent_in is None:
                        self._end_unexecuted(write)
                        continue
                    is_held_up = is_held_up or (isinstance(outcome, Busy) and write.sequence == floor)
                left.append(write)
                why = why or outcome
            else:
                self._fail(write, outcome)
        writes[:] = refused + left
        for write in [write for write in writes if write.is_given_up and write.sent_in is None]:
            self.end(write)
            writes.remove(write)
        if is_held_up:
            # The server executes the oldest write even if the session's records are full. So there is another reason,
            # such as the number of leases, and it may last. The other writes of the session must not wait for that.
            session.release_numbers()
            self._wake_oldest()
        self.is_due = False
        if self.queue:
            self._send_queue()
        if not writes or (isinstance(why, Busy) and floor < session.floor == writes[0].sequence):
            # The session's records were full on the server. Now the next message has a higher floor, which frees some
            # of them, and the server executes the oldest write in any case.
            return None
        return why

    def _sending(self, writes: list[Write]) -> list[Write]:
        """Return the writes that can be sent in the open session. Fail the others, because their outcome is unknown."""
        sending = []
        for write in _waiting(writes):
            if write.kind == GRANT and write.sent_in is None and self._groups.closed:
                self._fail(write, Abandoned(CLOSED))
                continue
            if self.session.is_void(write):
                self._end_unexecuted(write)
                continue
            if not write.sequence:
                if self.session.full:  # let it wait in the queue, before all others
                    write.writer, write.queue = None, self.queue
                    self.queue[write] = None
                    self.queue.move_to_end(write, last=False)
                    continue
                self.session.add(write)
            try:
                self.session.sending(write)
            except OutcomeUnknown as unknown:
                self._fail(write, unknown)
            else:
                sending.append(write)
        return sending

    def _revoke(self, key: bytes, number: bytes) -> None:
        """Revoke a lease in the background."""

        async def work() -> None:
            write = Write(REVOKE, key, number, is_urgent=True)
            write.waiter = self._driver.waiter()
            self._place(write)
            await write.waiter

        if not self._groups.is_dropped:
            self._groups.works.start(work())

    async def _ask(self, caller: Caller, index: int, floor: int, writes: list[Write]) -> list[Any]:
        """Send the writes. Return an outcome or an error for each."""
        if caller.takes_writes < codec.WRITES_VERSION:
            return await self._driver.together([self._ask_alone(caller, index, floor, write) for write in writes])
        if caller.takes_writes < codec.ADD_VERSION and any(write.kind >= ADD for write in writes):
            known = [write for write in writes if write.kind < ADD]
            outcomes = iter(await self._ask(caller, index, floor, known) if known else ())
            what = "counters and keys that expire"
            refusal = Rejected(f"the server runs an older version of MadKV, without {what}: upgrade it")
            return [refusal if write.kind >= ADD else next(outcomes) for write in writes]
        try:
            answer: Box | Exception = await caller.call(codec.WRITE, _fields(index, floor, writes))
        except self._errors as error:
            answer = error
        return self._outcomes(answer, len(writes))

    def _outcomes(self, answer: Box | Exception, count: int) -> list[Any]:
        try:
            return take_write_outcomes(codec.raise_if_error(answer, codec.WRITE), count)
        except self._errors as error:
            return [error.with_traceback(None)] * count  # the traceback refers to frames that refer to the error

    async def _ask_alone(self, caller: Caller, index: int, floor: int, write: Write) -> Any:
        """Send one write to a server of the first release, which accepts only one in each message."""
        if write.kind > DELETE:
            return Rejected(
                "the server runs an older version of MadKV, without transactions, leases and range deletes: upgrade it"
            )
        content = write.kind, write.sequence, write.key, write.value
        try:
            return codec.take_single(write.kind, await caller.call(*codec.single_write(index, floor, content)))
        except self._errors as error:
            return error

    async def _open(self, caller: Caller) -> None:
        session, late = self.session, self._groups.late or {}
        for index in self._others_late():
            if late.get((self._group, index)) == session.boot:  # otherwise the server has restarted without it
                await caller.call(codec.CLOSE_SESSION, codec.integer(b"session", index))
            late.pop((self._group, index), None)
        if session.index is not None:
            return
        if session.to_close is not None:
            await caller.call(codec.CLOSE_SESSION, codec.integer(b"session", session.to_close))
            session.to_close = None
        client_id = session.client_id
        opened = await caller.call(codec.OPEN_SESSION, field(b"client_id", client_id))
        if caller.open and client_id == session.client_id:
            session.opened(codec.take_answer_integer(opened, b"session"))


def _fields(index: int, floor: int, writes: list[Write]) -> bytes:
    each = [(write.kind, write.sequence, write.key, write.value) for write in writes]
    turns = [(write.sequence, write.turn) for write in writes if write.turn]
    return blob(b"writes", encode_writes(index, floor, each)) + turns_field(turns)


def _waiting(writes: list[Write]) -> Iterator[Write]:
    """Yield the writes that still wait. A caller can give up its write when the write before it ends."""
    return (write for write in writes if write.writer is not None)


def _first_key(writes: list[Write]) -> bytes | None:
    return next((write.key for write in writes if write.writer is not None), None)
