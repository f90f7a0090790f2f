"""Limits log lines that other machines could cause in any number, and warnings about what passes by itself."""

from collections import deque
from collections.abc import Hashable
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from madkv.limits import LEADERLESS_LOG_SECONDS, LOG_THROTTLE_SECONDS, TRANSIENT_SECONDS_MAX

REASONS_KEPT = 4
"""The attempts to reach one node may fail for different reasons in turn."""


class ThrottledLog:
    """Logs at most one line in LOG_THROTTLE_SECONDS, with the number of lines that were left out before it."""

    def __init__(self, clock: IReactorTime, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._next = 0.0
        self._left_out = 0

    def emit(self, line: str) -> None:
        """Log the line now, or count it."""
        now = self._clock.seconds()
        if now < self._next:
            self._left_out += 1
            return
        more = f" ({self._left_out:,} more since the last such line)" if self._left_out else ""
        self._next, self._left_out = now + LOG_THROTTLE_SECONDS, 0
        self._log.info("{line}{more}", line=line, more=more)


class DeduplicatedLog:
    """Logs each line once, as a warning.

    It remembers the `kept` latest. When it has had that many, further new lines are limited as by SeldomLine, since the
    other side may invent a new one each time.
    """

    def __init__(self, clock: IReactorTime, log: Logger, kept: int) -> None:
        self._log = log
        self._said: deque[Hashable] = deque(maxlen=kept)
        self._seldom = ThrottledLog(clock, log)

    def emit(self, what: Hashable, line: str) -> None:
        """Log the line, unless one about the same `what` is remembered."""
        if what in self._said:
            return
        if len(self._said) == self._said.maxlen:
            self._seldom.emit(line)
        else:
            self._log.warn("{line}", line=line)
        self._said.append(what)


class TransientFailureLog:
    """Logs faults that usually pass by themselves, such as a peer that restarts.

    They are information at first, and warnings when there has been one or another for TRANSIENT_SECONDS_MAX.
    """

    def __init__(self, clock: IReactorTime, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._since: float | None = None
        self._said: dict[Hashable, deque[tuple[str, bool]]] = {}

    def emit(self, what: Hashable, line: str) -> None:
        """Log the line, unless it is among the last ones about the same `what` and has not become a warning since."""
        now = self._clock.seconds()
        if self._since is None:
            self._since = now
        is_lasting = now - self._since >= TRANSIENT_SECONDS_MAX
        said = self._said.setdefault(what, deque(maxlen=REASONS_KEPT))
        if (line, is_lasting) not in said:
            said.append((line, is_lasting))
            (self._log.warn if is_lasting else self._log.info)("{line}", line=line)

    def forget(self, what: Hashable) -> None:
        """Log the next line about `what` in any case."""
        self._said.pop(what, None)

    def recovered(self) -> bool:
        """Note that everything works. Return whether there was trouble before."""
        had_trouble, self._since = self._since is not None, None
        self._said.clear()
        return had_trouble


class RepeatingWarning:
    """Logs a warning while something lasts: after LEADERLESS_LOG_SECONDS, and then whenever that time has doubled."""

    def __init__(self, clock: IReactorTime, log: Logger, line: str, **facts: Any) -> None:
        """`line` may contain `{seconds}`, the time since the beginning, and the other `facts`."""
        self._clock = clock
        self._log = log
        self._line = line
        self._facts = facts
        self._next: IDelayedCall | None = None

    def begin(self) -> None:
        """Count the time from now on."""
        self.end()
        self._wait(LEADERLESS_LOG_SECONDS, LEADERLESS_LOG_SECONDS)

    def end(self) -> None:
        """Log nothing more."""
        if self._next is not None and self._next.active():
            self._next.cancel()

    def _wait(self, pause: float, seconds: float) -> None:
        self._next = self._clock.callLater(pause, self._say, seconds)

    def _say(self, seconds: float) -> None:
        self._log.warn(self._line, seconds=seconds, **self._facts)
        self._wait(seconds, 2 * seconds)
