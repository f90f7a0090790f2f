"""Tells whether a follower could acknowledge a new write soon, so that its group can spare another voter.

A count of entries does not tell that: one entry may hold a megabyte, and the link or the disk may be slow. So the
follower times one commit index after another. It learns the leader's commit index from an Append. A heartbeat carries
at most the index that the follower has acknowledged, and thus shows when the leader has seen it get that far. The time
between the two includes the queues on the link, the follower's disk, and any snapshot.
"""

from math import inf

from twisted.internet.interfaces import IReactorTime

from madkv.limits import READY_LAG_SECONDS_MAX
from madkv.raft.core import RaftCore
from madkv.raft.messages import Heartbeat


class LogLag:
    """A replica's view of its own lag. After a start, it counts as behind until its leader has shown otherwise."""

    def __init__(self, core: RaftCore, clock: IReactorTime) -> None:
        self._core = core
        self._clock = clock
        self.leader_commit_index: int | None = None
        """The commit index in the latest Append; None if none has come since the leader was found."""
        self._timed_index = 0
        self._timed_since = -inf
        self._current_at = -inf  # The replica has acknowledged all that it knew to be committed at this time.
        self._leads = False

    @property
    def is_behind(self) -> bool:
        """Whether the replica may lack entries that were committed a few seconds ago."""
        return not self._leads and self._clock.seconds() - self._current_at > READY_LAG_SECONDS_MAX

    def leadership_changed(self) -> None:
        """Forget the commit index, because any number of writes may have been missed without a leader."""
        self.leader_commit_index = None
        if self._leads:
            self._current_at = self._timed_since = self._clock.seconds()
        self._leads = self._core.leading is not None

    def heartbeat_received(self, heartbeat: Heartbeat) -> None:
        """Time the next index, if a heartbeat of the current leader confirms the previous one."""
        if self.leader_commit_index is None:
            # Heartbeats look the same whether the group is idle, or this replica waits for a snapshot.
            self._core.request_append(heartbeat.sender)
        elif heartbeat.commit_index >= self._timed_index:
            self._current_at = self._timed_since
            self._timed_index = self.leader_commit_index
            self._timed_since = self._clock.seconds()
