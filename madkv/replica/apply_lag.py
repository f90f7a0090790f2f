"""Keeps a replica that is far behind in applying from leading its group.

A follower with a cold cache falls behind a large delete without limit, unless the majority needs it. It has the whole
log, so it can win an election, but it serves nothing until it has applied the entries of earlier terms. Such a leader
hands over. A peer that is behind too ignores the offer, so the leadership does not circle: it goes to the
first replica that catches up.
"""

import attrs

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.core import RaftCore
from madkv.replica.interfaces import FSM
from madkv.replica.read_ahead import ReadAhead

BEHIND_TICKS = ELECTION_TICKS
"""With a shorter lag, catching up is about as quick as a handover."""


@attrs.define(eq=False, slots=False, kw_only=True)
class ApplyLag:
    """Measures how long committed entries wait to be applied, by timing one entry after another."""

    _core: RaftCore
    _fsm: FSM
    _read_ahead: ReadAhead | None

    def __attrs_post_init__(self) -> None:
        self.ticks = 0
        """The wait of the entry that is being timed, or that of the previous one if it was longer."""
        self._timed_index = 0
        self._timed_ticks = 0

    @property
    def is_unfit_to_lead(self) -> bool:
        """Whether entries of earlier terms have waited for long. A small store always catches up soon."""
        if self.ticks < BEHIND_TICKS or self._read_ahead is None or not self._read_ahead.is_large:
            return False
        next_term = self._core.log.term_of(self._fsm.last_applied + 1)
        return next_term is not None and next_term < self._core.term

    def tick(self) -> None:
        """Update the lag. Ticks are not coalesced while entries wait."""
        committed, applied = self._core.commit_index, self._fsm.last_applied
        if applied >= committed:
            self.ticks = self._timed_ticks = 0
        elif applied >= self._timed_index:
            self.ticks = self._timed_ticks
            self._timed_index = committed
            self._timed_ticks = 0
        else:
            self._timed_ticks += 1
            self.ticks = max(self.ticks, self._timed_ticks)
