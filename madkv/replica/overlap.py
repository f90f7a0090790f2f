"""Lets a leader whose followers are far away start a batch or a read round while earlier ones are in flight.

Normally a request waits for the batch or round before it, and all that have gathered by then share the next one. On a
local network that wait is short, and saves messages and commits. Over a long link it would add up to a whole round trip
to every call. So once heartbeats show that the round trip is long, the leader starts several batches in each.
"""

from collections import deque
from collections.abc import Callable

import attrs
from twisted.internet.interfaces import IReactorTime

from madkv.raft.core import RaftCore
from madkv.raft.leadership import Leadership
from madkv.replica.proposer import Proposer
from madkv.replica.space import Space
from madkv.replica.timer import Timer

STARTS_PER_ROUND_TRIP = 8
ROUNDS_MAX = 4 * STARTS_PER_ROUND_TRIP
"""The limit on unconfirmed read rounds. It is reached only if a quorum stops responding."""
SAMPLES = 256
"""The round trip is the least of this many measurements, since a busy replica also responds late."""


@attrs.define(eq=False, slots=False, kw_only=True)
class Overlap:
    """Measures the round trip to a quorum, and starts overlapping batches and rounds if it is long."""

    _core: RaftCore
    _proposer: Proposer
    _space: Space
    _clock: IReactorTime
    _timer: Timer
    _long_seconds: float
    """A round trip of at least this duration counts as long."""
    _wake: Callable[[], None]

    def __attrs_post_init__(self) -> None:
        self.interval_seconds = 0.0
        """The time between two starts; 0 unless this replica leads and its round trip is long."""
        self.timed_round = 0
        """The heartbeat round whose round trip is being measured, or 0."""
        self._timed_at = self._next_start_at = 0.0
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._leading: Leadership | None = None
        self._last_broadcast = 0

    def tick(self) -> None:
        """If the core has just broadcast a heartbeat, and no measurement is running, time it."""
        if self._core.leading is not self._leading:
            self._leading, self.timed_round, self.interval_seconds = self._core.leading, 0, 0.0
            self._samples.clear()
        if self._leading is not None and self._leading.reads.broadcast_round != self._last_broadcast:
            self._last_broadcast = self._leading.reads.broadcast_round
            if not self.timed_round and self._leading.voting:
                self.timed_round, self._timed_at = self._last_broadcast, self._clock.seconds()

    def heartbeat_answered(self) -> None:
        """Complete the measurement if a quorum has now acknowledged its round."""
        if self._leading is not None and self._leading.reads.confirmed_round >= self.timed_round:
            self.timed_round = 0
            self._samples.append(self._clock.seconds() - self._timed_at)
            round_trip = min(self._samples)
            self.interval_seconds = round_trip / STARTS_PER_ROUND_TRIP if round_trip >= self._long_seconds else 0.0

    def start_due(self) -> None:
        """Start a batch and a round for the requests that wait behind others, or schedule a cycle for that."""
        core, leading = self._core, self._core.leading
        if leading is None or self._timer.pending is not None:
            return
        has_reads = bool(leading.reads.waiting) and 0 < len(leading.reads.rounds) < ROUNDS_MAX
        has_writes = bool(self._proposer.proposals.queued) or core.log.last_index > leading.batch_end
        # When disks are nearly full, each batch is admitted by what the previous one has left.
        has_writes = has_writes and leading.may_extend_batch and not self._space.is_limited
        if not has_reads and not has_writes:
            return
        if (now := self._clock.seconds()) < self._next_start_at:
            self._timer.start(self._next_start_at - now, self._start_again)
            return
        self._next_start_at = now + self.interval_seconds
        if has_reads:
            leading.reads.start_round(overlaps=True)
        if has_writes:
            if self._proposer.proposals.queued:
                self._proposer.propose_next_batch()
            leading.extend_batch()

    def _start_again(self) -> None:
        self._next_start_at = 0.0
        self._wake()

    def stop(self) -> None:
        """Cancel the timer."""
        self._timer.cancel()
