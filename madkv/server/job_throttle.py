"""Slows down the writers that outrun a long job, by deferring their writes in turns (`madkv.server.txn.turns`).

A split must send the keys that have changed since it copied them, and a new replica must receive the entries that
follow its snapshot. Writers add to such a *backlog* while the job works it off. They may add half as much as the job
has done, so the job ends after about twice the work that it began with. If they add more, they wait.

A slow replica acknowledges its entries seconds apart. So the turns go on between its steps, unless it is stuck.

Waiting does not help every job. The receiver may fail again and again, or be slower than even the writes that run
between two turns. So a turn begins a *trial*. If the backlog is no smaller at its end, the throttle backs off, and
takes no turns for a time that doubles with each such trial.

A job cannot wait for idle time instead. A busy store has none, because Raft's batches grow only once the CPU is full.
The job then gets one step per reactor iteration, and iterations are long. So its steps are large, and its connection is
read before those of clients.
"""

from math import inf

from twisted.internet.interfaces import IReactorTime

from madkv.limits import (
    JOB_BACKOFF_SECONDS_MIN,
    JOB_STUCK_SECONDS,
    JOB_TRIAL_SECONDS,
    JOB_TURN_SECONDS,
    JOB_TURN_SECONDS_MAX,
)
from madkv.server.txn.turns import TurnQueue
from madkv.throttles import throttled
from madkv.wire.turns import Range

WRITERS_SHARE = 0.5


class JobThrottle:
    """The turns of one job. Call `update` after each of its steps, and `suspend` when it cannot go on or has ended."""

    def __init__(self, clock: IReactorTime, turns: TurnQueue, credit_max: float = inf) -> None:
        """Writers that have been slow may later exceed their share, by at most `credit_max`."""
        self._clock = clock
        self._turns = turns
        self._credit_max = credit_max
        self._progressed_at = -inf
        self._has_progressed = False  # during the current turn
        self._debt = 0.0  # how much the writers have added beyond their share
        self._peak_debt: float | None = None  # at the ends of consecutive turns
        self._turn_seconds = JOB_TURN_SECONDS
        self._turn_ends_at = inf
        self._trial_ends_at: float | None = None
        self._gain = 0  # how much the backlog has shrunk since the trial began
        self._backoff_seconds = JOB_BACKOFF_SECONDS_MIN
        self._backs_off_until = -inf

    def update(self, keys: Range, *, done: int, added: int) -> None:
        """Take or release a turn for `keys`, given the job's work and the writers' additions since the last call.

        Both must be in the same unit.
        """
        now = self._clock.seconds()
        self._update_trial(done - added, now)
        if now < self._backs_off_until:
            self.suspend()
            return
        if now - self._progressed_at >= JOB_STUCK_SECONDS:  # Writers have not outrun a job that stood still.
            self.suspend()
        else:
            self._debt += added
        if done:
            self._progressed_at = now
            self._has_progressed = True
            self._debt = max(-self._credit_max, self._debt - WRITERS_SHARE * done)
        if self._debt > 0:
            self._keep_turn(keys, now)
        else:
            self._stop_deferring()

    def suspend(self) -> None:
        """Release any turn. The writers owe nothing for what they have added, or add until the job's next step."""
        self._debt = 0.0
        self._progressed_at = -inf
        self._stop_deferring()

    def _update_trial(self, gain: int, now: float) -> None:
        self._gain += gain
        if self._trial_ends_at is None or now < self._trial_ends_at:
            return
        self._trial_ends_at = None
        if self._gain > 0:
            self._backoff_seconds = JOB_BACKOFF_SECONDS_MIN
        else:
            self._backs_off_until = now + self._backoff_seconds
            self._backoff_seconds *= 2

    def _stop_deferring(self) -> None:
        self._peak_debt = None
        if self._backoff_seconds == JOB_BACKOFF_SECONDS_MIN:  # Otherwise the short turns have already failed a trial.
            self._turn_seconds = JOB_TURN_SECONDS
        self._release()

    def _keep_turn(self, keys: Range, now: float) -> None:
        if self._trial_ends_at is None:
            self._trial_ends_at = now + JOB_TRIAL_SECONDS
            self._gain = 0
        if now >= self._turn_ends_at:
            if self._has_progressed:
                # The deferred writes run between two turns. If clients pipeline them, they can undo a turn's work.
                if self._peak_debt is not None and self._debt > self._peak_debt:
                    self._turn_seconds = min(2 * self._turn_seconds, JOB_TURN_SECONDS_MAX)
                self._peak_debt = max(self._peak_debt or 0.0, self._debt)
                self._has_progressed = False
            self._release()
        throttled["long_job"] += 1
        self._turn_ends_at = min(self._turn_ends_at, now + self._turn_seconds)
        # The next update should end the turn. After a timeout, writes would pass freely until then.
        timeout_seconds = min(1.5 * self._turn_seconds, JOB_TURN_SECONDS_MAX)
        self._turns.request((self, 0), {keys: False}, lambda is_granted: None, timeout_seconds)

    def _release(self) -> None:
        self._turn_ends_at = inf
        self._turns.close_all_of(self)  # Unlike `release`, this lets the next turn follow without a pause.
