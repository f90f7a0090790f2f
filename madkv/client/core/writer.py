"""The writes of one client at one partition. Writes that are made together are sent in one message.

Pure, like inflight.py. A write waits in the queue until its session is not full. Then it gets a sequence number, which
it keeps through all retries. One coroutine handles all writes of a message. If the group refuses some of them, or the
message is lost, the coroutine retries those. session.py contains the rules.
"""

from __future__ import annotations

from functools import partial

from madkv.client.core.groups import CLOSED, SingleFlight
from madkv.client.core.retry import WRONG_NODE_ERRORS
from madkv.client.core.write_queue import Write, WriteQueue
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
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.outcomes import ASK_AGAIN, take_write_outcomes
from madkv.wire.writes import (
    ADD,
    COMMIT,
    DELETE,
    DELETE_RANGE,
    GRANT,
    PREPARE,
    REVOKE,
    SWAP,
    TRANSACT,
    encode_writes,
    turns_field,
)

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Callable, Iterator
    from typing import Any

    from madkv.client.core.groups import Groups
    from madkv.wire.pending_calls import Caller

BYTES_OUTCOME_KINDS = frozenset((SWAP, TRANSACT, GRANT, DELETE_RANGE, PREPARE, COMMIT, ADD))
"""Kinds of writes whose outcome is not a bool."""
TWO_PHASE_KINDS = frozenset((PREPARE, COMMIT))
"""Parts of transactions across groups, which must not be made at another group. If theirs is busy, or does not own the
keys, their outcome is None: the client drops the transaction, and tries again."""
MAY_STILL_APPLY = "the write may have taken effect, or may still do so, but not after a later one to the same key"


class Writer(WriteQueue):
    """The writer."""

    def __init__(self, groups: Groups, group: int, route: Callable[[Write], None]) -> None:
        """`route` passes a write to the partition that owns its key."""
        super().__init__(groups, group)
        self._route = route
        self._errors: tuple[type[Exception], ...] = (MadKVError, *groups.driver.unreachable)
        self._opening = SingleFlight(groups.driver, self._open)

    async def reserve(self, write: Write) -> tuple[int, int]:
        """Give a write its number without sending it. Return the session in which it will be sent, and the number."""
        session: int | None = None
        while session is None:
            if self._caller() is None:
                await self._groups.with_retries(self._group, lambda: write.key, self._open_on)
            write.numbered = self._driver.waiter()
            self.add(write)
            session, number = await write.numbered
            if session is None:  # it has ended meanwhile
                self.finish(write)
        return session, number

    def send_reserved(self, write: Write) -> None:
        """Send a write that has its number."""
        self._send([write])

    def _send(self, message: list[Write]) -> None:
        index, floor, caller = self.session.index, self.session.floor, self._caller()
        if index is None or caller is None or self.session.is_void(message[0]):
            self._groups.tasks.start(self._deliver(message))
        else:
            # This is the usual case: only the answer is outstanding, so a callback is enough, and faster.
            self._sending(message)
            replica = self._groups.router.preferred(self._group)
            answered = partial(self.answered, index, floor, replica, message)
            caller.post(codec.WRITE, _fields(index, floor, message), answered)

    def _caller(self) -> Caller | None:
        """Return the connection on which writes can be sent at once in the open session; None if there is none."""
        caller: Caller | None = self._groups.ready_connection(self._group)
        if (
            self.session.index is None
            or caller is None
            or caller.takes_writes < codec.ADD_VERSION
            or not self._groups.is_intact(caller)
            or self._others_late()
        ):
            return None
        return caller

    def answered(self, index: int, floor: int, replica: int, writes: list[Write], answer: Box | Exception) -> None:
        """Process the answer to a message with these writes, or the reason for none."""
        why = self._settle(index, floor, writes, self._outcomes(answer, len(writes)))
        if writes:
            failed = None if why is None or isinstance(why, UnknownSession) else (replica, why)
            self._groups.tasks.start(self._deliver(writes, failed))
        self._groups.tasks.notify()

    # --- Messages -----------------------------------------------------------------------------------------------------

    async def _deliver(self, writes: list[Write], failed: tuple[int, Exception] | None = None) -> None:
        """Retry until each of these writes has its answer or has moved to another partition.

        See `Groups.with_retries` for `failed`.
        """

        def note_pause(pause: Any) -> None:
            self._pauses += 1 if pause is not None else -1
            for write in writes:
                write.pause = pause

        try:
            while writes:
                try:
                    await self._groups.with_retries(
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
        if isinstance(error, (OutOfFiles, *WRONG_NODE_ERRORS)):
            try:
                self.session.refused(write, error)
            except OutcomeUnknown as unknown:
                return unknown
        if isinstance(error, TimedOut) and write.sent_in is not None:
            self.note_abandoned()
            return WriteTimedOut(f"{error}; {MAY_STILL_APPLY}")
        return self._groups.final_error(error)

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
                if write.kind in TWO_PHASE_KINDS:
                    self._end_unexecuted(write)
                else:
                    self.finish(write)
                    self._route(write)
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
            elif not isinstance(outcome, Exception) and isinstance(outcome, bool) == (
                write.kind in BYTES_OUTCOME_KINDS
            ):
                left.append(write)
                why = why or ProtocolError("the outcome belongs to another kind of write")
            elif not isinstance(outcome, Exception):
                session.answered(write)
                self.finish(write)
                if self._groups.abandoned_sessions:
                    self._groups.abandoned_sessions.pop(
                        (self._group, index), None
                    )  # the floor is higher than all earlier writes
                if write.kind == GRANT:
                    write.undo = partial(self._revoke, write.key, outcome)
                    if write.is_given_up:
                        write.give_up()
                self._driver.succeed(write.waiter, outcome)
            elif isinstance(outcome, WrongPartition):
                session.not_executed(write)
                if write.kind in TWO_PHASE_KINDS and write.sent_in is None:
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
                    if write.kind in TWO_PHASE_KINDS and isinstance(outcome, Busy) and write.sent_in is None:
                        self._end_unexecuted(write)
                        continue
                    is_held_up = is_held_up or (isinstance(outcome, Busy) and write.sequence == floor)
                left.append(write)
                why = why or outcome
            else:
                self._fail(write, outcome)
        writes[:] = refused + left
        for write in [write for write in writes if write.is_given_up and write.sent_in is None]:
            self.finish(write)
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
            self._route(write)
            await write.waiter

        if not self._groups.is_dropped:
            self._groups.tasks.start(work())

    async def _ask(self, caller: Caller, index: int, floor: int, writes: list[Write]) -> list[Any]:
        """Send the writes. Return an outcome or an error for each."""
        if caller.takes_writes < codec.WRITES_VERSION:
            return await self._driver.gather([self._ask_alone(caller, index, floor, write) for write in writes])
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
        session, late = self.session, self._groups.abandoned_sessions or {}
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
