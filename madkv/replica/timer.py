"""The Deferred behind each of Raft's timers."""

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure


@attrs.define(eq=False)
class Timer:
    """Calls a function after a delay. It can be started again once it has fired or been cancelled."""

    _clock: IReactorTime
    _failed: Callable[[Exception], None]
    """Receives an error of the function. A Deferred would only log it, and the replica would run on without a timer."""
    pending: Deferred[None] | None = attrs.field(default=None, init=False)
    """Fires when the delay has elapsed; None while the timer is not running."""
    _call: IDelayedCall = attrs.field(init=False)

    def start(self, seconds: float, function: Callable[[], None]) -> None:
        """Call `function` after `seconds`. If the timer is running, this only moves its deadline."""
        if self.pending is None:
            self.pending = Deferred(lambda _: self._call.cancel())
            self.pending.addCallbacks(self._fire, _ignore_cancellation, callbackArgs=(function,))
            self.pending.addErrback(self._fail)
        else:  # Each heartbeat moves a follower's deadline. With `deferLater`, that would cost a Failure every time.
            self._call.cancel()
        self._call = self._clock.callLater(seconds, self.pending.callback, None)

    def cancel(self) -> None:
        """Stop the timer if it is running."""
        if self.pending is not None:
            self.pending.cancel()
            self.pending = None

    def _fire(self, _: None, function: Callable[[], None]) -> None:
        self.pending = None
        function()

    def _fail(self, failure: Failure) -> None:
        error: Any = failure.value
        self._failed(error)


def _ignore_cancellation(failure: Failure) -> None:
    failure.trap(CancelledError)
