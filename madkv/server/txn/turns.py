"""Turns of transactions: the leader holds other writes back while a transaction that had conflicts tries again.

Turns exist only in the leader's memory, and a new leader begins without any. No promise depends on them: the checks at
the commit decide whether a transaction takes effect.

A turn is for some keys and ranges. It begins when all earlier turns that overlap it have ended. It ends when its
transaction arrives, when its connection is closed, or after TURN_SECONDS_MAX. The writes that it has held back come
before the next turn, so a write waits for one turn at most. If turns follow each other for long, their keys stay open
for a moment, in which transactions without a turn can succeed.

A transaction with keys of several groups has a turn in each. Such a turn goes on until the client ends it, after all
groups have made their changes. Parts of other transactions are refused meanwhile: if they waited, they would keep the
keys locked that they have in other groups. A COMMIT passes for the same reason.

The next turn does not wait until the last transaction is on the disks. Its client gets the values that the keys will
have then. So many turns can share a log entry. If a value turns out to be wrong, its transaction has a conflict.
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
"""A connection, and the number that its client has given to the turn."""
NO_END = b"\xff" * (KEY_BYTES_MAX + 1)
"""Is behind all keys."""
UNKNOWN: Any = object()
"""Stands for the value of a counter until it is applied."""


Get = Callable[[bytes], bytes | None]
"""Returns the value of a key, or None."""


@attrs.define(eq=False)
class Turn:
    """A turn that waits or has begun, or has ended and leaves its keys open for a moment before the next one."""

    owner: Owner
    ranges: list[Range]
    came: Callable[[bool], None] | None = None
    """Tells the client whether the turn has begun. None if the client was told, and has not asked again."""
    earlier: int = 0
    """The number of overlapping turns that come first."""
    later: list["Turn"] = attrs.field(factory=list)
    """The turns that wait for this one."""
    began: float | None = None
    """When it began to hold writes back."""
    may_try: bool = False
    """Whether the client can make its transaction: everything that it has to read is applied."""
    held_since: float = 0.0
    """When the first of the turns began that have followed each other without a break."""
    held: list[Callable[[], None]] = attrs.field(factory=list)
    """Makes the writes that wait for the end of this turn."""
    is_over: bool = False
    is_used: bool = False
    """Whether a part of its transaction has come."""
    timer: IDelayedCall | None = None

    @property
    def size(self) -> int:
        """Return what the turn counts towards TURNS_MAX."""
        return sum([1 if _is_key(each) else TURN_RANGE_KEYS for each in self.ranges])


class TurnQueue:
    """The turns of one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.turns: dict[Owner, Turn] = {}
        """All turns. While there are none, no other method has to be called."""
        # Those that hold writes back, by their ranges. `_begun_wide` has only the ranges of more than one key.
        self._begun: dict[Range, Turn] = {}
        self._begun_wide: dict[Range, Turn] = {}
        self.in_flight: dict[int, list[Callable[[], None]]] = {}
        """The writes that `passed` has noted, by their `id`, with what is to be done when they are applied."""
        self._expected: dict[bytes, tuple[int, Any]] = {}  # values, and the `id` of the writes that set them

    # --- Turns --------------------------------------------------------------------------------------------------------

    def ask(self, owner: Owner, ranges: list[Range], came: Callable[[bool], None]) -> None:
        """Call `came` with True when the client may try its transaction, or with False after TURN_WAIT_SECONDS.

        If the client asks again then, its turn keeps its place. If there are too many turns, the client may try at
        once, but no writes are held back.
        """
        turn = self.turns.get(owner)
        if turn is not None and turn.ranges != ranges:
            self.end(owner)
            turn = None
        if turn is not None:
            self._tell(turn, False)  # the client has asked twice at the same time
            turn.came = came
            if turn.may_try:
                self._tell(turn, True)
            return
        turn = Turn(owner, ranges, came)
        if sum([other.size for other in self.turns.values()]) + turn.size > TURNS_MAX:
            came(True)
            return
        for other in self.turns.values():
            if any(_overlap(mine, its) for mine in ranges for its in other.ranges):
                other.later.append(turn)
                turn.earlier += 1
        self.turns[owner] = turn
        if turn.earlier:
            self._wait(turn, TURN_WAIT_SECONDS)
        else:
            self._begin(turn)

    def use(self, owner: Owner) -> None:
        """Note that a part of a transaction has come in its turn, which goes on."""
        turn = self.turns.get(owner)
        if turn is not None:
            turn.is_used = True

    def end(self, owner: Owner, is_used: bool = False) -> None:
        """End a turn, if there is one, and make the writes that it has held back.

        `is_used` says whether its transaction has come. If not, its keys stay open for as long as it took. So clients
        that do nothing in their turns hold writes back for half of the time at most.
        """
        turn = self.turns.pop(owner, None)
        if turn is None:
            return
        self._stop_timer(turn)
        self._tell(turn, False)
        now = self._clock.seconds()
        if turn.began is None or turn.is_over:
            self._let_next(turn)
            return
        for each in turn.ranges:
            del self._begun[each]
            self._begun_wide.pop(each, None)
        held, turn.held = turn.held, []
        for write in held:
            write()
        pause = now - turn.began
        if is_used or turn.is_used:
            together = now - turn.held_since
            pause = together / 4 if together >= TURN_STREAK_SECONDS else 0.0
        if pause:
            turn.is_over, turn.owner = True, (owner[0], turn)
            self.turns[turn.owner] = turn
            self._when_applied(partial(self._pause, turn, pause))
        else:
            self._let_next(turn, turn.held_since)

    def close_all_of(self, connection: Hashable) -> None:
        """End the turns of a connection that is closed."""
        while owned := [turn for turn in self.turns.values() if turn.owner[0] is connection]:
            for turn in owned:
                turn.came = None
                self.end(turn.owner)

    def end_all(self) -> None:
        """End all turns, because this server does not lead its group. The clients that wait may try, and find out."""
        turns, self.turns = self.turns, {}
        self._begun.clear()
        self._begun_wide.clear()
        for turn in turns.values():
            self._stop_timer(turn)
            for write in turn.held:
                write()
            self._tell(turn, True)

    def _pause(self, turn: Turn, seconds: float) -> None:
        if self.turns.get(turn.owner) is turn:
            self._wait(turn, seconds)

    def _let_next(self, turn: Turn, held_since: float | None = None) -> None:
        """Begin the turns that have waited for this one alone."""
        for other in turn.later:
            other.earlier -= 1
            if not other.earlier and self.turns.get(other.owner) is other:
                self._begin(other, held_since)

    def _begin(self, turn: Turn, held_since: float | None = None) -> None:
        """Begin a turn. `held_since` is that of the turn before; None after a pause."""
        turn.began = self._clock.seconds()
        turn.held_since = turn.began if held_since is None else held_since
        for each in turn.ranges:
            self._begun[each] = turn
            if not _is_key(each):
                self._begun_wide[each] = turn
        if held_since is None or not all(map(self._shows_expected, turn.ranges)):
            # Transactions without a turn may have come in the pause, and scans do not show expected values.
            if turn.timer is None:
                self._wait(turn, TURN_WAIT_SECONDS)
            self._when_applied(partial(self._let_try, turn))
        else:
            self._let_try(turn)

    def _shows_expected(self, each: Range) -> bool:
        """Return whether the client of a turn can see what this range will have when all writes are applied."""
        return _is_key(each) and self._expected.get(each[0], (0, None))[1] is not UNKNOWN

    def _let_try(self, turn: Turn) -> None:
        """Tell the client that its turn has begun. Its time counts from now on, however slow the disks are."""
        if self.turns.get(turn.owner) is turn and not turn.is_over:
            turn.may_try = True
            self._wait(turn, TURN_SECONDS_MAX)
            self._tell(turn, True)

    def _when_applied(self, do: Callable[[], None]) -> None:
        """Call `do` when all writes are applied that are in flight now."""
        if self.in_flight:
            self.in_flight[next(reversed(self.in_flight))].append(do)
        else:
            do()

    def _tell(self, turn: Turn, may_try: bool) -> None:
        came, turn.came = turn.came, None
        if came is not None:
            came(may_try)

    def _wait(self, turn: Turn, seconds: float) -> None:
        self._stop_timer(turn)
        turn.timer = self._clock.callLater(seconds, self._time_is_over, turn)

    def _stop_timer(self, turn: Turn) -> None:
        if turn.timer is not None:
            turn.timer.cancel()
            turn.timer = None

    def _time_is_over(self, turn: Turn) -> None:
        turn.timer = None
        if turn.may_try or turn.is_over or turn.came is None:
            self.end(turn.owner)  # the client does nothing, or has not asked again
        else:
            self._wait(turn, TURN_WAIT_SECONDS)
            self._tell(turn, False)

    # --- Writes -------------------------------------------------------------------------------------------------------

    def turn_over(self, write: Write, owner: Owner) -> Turn | None:
        """Return a turn for keys that this write changes; None if the write may pass.

        `owner` names the turn in which the write is made. While that one lasts, the write never waits for others: they
        could wait for each other.
        """
        if self._has_begun(owner):
            return None
        for changed in _changed(write):
            turn = self._begun.get(changed)
            if turn is not None:
                return turn
            for held, turn in (self._begun_wide if _is_key(changed) else self._begun).items():
                if _overlap(changed, held):
                    return turn
        return None

    def _has_begun(self, owner: Owner) -> bool:
        turn = self.turns.get(owner)
        return turn is not None and turn.began is not None

    def passed(self, writes: Writes, connection: Hashable, turns: dict[int, int]) -> None:
        """Note writes that are about to be proposed. `turns` has the turns of transactions by their sequence numbers.

        Only a transaction in its turn is expected to succeed.
        """
        number = id(writes)
        self.in_flight[number] = []
        for kind, sequence, key, value in writes.writes:
            if kind <= DELETE:
                self._expected[key] = number, None if kind == DELETE else value
            elif kind in (ADD, PUT_FOR):
                self._expected[key] = number, UNKNOWN if kind == ADD else decode_expiring(value)[1]
            elif kind == TRANSACT and self._has_begun((connection, turns.get(sequence))):
                for change in decode_transaction(value)[1]:
                    if not change.is_stamped:
                        self._expected[change.key] = number, change.value

    def applied(self, writes: Writes) -> None:
        """Forget writes that `passed` has noted, since they were applied or refused."""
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
        """Return what gets values as they will be when all writes in flight are applied, as far as these are known.

        `get` returns those as far as writes were applied.
        """

        def value_of(key: bytes) -> bytes | None:
            value: bytes | None = self._expected.get(key, (0, UNKNOWN))[1]
            return get(key) if value is UNKNOWN else value

        return value_of


def _changed(write: Write) -> list[Range]:
    """Return the keys and ranges that a write changes."""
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
