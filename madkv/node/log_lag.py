"""Tells whether a follower could acknowledge a new write soon, so that its group can spare another voter.

A count of entries does not tell that: one entry may hold a megabyte, and the link or the disk may be slow. So the
follower times one commit index after another. It learns the leader's commit index from an Append or a snapshot chunk.
A heartbeat carries at most the index that the follower has acknowledged, and thus shows when it has got that far.
"""

from math import inf

from twisted.internet.interfaces import IReactorTime

from madkv.limits import READY_LAG_SECONDS_MAX
from madkv.raft.core import RaftCore
from madkv.raft.messages import Append, Heartbeat, HeartbeatReply, Message, SnapshotChunk

STALE_SECONDS = 0.5
"""After a silence, heartbeats prove nothing for this long. They may have waited in the socket of a paused process."""


class LogLag:
    """A replica's view of its own lag. After a start, it counts as behind until its leader has shown otherwise."""

    def __init__(self, core: RaftCore, clock: IReactorTime) -> None:
        self._core = core
        self._clock = clock
        self._leader_commit_index: int | None = None  # unknown after a start or a silence
        self._heard_at = self._stale_until = clock.seconds()
        self._timed_index = 0
        self._timed_since = -inf
        self._current_at = -inf  # The replica has acknowledged all that it knew to be committed at this time.

    @property
    def is_behind(self) -> bool:
        """Whether the replica may lack entries that were committed a few seconds ago."""
        return self._core.leading is None and self._clock.seconds() - self._current_at > READY_LAG_SECONDS_MAX

    def received(self, message: Message) -> None:
        """Learn from a message of the current term."""
        if type(message) is Append:
            self._leader_commit_index = message.commit_index
        elif type(message) is SnapshotChunk:
            self._leader_commit_index = message.last_index
            self._current_at = self._timed_since = -inf
        elif type(message) is Heartbeat or type(message) is HeartbeatReply:
            now = self._clock.seconds()
            if now - self._heard_at > READY_LAG_SECONDS_MAX:
                self._leader_commit_index = None
                self._stale_until = now + STALE_SECONDS
            self._heard_at = now
            if now >= self._stale_until:
                self._confirm(message, now)

    def _confirm(self, message: Heartbeat | HeartbeatReply, now: float) -> None:
        if isinstance(message, HeartbeatReply):  # This leader will still be current after a handover.
            self._current_at = self._timed_since = now
        elif self._leader_commit_index is None:
            # Heartbeats look the same whether the group is idle, or this replica waits for a snapshot.
            self._core.request_append(message.sender)
        elif message.commit_index >= self._timed_index:
            self._current_at = self._timed_since
            self._timed_index = self._leader_commit_index
            self._timed_since = now
