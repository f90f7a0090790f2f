"""Lets the replicas of one process receive their snapshots one after the other.

After a lost disk or a long absence, every replica of a machine needs a snapshot. Sending them all at once would take
the leaders' CPU time from their clients. So the first chunk of a snapshot waits here while another one arrives. To Raft
it is only a delayed message: its leader repeats it, and sends nothing more until it is acknowledged.
"""

from collections.abc import Callable

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.raft.messages import SnapshotChunk

STUCK_SECONDS = 6.0
"""If no further chunk of the current snapshot arrives for this long, the next one begins."""

Receiver = Callable[[SnapshotChunk], None]
"""Passes a chunk to a replica, and stands for that replica."""


class SnapshotQueue:
    """The snapshots that one process receives or waits for."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._current: Receiver | None = None
        self._timeout: IDelayedCall | None = None
        self._waiting: dict[Receiver, SnapshotChunk] = {}  # the first chunk of each one's latest snapshot

    def add(self, receiver: Receiver, chunk: SnapshotChunk) -> None:
        """Pass a chunk on, unless it begins a snapshot that must wait. One that fits into one chunk never waits."""
        is_first = not chunk.offset
        if is_first and not chunk.done and self._current not in (None, receiver):
            self._waiting[receiver] = chunk
            return
        if chunk.done:
            self.remove(receiver)
        elif self._current is None or (self._current == receiver and not is_first):
            self._current = receiver
            self._cancel_timeout()
            self._timeout = self._clock.callLater(STUCK_SECONDS, self._begin_next)
        receiver(chunk)

    def overtake(self, receiver: Receiver) -> None:
        """Begin a replica's waiting snapshot now, beside the current one."""
        if receiver in self._waiting:
            receiver(self._waiting.pop(receiver))

    def remove(self, receiver: Receiver) -> None:
        """Forget a replica, because it has its last chunk or is stopping."""
        self._waiting.pop(receiver, None)
        if self._current == receiver:
            self._cancel_timeout()
            self._begin_next()

    def _cancel_timeout(self) -> None:
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()

    def _begin_next(self) -> None:
        self._current = None
        if self._waiting:
            receiver = next(iter(self._waiting))
            self.add(receiver, self._waiting.pop(receiver))
