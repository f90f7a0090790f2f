"""Turns: the leader defers competing writes while a transaction retries after a conflict, so that it cannot starve.

Turns exist only in the leader's memory, and a new leader starts with none. Safety does not depend on them: validation
at commit time alone decides whether a transaction takes effect.

A turn covers a set of keys and ranges. It starts once all earlier overlapping turns are released, and then defers new
writes to its keys. It is granted once the earlier writes and locks on them have drained. It is released when its
transaction arrives, when its connection closes, or `Turn.seconds` after the grant. The writes that it deferred run
before the next turn. After a long streak of turns, their keys are left open briefly, so that transactions without a
turn can succeed.

A cross-partition transaction takes a turn in each group, in partition order, and extends its turns while it waits for
other groups. The client releases them all after the COMMIT. Meanwhile, conflicting PREPAREs and COMMITs of other
transactions fail: if they waited, they would keep their keys in other groups locked.

The client chooses what a turn covers. It starts with the key of the conflict. If the transaction spans partitions, or
fails again despite a turn, it asks for all that the transaction accesses, if necessary as one range per group. From the
third conflict on, it asks for whole partitions if the conflict was on a key outside its earlier turns.

If the client waited long between its first and its last turn, it renews them all at once, so that their time limits
start together. If one of the groups is unreachable, it releases its turns in the others.

A backup asks all groups at once, so it could deadlock with clients that keep to partition order. Its turn therefore
never queues behind another client's (`TurnQueue.preempt`).

A turn cannot defer the expiry of a lease, which deletes its keys. But leases expire only in steps of 0.5 s, so an
attempt can finish between two steps.
"""

from collections.abc import Callable, Collection, Hashable
from functools import partial
from math import inf
from typing import NamedTuple

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.limits import (
    BACKUP_TURN_SECONDS_MAX,
    TURN_RANGE_KEYS,
    TURN_RENEWED_SECONDS_MAX,
    TURN_SECONDS_MAX,
    TURN_STREAK_SECONDS,
    TURN_WAIT_SECONDS,
    TURNS_MAX,
)
from madkv.server.txn.footprints import conflicts, is_key, overlap
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.pending import PendingWrites
from madkv.wire.turns import Footprint, Range

Owner = tuple[Hashable, Hashable]
"""A connection, and the number that its client assigned to the turn."""


class Deferral(NamedTuple):
    """A batch of writes that is deferred by a turn."""

    footprint: Footprint
    """The keys and ranges that it modifies."""
    arrived: float
    propose: Callable[[], None]


@attrs.define(eq=False)
class Turn:
    """A turn that is queued, active, or released. A released turn may linger to keep its keys briefly open to other
    writes before the next turn starts.
    """

    owner: Owner
    ranges: Footprint
    reply: Callable[[bool], None] | None = None
    """The callback that reports to the client whether the turn has started. None while no request is outstanding."""
    seconds: float = TURN_SECONDS_MAX
    """How long it may defer writes after its grant."""
    is_for_backup: bool = False
    earlier: int = 0
    """The number of overlapping turns ahead of this one."""
    later: list["Turn"] = attrs.field(factory=list)
    """The turns queued behind this one."""
    began: float | None = None
    """When the turn started deferring writes, or last flushed them."""
    renewable_until: float = 0.0
    extended_until: float = 0.0
    """The time until which the client has asked to keep the turn."""
    may_try: bool = False
    """Whether the client may run its transaction, because everything that it needs to read is applied."""
    streak_since: float = 0.0
    """When the current streak of back-to-back turns started."""
    deferred: list[Deferral] = attrs.field(factory=list)
    behind_deferred: list[Callable[[], None]] = attrs.field(factory=list)
    """The callbacks of other turns that wait for the deferred writes."""
    is_over: bool = False
    is_used: bool = False
    """Whether a PREPARE or COMMIT of the turn's transaction has arrived."""
    timer: IDelayedCall | None = None

    @property
    def size(self) -> int:
        """Return the turn's weight against TURNS_MAX."""
        return sum([1 if is_key(each) else TURN_RANGE_KEYS for each in self.ranges])


