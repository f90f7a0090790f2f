"""The leader's fallback when the fastest quorum is slow to acknowledge a batch: send the batch to all peers."""

from collections.abc import Callable
from functools import partial

import attrs

from madkv.raft.core import RaftCore
from madkv.raft.leadership import Leadership
from madkv.replica.timer import Timer


@attrs.define(eq=False, kw_only=True)
class BroadcastTimer:
    """Broadcasts a batch that is still in flight after `seconds`. One timer serves all batches, to save timer calls."""

    _core: RaftCore
    timer: Timer
    _seconds: float
    _wake: Callable[[], None]

    def watch(self, leading: Leadership) -> None:
        """Start the timer if a batch is in flight. It must not be running already."""
        batch = leading.batch_in_flight
        if batch is not None:
            self.timer.start(self._seconds, partial(self._fire, batch))

    def stop(self) -> None:
        """Cancel the timer."""
        self.timer.cancel()

    def _fire(self, batch: int) -> None:
        leading = self._core.leading
        if leading is None:
            return
        if leading.batch_in_flight == batch:
            leading.broadcast_batch()
            self._wake()
        else:
            self.watch(leading)
