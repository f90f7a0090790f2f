"""Turns: the leader defers competing writes while a transaction retries after a conflict, so that it cannot starve.

Turns exist only in the leader's memory, and a new leader starts with none. No guarantee depends on them: validation at
commit time alone decides whether a transaction takes effect.

A turn covers a set of keys and ranges. It starts once all earlier overlapping turns are released. It is released when
its transaction arrives, when its connection closes, or after TURN_SECONDS_MAX. The writes that it deferred run before
the next turn, so a write waits for at most one turn. After a long streak of turns, their keys are left open briefly, so
that transactions without a turn can succeed.

A cross-partition transaction takes a turn in each group, and the client releases these after all groups have applied
its writes. Meanwhile, PREPAREs of other transactions are rejected: if they waited, they would keep their keys in other
groups locked. For the same reason, a COMMIT is never deferred.

The next turn does not wait for the previous transaction to become durable. Its client receives the values that the keys
are expected to have, so many turns can share one log entry. If such a value turns out to be incorrect, the transaction
fails with a conflict.
"""

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.limits import (
    KEY_BYTES_MAX,
    TURN_RANGE_KEYS,
    TURN_SECONDS_MAX,
    TURN_STREAK_SECONDS,
    TURN_WAIT_SECONDS,
    TURNS_MAX,
)
from madkv.wire.transactions import decode_expiring, decode_range_delete, decode_transaction
from madkv.wire.turns import Range, key_range
from madkv.wire.two_phase import decode_prepare
from madkv.wire.writes import ADD, DELETE, DELETE_RANGE, PREPARE, PUT_FOR, TRANSACT, Write, Writes

Owner = tuple[Hashable, Hashable]
"""A connection, and the number that its client assigned to the turn."""
NO_END = b"\xff" * (KEY_BYTES_MAX + 1)
"""A bound that sorts after every key."""
UNKNOWN: Any = object()
"""A placeholder for a counter's value until the increment is applied."""


Get = Callable[[bytes], bytes | None]
"""A function that returns the value of a key, or None."""


@attrs.define(eq=False)
class Turn:
    """A turn that is queued or active, or that was released and leaves its keys open briefly before the next one."""

    owner: Owner
    ranges: list[Range]
    reply: Callable[[bool], None] | None = None
    """The callback that reports to the client whether the turn has started. None while no request is outstanding."""
    earlier: int = 0
    """The number of overlapping turns ahead of this one."""
    later: list["Turn"] = attrs.field(factory=list)
    """The turns queued behind this one."""
    began: float | None = None
    """When it started deferring writes."""
    may_try: bool = False
    """Whether the client may run its transaction, because everything that it needs to read is applied."""
    streak_since: float = 0.0
    """When the current streak of back-to-back turns started."""
    deferred: list[Callable[[], None]] = attrs.field(factory=list)
    """Callbacks that propose the writes deferred by this turn."""
    is_over: bool = False
    is_used: bool = False
    """Whether a PREPARE or COMMIT of its transaction has arrived."""
    timer: IDelayedCall | None = None

    @property
    def size(self) -> int:
        """Return the turn's weight against TURNS_MAX."""
        return sum([1 if _is_key(each) else TURN_RANGE_KEYS for each in self.ranges])