class TurnQueue:
    """The turns of one server."""

    def __init__(self, clock: IReactorTime, locks: LockWaits) -> None:
        self._clock = clock
        self._locks = locks
        self.turns: dict[Owner, Turn] = {}
        """All turns. While there are none, callers can skip this class."""
        # The active turns, by range. `_active_wide` holds only the ranges wider than one key.
        self._active: dict[Range, Turn] = {}
        self._active_wide: dict[Range, Turn] = {}
        self.pending = PendingWrites(locks.footprint)

    # --- Turns --------------------------------------------------------------------------------------------------------

    def request(
        self, owner: Owner, ranges: Footprint, reply: Callable[[bool], None], seconds: float = TURN_SECONDS_MAX
    ) -> None:
        """Call `reply` with True when the client may run its transaction, or with False after TURN_WAIT_SECONDS.

        If the client then repeats the request, the turn keeps its place in the queue. If there are too many turns, the
        client may proceed immediately, but no writes are deferred. The same holds for a second concurrent request.
        """
        turn = self.turns.get(owner)
        if turn is not None and turn.reply is not None:
            # Concurrent requests for one turn would each displace the other, and be repeated.
            reply(True)
            return
        if turn is not None and turn.ranges != ranges:
            self.release(owner)
            turn = None
        if turn is not None:
            turn.reply = reply
            if turn.may_try:
                self._notify(turn, True)
            return
        turn = Turn(owner, ranges, reply, seconds)
        if sum([other.size for other in self.turns.values()]) + turn.size > TURNS_MAX:
            reply(True)
            return
        for other in self._overlapping(ranges):
            other.later.append(turn)
            turn.earlier += 1
        self.turns[owner] = turn
        if turn.earlier:
            self._wait(turn, TURN_WAIT_SECONDS)
        else:
            self._start(turn)

    def preempt(self, owner: Owner, ranges: Footprint, reply: Callable[[bool], None]) -> None:
        """Like `request`, for a backup. It releases the turns that are in its way, and their clients ask again.

        If another backup has a turn, this one proceeds without. The pause after a backup's turn is respected, so that
        backups leave half of the time to other clients.
        """
        if owner not in self.turns:
            others = self._overlapping(ranges)
            if any(other.is_for_backup and not other.is_over for other in others):
                reply(True)
                return
            for other in reversed(others):  # In queue order, each release would start the next turn.
                while not other.is_for_backup and self.turns.get(other.owner) is other:
                    self.release(other.owner)  # A second release ends the pause after the turn.
        self.request(owner, ranges, reply, BACKUP_TURN_SECONDS_MAX)
        if owner in self.turns:
            self.turns[owner].is_for_backup = True

    def _overlapping(self, ranges: Footprint) -> list[Turn]:
        turns = self.turns.values()
        return [turn for turn in turns if any(overlap(mine, its) for mine in ranges for its in turn.ranges)]

    def renew(self, owner: Owner, reply: Callable[[bool], None]) -> None:
        """Propose the writes that a turn has deferred, and grant it again. Call `reply` with whether that happened."""
        turn = self.turns.get(owner)
        if turn is None or self._clock.seconds() >= turn.renewable_until:
            reply(False)
            return
        self._notify(turn, False)
        turn.reply = reply
        if turn.may_try:
            turn.may_try = False
            self._wait(turn, TURN_WAIT_SECONDS)
            self._flush(turn)
            self._drain(turn, False)

    def extend(self, owner: Owner) -> None:
        """Extend a turn to TURN_SECONDS_MAX from now. This delays other transactions, but not the deferred writes."""
        turn = self.turns.get(owner)
        if turn is not None:
            turn.extended_until = min(self._clock.seconds() + TURN_SECONDS_MAX, turn.renewable_until)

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
        pause = now - turn.began
        self._flush(turn)
        if is_used or turn.is_used:
            streak = now - turn.streak_since
            pause = streak / 4 if streak >= TURN_STREAK_SECONDS else 0.0
        if pause:
            turn.is_over, turn.owner = True, (owner[0], turn)
            self.turns[turn.owner] = turn
            self.pending.when_applied(partial(self._pause, turn, min(pause, turn.seconds)))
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
            self._flush(turn)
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
        turn.renewable_until = turn.began + TURN_RENEWED_SECONDS_MAX
        for each in turn.ranges:
            self._active[each] = turn
            if not is_key(each):
                self._active_wide[each] = turn
        self._drain(turn, streak_since is not None and all(map(self.pending.is_predictable, turn.ranges)))
        if turn.timer is None and self.turns.get(turn.owner) is turn:
            self._wait(turn, TURN_WAIT_SECONDS)

    def _drain(self, turn: Turn, sees_pending: bool) -> None:
        """Grant a turn once no earlier request can change or lock its keys. Its time limit runs only from then.

        `sees_pending` is true if its client would see the effect of all pending writes.
        """
        if self.turns.get(turn.owner) is not turn or turn.is_over:
            return
        assert turn.began is not None
        if (transaction := self._locks.ahead_of(turn.ranges, turn.began)) is not None:
            self._locks.wait_as_turn(transaction, partial(self._after_lock_wait, turn))
            if self._clock.seconds() - turn.began >= turn.seconds:
                self._flush(turn)  # the transaction may take seconds to recover, and locks only some of the keys
        elif (other := self._deferring_ahead_of(turn, turn.began)) is not None:
            other.behind_deferred.append(partial(self._drain, turn, False))
        elif not sees_pending:
            self.pending.when_applied(partial(self._drain, turn, True))
        else:
            turn.may_try = True
            self._wait(turn, turn.seconds)
            self._notify(turn, True)

    def _after_lock_wait(self, turn: Turn) -> None:
        """Continue draining after a lock wait.

        A read-only turn may be granted although the lock is still held. If it has already deferred writes for
        its time limit, propose them first, or they would wait as long again after the grant.
        """
        assert turn.began is not None
        is_reader = not (turn.is_over or any(turn.ranges.values()))
        if is_reader and self._clock.seconds() - turn.began >= turn.seconds:
            self._flush(turn)
        self._drain(turn, False)

    def _deferring_ahead_of(self, turn: Turn, began: float) -> Turn | None:
        """Return a granted turn that defers an earlier write to this turn's keys."""
        for other in dict.fromkeys(self._active.values()):
            for write in other.deferred if other.may_try else ():
                if write.arrived <= began and next(conflicts(turn.ranges, write.footprint), None) is not None:
                    return other
        return None

    def _flush(self, turn: Turn) -> None:
        """Propose the writes that a turn has deferred. A write that is also covered by another turn stays deferred if
        that turn started before the write arrived.
        """
        deferred, waiting = turn.deferred, turn.behind_deferred
        turn.deferred, turn.behind_deferred, turn.began = [], [], self._clock.seconds()
        for write in deferred:
            found = self.blocking(write.footprint, turn.owner, write.arrived)
            if found is None:
                write.propose()
            else:
                found[1].deferred.append(write)
        for do in waiting:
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
        if turn.may_try and not turn.is_over and (seconds := turn.extended_until - self._clock.seconds()) > 0:
            self._wait(turn, seconds)
            self._flush(turn)
        elif turn.may_try or turn.is_over or turn.reply is None:
            self.release(turn.owner)  # the client is idle, or has not repeated its request
        else:
            self._wait(turn, TURN_WAIT_SECONDS)
            self._notify(turn, False)

    # --- Writes -------------------------------------------------------------------------------------------------------

    @property
    def active_ranges(self) -> Collection[Range]:
        """The keys and ranges to which writes are deferred."""
        return self._active

    def blocking(self, footprint: Footprint, owner: Owner, began_before: float = inf) -> tuple[bytes, Turn] | None:
        """Return a key in a write's footprint and the active turn that it conflicts with; None if there is no conflict.

        `owner` identifies the write's own turn.
        """
        for mine, is_written in footprint.items():
            same = [(mine, self._active[mine])] if mine in self._active else []
            others = self._active_wide if is_key(mine) else self._active
            for its, turn in (*same, *[each for each in others.items() if overlap(mine, each[0])]):
                if (is_written or turn.ranges[its]) and turn.owner != owner and (turn.began or 0.0) < began_before:
                    return mine[0], turn
        return None

    def uncovered(self, footprint: Footprint, owner: Owner) -> Footprint:
        """Return the part of a write's footprint for which it has not been granted a turn."""
        turn = self.turns.get(owner)
        granted = turn.ranges.items() if turn is not None and turn.may_try else ()
        return {
            (start, before): is_written
            for (start, before), is_written in footprint.items()
            if not any(its[0] <= start and before <= its[1] and writes >= is_written for its, writes in granted)
        }

    def is_granted(self, owner: Owner) -> bool:
        """Return whether this turn's client may run its transaction."""
        turn = self.turns.get(owner)
        return turn is not None and turn.may_try
