"""The log of calls that took a server longer than SLOW_CALL_SECONDS, and of what they waited for.

A call's time is what its latency histogram records, so a long poll's wait is no part of it. A call that takes a detour
notes how long that lasted. The rest of its time was spent in the replica, which names its bottleneck.
"""

from collections import defaultdict
from enum import StrEnum

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel

from madkv.replica.replica import Replica
from madkv.rpc.log_throttle import ThrottledLog
from madkv.server.activity import ANONYMOUS, Caller
from madkv.state.state_machine import StateMachine

SHOWN_SECONDS_MIN = 0.1
"""Shorter waits are left out of a line."""


class Detour(StrEnum):
    """What a call waits for outside the replica. Each value completes the phrase "waited for"."""

    TURN = "another transaction's turn"
    LOCK = "a lock of a cross-partition transaction"
    COLD_PAGES = "the disk to read data that is not cached"
    UNREAD = "its client to read earlier responses"
    BACKPRESSURE = "admission, because of backpressure"
    RIGHTS = "the latest rights table"


Detours = tuple[tuple[Detour, float], ...]
"""The detours that a call has taken, each with its seconds."""


class SlowCalls:
    """Logs one server's slow calls, throttled for each program."""

    log = Logger()

    def __init__(self, clock: IReactorTime, replica: Replica[StateMachine]) -> None:
        self._clock = clock
        self._replica = replica
        self._throttled = ThrottledLog(clock, self.log, LogLevel.warn)

    def report(self, kind: str, caller: Caller, began: float, detours: Detours = (), *, is_write: bool) -> None:
        """Log a call that began at `began`, and ends now."""

        def line() -> str:
            seconds = self._clock.seconds() - began
            waits = defaultdict[str, float](float)
            for detour, detour_seconds in detours:
                waits[detour] += detour_seconds
            rest_seconds = seconds - sum(waits.values())
            waits[self._replica.bottleneck(began, rest_seconds, is_write=is_write)] = rest_seconds
            longest = sorted(waits.items(), key=lambda each: -each[1])
            parts = [f"{each:.1f} s for {what}" for what, each in longest if each >= SHOWN_SECONDS_MIN]
            who = "a client" if caller.program == ANONYMOUS else caller.program
            return f"slow call: {kind} of {who} at {caller.address} took {seconds:.1f} s: {', '.join(parts)}"

        # Without TLS, programs differ only by their hosts.
        self._throttled.emit(line, caller.host if caller.program == ANONYMOUS else caller.program)