class TurnQueue:
    """The turns of one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.turns: dict[Owner, Turn] = {}
        """All turns. While there are none, callers can skip this class."""
        # The active turns, by range. `_active_wide` holds only the ranges wider than one key.
        self._active: dict[Range, Turn] = {}
        self._active_wide: dict[Range, Turn] = {}
        self.in_flight: dict[int, list[Callable[[], None]]] = {}
        """The writes recorded by `passed`, by `id`, each with the callbacks to run once they are applied."""
        self._expected: dict[bytes, tuple[int, Any]] = {}  # key -> `id` of the writes that set it, value

    # --- Turns --------------------------------------------------------------------------------------------------------

    def request(self, owner: Owner, ranges: list[Range], reply: Callable[[bool], None]) -> None:
        """Call `reply` with True when the client may run its transaction, or with False after TURN_WAIT_SECONDS.

        If the client then repeats the request, the turn keeps its place in the queue. If there are too many turns, the
        client may proceed immediately, but no writes are deferred.
        """
        turn = self.turns.get(owner)
        if turn is not None and turn.ranges != ranges:
            self.release(owner)
            turn = None
        if turn is not None:
            self._notify(turn, False)  # the client has sent two concurrent requests
            turn.reply = reply
            if turn.may_try:
                self._notify(turn, True)
            return
        turn = Turn(owner, ranges, reply)
        if sum([other.size for other in self.turns.values()]) + turn.size > TURNS_MAX:
            reply(True)
            return
        for other in self.turns.values():
            if any(_overlap(mine, its) for mine in ranges for its in other.ranges):
                other.later.append(turn)
                turn.earlier += 1
        self.turns[owner] = turn
        if turn.earlier:
            self._wait(turn, TURN_WAIT_SECONDS)
        else:
            self._start(turn)

    def use(self, owner: Owner) -> None:
        """Record that a PREPARE or COMMIT has arrived in this turn. The turn continues."""
        turn = self.turns.get(owner)
        if turn is not None:
            turn.is_used = True

    def release(self, owner: Owner, is_used: bool = False) -> None:
        """Release a turn, if it exists, and propose the writes that it deferred.

        `is_used` is true if its transaction arrived. Otherwise its keys stay open for as long as the turn lasted, so
        clients that waste their turns can defer writes for at most half of the time.
        """
        turn = self.turns.pop(owner, None)
        if turn is None:
            return
        self._stop_timer(turn)
        self._notify(turn, False)
        now = self._clock.seconds()
        if turn.began is None or turn.is_over:
            self._start_next(turn)
            return
        for each in turn.ranges:
            del self._active[each]
            self._active_wide.pop(each, None)
        deferred, turn.deferred = turn.deferred, []
        for write in deferred:
            write()
        pause = now - turn.began
        if is_used or turn.is_used:
            streak = now - turn.streak_since
            pause = streak / 4 if streak >= TURN_STREAK_SECONDS else 0.0
        if pause:
            turn.is_over, turn.owner = True, (owner[0], turn)
            self.turns[turn.owner] = turn
            self._when_applied(partial(self._pause, turn, pause))
        else:
            self._start_next(turn, turn.streak_since)

    def close_all_of(self, connection: Hashable) -> None:
        """Release the turns of a closed connection."""
        while owned := [turn for turn in self.turns.values() if turn.owner[0] is connection]:
            for turn in owned:
                turn.reply = None
                self.release(turn.owner)

    def release_all(self) -> None:
        """Release all turns, because this server is not the leader. Waiting clients proceed, and are redirected."""
        turns, self.turns = self.turns, {}
        self._active.clear()
        self._active_wide.clear()
        for turn in turns.values():
            self._stop_timer(turn)
            for write in turn.deferred:
                write()
            self._notify(turn, True)

    def _pause(self, turn: Turn, seconds: float) -> None:
        if self.turns.get(turn.owner) is turn:
            self._wait(turn, seconds)

    def _start_next(self, turn: Turn, streak_since: float | None = None) -> None:
        """Start the turns that were waiting only for this one."""
        for other in turn.later:
            other.earlier -= 1
            if not other.earlier and self.turns.get(other.owner) is other:
                self._start(other, streak_since)

    def _start(self, turn: Turn, streak_since: float | None = None) -> None:
        """Start a turn. `streak_since` is inherited from the previous turn; None after a pause."""
        turn.began = self._clock.seconds()
        turn.streak_since = turn.began if streak_since is None else streak_since
        for each in turn.ranges:
            self._active[each] = turn
            if not _is_key(each):
                self._active_wide[each] = turn
        if streak_since is None or not all(map(self._shows_expected, turn.ranges)):
            # Transactions without a turn may have arrived during the pause, and scans do not show expected values.
            if turn.timer is None:
                self._wait(turn, TURN_WAIT_SECONDS)
            self._when_applied(partial(self._grant, turn))
        else:
            self._grant(turn)

    def _shows_expected(self, each: Range) -> bool:
        """Return whether a turn's client can see what this range will hold once all in-flight writes are applied."""
        return _is_key(each) and self._expected.get(each[0], (0, None))[1] is not UNKNOWN

    def _grant(self, turn: Turn) -> None:
        """Notify the client that its turn has started. The time limit runs from now, however slow the disks are."""
        if self.turns.get(turn.owner) is turn and not turn.is_over:
            turn.may_try = True
            self._wait(turn, TURN_SECONDS_MAX)
            self._notify(turn, True)

    def _when_applied(self, do: Callable[[], None]) -> None:
        """Call `do` once all writes currently in flight are applied."""
        if self.in_flight:
            self.in_flight[next(reversed(self.in_flight))].append(do)
        else:
            do()

    def _notify(self, turn: Turn, may_try: bool) -> None:
        reply, turn.reply = turn.reply, None
        if reply is not None:
            reply(may_try)

    def _wait(self, turn: Turn, seconds: float) -> None:
        self._stop_timer(turn)
        turn.timer = self._clock.callLater(seconds, self._timed_out, turn)

    def _stop_timer(self, turn: Turn) -> None:
        if turn.timer is not None:
            turn.timer.cancel()
            turn.timer = None

    def _timed_out(self, turn: Turn) -> None:
        turn.timer = None
        if turn.may_try or turn.is_over or turn.reply is None:
            self.release(turn.owner)  # the client is idle, or has not repeated its request
        else:
            self._wait(turn, TURN_WAIT_SECONDS)
            self._notify(turn, False)

    # --- Writes -------------------------------------------------------------------------------------------------------

    def blocking_turn(self, write: Write, owner: Owner) -> Turn | None:
        """Return a turn that covers keys modified by this write; None if the write may proceed.

        `owner` identifies the write's own turn. While that is active, the write never waits for other turns, since this
        could deadlock.
        """
        if self._has_started(owner):
            return None
        for changed in _changed(write):
            turn = self._active.get(changed)
            if turn is not None:
                return turn
            for covered, turn in (self._active_wide if _is_key(changed) else self._active).items():
                if _overlap(changed, covered):
                    return turn
        return None

    def _has_started(self, owner: Owner) -> bool:
        turn = self.turns.get(owner)
        return turn is not None and turn.began is not None

    def passed(self, writes: Writes, connection: Hashable, turns: dict[int, int]) -> None:
        """Record writes that are about to be proposed. `turns` maps sequence numbers of transactions to their turns.

        A transaction is expected to succeed only if it runs in its turn.
        """
        number = id(writes)
        self.in_flight[number] = []
        for kind, sequence, key, value in writes.writes:
            if kind <= DELETE:
                self._expected[key] = number, None if kind == DELETE else value
            elif kind in (ADD, PUT_FOR):
                self._expected[key] = number, UNKNOWN if kind == ADD else decode_expiring(value)[1]
            elif kind == TRANSACT and self._has_started((connection, turns.get(sequence))):
                for change in decode_transaction(value)[1]:
                    if not change.is_stamped:
                        self._expected[change.key] = number, change.value

    def applied(self, writes: Writes) -> None:
        """Forget writes recorded by `passed`, now that they are applied or rejected."""
        number = id(writes)
        waiting = self.in_flight.pop(number, None)
        if waiting is None:
            return
        for write in writes.writes:
            for key, _ in _changed(write):
                if self._expected.get(key, (0,))[0] == number:
                    del self._expected[key]
        for do in waiting:
            do()

    def expected(self, get: Get) -> Get:
        """Return a getter for the values that keys will have once all in-flight writes are applied, where known.

        `get` reads the applied state.
        """

        def value_of(key: bytes) -> bytes | None:
            value: bytes | None = self._expected.get(key, (0, UNKNOWN))[1]
            return get(key) if value is UNKNOWN else value

        return value_of


def _changed(write: Write) -> list[Range]:
    """Return the keys and ranges that a write modifies."""
    kind, _, key, value = write
    if kind <= DELETE or kind in (ADD, PUT_FOR):
        return [key_range(key)]
    if kind == TRANSACT:
        return [key_range(change.key) for change in decode_transaction(value)[1]]
    if kind == DELETE_RANGE:
        return [(key, decode_range_delete(value)[1] or NO_END)]
    if kind == PREPARE:
        return [key_range(change.key) for change in decode_prepare(value).changes]
    return []


def _is_key(each: Range) -> bool:
    return each == key_range(each[0])


def _overlap(one: Range, other: Range) -> bool:
    return one[0] < other[1] and other[0] < one[1]
