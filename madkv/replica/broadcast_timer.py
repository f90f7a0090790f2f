"""The leader's fallback when the fastest quorum is slow to acknowledge a batch: send the batch to all peers."""

from collections.abc import Callable

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.raft.core import RaftCore
from madkv.raft.leadership import Leadership


@attrs.define(eq=False, kw_only=True)
class BroadcastTimer:
    """Broadcasts a batch that is still in flight after `seconds`. One timer serves all batches, to save timer calls."""

    _core: RaftCore
    _clock: IReactorTime
    _seconds: float
    _wake: Callable[[], None]
    call: IDelayedCall | None = attrs.field(default=None, init=False)

    def watch(self, leading: Leadership) -> None:
        """Start the timer if a batch is in flight. It must not be running already."""
        batch = leading.batch_in_flight
        if batch is not None:
            self.call = self._clock.callLater(self._seconds, self._fire, batch)

    def stop(self) -> None:
        """Cancel the timer."""
        if self.call is not None and self.call.active():
            self.call.cancel()

    def _fire(self, batch: int) -> None:
        self.call = None
        leading = self._core.leading
        if leading is None:
            return
        if leading.batch_in_flight == batch:
            leading.broadcast_batch()
            self._wake()
        else:
            self.watch(leading)
