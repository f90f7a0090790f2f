"""Slows down the writers that outrun a long job, by deferring their writes in turns (`madkv.server.txn.turns`).

A split must send the keys that have changed since it copied them, and a new replica must receive the entries that
follow its snapshot. Writers add to such a *backlog* while the job works it off. They may add half as much as the job
has done, so the job ends after about twice the work that it began with. If they add more, they wait.

A job takes a turn only when it has just made progress, so one that is stuck keeps nobody waiting.
"""

from math import inf

from twisted.internet.interfaces import IReactorTime

from madkv.limits import JOB_TURN_SECONDS, JOB_TURN_SECONDS_MAX
from madkv.server.txn.turns import TurnQueue
from madkv.throttles import throttled
from madkv.wire.turns import Range

WRITERS_SHARE = 0.5


class JobThrottle:
    """The turns of one job. Call `update` after each of its steps, and `reset` at its end."""

    def __init__(self, clock: IReactorTime, turns: TurnQueue, credit_max: float = inf) -> None:
        """Writers that have been slow may later exceed their share, by at most `credit_max`."""
        self._clock = clock
        self._turns = turns
        self._credit_max = credit_max
        self._debt = 0.0  # how much the writers have added beyond their share
        self._debt_after_turn = inf
        self._turn_seconds = JOB_TURN_SECONDS
        self._turn_ends_at = inf

    def update(self, keys: Range, *, done: int, added: int) -> None:
        """Take or release a turn for `keys`, given the step's work and the writers' additions in the same unit."""
        self._debt = max(-self._credit_max, self._debt + added - WRITERS_SHARE * done)
        if self._debt <= 0:
            self._debt_after_turn = inf
            self._release()
            return
        now = self._clock.seconds()
        if now >= self._turn_ends_at:
            # The deferred writes run between two turns. If clients pipeline them, they can undo a whole turn's work.
            if self._debt >= self._debt_after_turn:
                self._turn_seconds = min(2 * self._turn_seconds, JOB_TURN_SECONDS_MAX)
            self._debt_after_turn = self._debt
            self._release()
        if done:
            throttled["long_job"] += 1
            self._turn_ends_at = min(self._turn_ends_at, now + self._turn_seconds)
            # The next update should end the turn. After a timeout, writes would pass freely until then.
            timeout_seconds = min(1.5 * self._turn_seconds, JOB_TURN_SECONDS_MAX)
            self._turns.request((self, 0), {keys: False}, lambda is_granted: None, timeout_seconds)

    def reset(self) -> None:
        """Release any turn, and forget the writers' debt."""
        self._debt = 0.0
        self._debt_after_turn = inf
        self._turn_seconds = JOB_TURN_SECONDS
        self._release()

    def _release(self) -> None:
        self._turn_ends_at = inf
        self._turns.close_all_of(self)  # Unlike `release`, this lets the next turn follow without a pause.
