"""The server side of `madkv compare`: a digest of one range of pairs, as of a log index that all replicas share.

The command takes three steps. It tells every replica to *expect* a random mark. It has the leader append the *mark* to
the log. Each replica opens a view just after it has applied that entry, and reads the range on a thread. The command
then fetches each *digest*. If one differs from a majority's, it *blames* that replica, which then counts as damaged.

A mark is an entry that closes a session which cannot exist, so it changes nothing, at any format level.
"""

import hashlib
import struct
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from madkv.errors import Busy, InvalidArgument, Rejected
from madkv.limits import MARK_MIN, MARK_SECONDS_MAX, MIB
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import CloseSession, Operation
from madkv.state.read_plans import Accesses, Span
from madkv.state.state_machine import StateMachine
from madkv.state.visible import BackupView
from madkv.storage.records import DIVERGED, Damaged
from madkv.wire import codec
from madkv.wire.boxes import Box, field

RANGE_PAIRS, RANGE_BYTES = 10_000, 8 * MIB
"""A range ends at this many pairs or bytes. Equal replicas therefore end it at the same key."""
EXPECTED_MAX = 8
_LENGTHS = struct.Struct(">HiQ")


@attrs.define(eq=False)
class _Expected:
    start: bytes
    is_marked: bool = False
    outcome: bytes | Exception | None = None
    """The fields of the response, once the range has been read."""
    waiting: list[Deferred[None]] = attrs.Factory(list)

    def take_mark(self) -> bool:
        """Return whether the mark is applied for the first time. A retry may have appended it again."""
        was_marked, self.is_marked = self.is_marked, True
        return not was_marked

    def finish(self, outcome: bytes | Exception) -> None:
        """Record the outcome, and resume the requests that wait for it."""
        self.outcome = outcome
        for each in self.waiting:
            if not each.called:
                each.callback(None)


@attrs.define(eq=False, slots=False)
class Digests:
    """The marks that one replica expects, and their digests until they are fetched."""

    _clock: IReactorTime
    _replica: Replica
    _fsm: StateMachine

    def __attrs_post_init__(self) -> None:
        self._expected: dict[int, _Expected] = {}

    async def step(self, box: Box) -> bytes:
        """Execute a Compare request, and return the response's fields."""
        if self._replica.read_ahead is None:
            raise Rejected("a server in memory has no other replicas")
        step, mark = box.get(b"step"), codec.take_integer(box, b"mark")
        if mark < MARK_MIN:
            raise InvalidArgument(f"a mark is at least {MARK_MIN}")
        if step == b"expect":
            self._expected[mark] = _Expected(box.get(b"start", b""))
            if len(self._expected) > EXPECTED_MAX:  # Its command has probably been interrupted.
                del self._expected[next(iter(self._expected))]
            self._replica.observe(self._applied)
        elif step == b"mark":
            await result_of(self._replica.propose, CloseSession(mark))
        elif step == b"digest":
            return await self._digest(mark)
        elif step == b"blame":
            self._replica.damage.found(DIVERGED)
        else:
            raise InvalidArgument("the step is expect, mark, digest or blame")
        return b""

    async def _digest(self, mark: int) -> bytes:
        if (expected := self._expected.get(mark)) is None:
            raise Busy("it has restarted, or too many comparisons are running")
        if expected.outcome is None:
            expected.waiting.append(read := Deferred[None]())
            await read.addTimeout(MARK_SECONDS_MAX, self._clock, lambda result, seconds: None)
        self._expected.pop(mark, None)
        if isinstance(expected.outcome, Exception):
            raise expected.outcome
        if expected.outcome is None:
            raise Busy("it is too far behind its leader, or too slow")
        return expected.outcome

    def _applied(self, operation: Operation) -> None:
        expected = self._expected.get(operation.session) if isinstance(operation, CloseSession) else None
        if expected is None or not expected.take_mark() or (read_ahead := self._replica.read_ahead) is None:
            return
        done = partial(self._read, expected, self._fsm.last_applied)
        try:
            view = self._fsm.read_view(expected.start)
        except Busy as error:
            done(None, error)
            return
        accesses = Accesses(spans=[Span(expected.start, None, RANGE_PAIRS, RANGE_BYTES)])
        read_ahead.read(accesses, expected, partial(digest_of, view), partial(done, view))

    def _read(self, expected: _Expected, index: int, view: BackupView | None, result: Any) -> None:
        if view is not None:
            view.close()
        if isinstance(result, Damaged):
            self._replica.damage.found(str(result))
            result = field(b"damaged", b"True")
        if isinstance(result, bytes):
            result = codec.integer(b"index", index) + result
        expected.finish(result or Busy("it is shutting down"))


def digest_of(view: BackupView) -> bytes:
    """Read a range. Return the fields with its digest, its number of pairs, and where the next range starts."""
    digest, steps, pairs, size_bytes, last = hashlib.sha256(), 0, 0, 0, b""
    rest = b""
    for key, value in view:
        if key != last and (steps >= RANGE_PAIRS or size_bytes >= RANGE_BYTES):
            rest = field(b"rest", key)
            break
        steps, last = steps + 1, key
        digest.update(_LENGTHS.pack(len(key), -1 if value is None else len(value), view.deadline_of(key)) + key)
        if value is not None:
            digest.update(value)
            pairs, size_bytes = pairs + 1, size_bytes + len(value)
    return field(b"digest", digest.hexdigest().encode()) + codec.integer(b"pairs", pairs) + rest
