"""Log throttling, for messages that remote hosts can trigger at will and for transient failures."""

from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger, LogLevel

from madkv.limits import LEADERLESS_LOG_SECONDS, LOG_THROTTLE_SECONDS, TRANSIENT_SECONDS_MAX

REASONS_KEPT = 4
"""How many recent messages are remembered per key: attempts to reach a node may fail for alternating reasons."""
SOURCES_MAX = 16
"""How many sources a ThrottledLog tells apart at a time. Any others share one line per interval."""


class ThrottledLog:
    """A log that emits at most one line per LOG_THROTTLE_SECONDS, with a count of the lines suppressed before it.

    If the caller names the source of each line, the limit applies to each source, so that a noisy one hides no other.
    """

    def __init__(self, clock: IReactorTime, log: Logger, level: Any = LogLevel.info) -> None:
        self._clock = clock
        self._log = log
        self._level = level
        self._sources: dict[Hashable, tuple[float, int]] = {}  # when the next line is due, and the suppressed lines

    def emit(self, line: str | Callable[[], str], source: Hashable = None) -> None:
        """Log the line, or count it as suppressed. A function that returns the line is called only if it is logged."""
        now = self._clock.seconds()
        if source not in self._sources and len(self._sources) >= SOURCES_MAX:
            self._sources = {each: state for each, state in self._sources.items() if now < state[0]}
            if len(self._sources) >= SOURCES_MAX:
                source = None
        due, suppressed = self._sources.get(source, (0.0, 0))
        if now < due:
            self._sources[source] = due, suppressed + 1
            return
        more = f" ({suppressed:,} similar lines suppressed)" if suppressed else ""
        self._sources[source] = now + LOG_THROTTLE_SECONDS, 0
        self._log.emit(self._level, "{line}{more}", line=line() if callable(line) else line, more=more)


class DeduplicatedLog:
    """A log that emits one warning per key.

    It remembers the last `kept` keys. Once that many are stored, new ones go through a ThrottledLog, since the remote
    side could produce a new key every time.
    """

    def __init__(self, clock: IReactorTime, log: Logger, kept: int) -> None:
        self._log = log
        self._logged: deque[Hashable] = deque(maxlen=kept)
        self._throttled = ThrottledLog(clock, log, LogLevel.warn)

    def emit(self, key: Hashable, line: str) -> None:
        """Log the line, unless `key` was logged recently."""
        if key in self._logged:
            return
        if len(self._logged) == self._logged.maxlen:
            self._throttled.emit(line)
        else:
            self._log.warn("{line}", line=line)
        self._logged.append(key)


class TransientFailureLog:
    """A log for failures that are usually transient, such as a restarting peer.

    They are logged at level info, and escalate to warnings once failures have persisted for TRANSIENT_SECONDS_MAX.
    """

    def __init__(self, clock: IReactorTime, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._since: float | None = None
        self._logged: dict[Hashable, deque[tuple[str, bool]]] = {}

    def emit(self, key: Hashable, line: str) -> None:
        """Log the line, unless it was logged recently for the same `key` and at the same level."""
        now = self._clock.seconds()
        if self._since is None:
            self._since = now
        is_persistent = now - self._since >= TRANSIENT_SECONDS_MAX
        logged = self._logged.setdefault(key, deque(maxlen=REASONS_KEPT))
        if (line, is_persistent) not in logged:
            logged.append((line, is_persistent))
            (self._log.warn if is_persistent else self._log.info)("{line}", line=line)

    def forget(self, key: Hashable) -> None:
        """Reset deduplication for `key`."""
        self._logged.pop(key, None)

    def recovered(self) -> bool:
        """Record a recovery. Return whether there had been a failure."""
        had_failed, self._since = self._since is not None, None
        self._logged.clear()
        return had_failed


class RepeatingWarning:
    """A warning that repeats while a condition persists: after LEADERLESS_LOG_SECONDS, then at doubling intervals."""

    def __init__(self, clock: IReactorTime, log: Logger, line: str, **fields: Any) -> None:
        """`line` may refer to `{seconds}`, the time since `start`, and to `fields`."""
        self._clock = clock
        self._log = log
        self._line = line
        self._fields = fields
        self._next: IDelayedCall | None = None

    def start(self) -> None:
        """Start or restart the timer."""
        self.stop()
        self._next = self._clock.callLater(LEADERLESS_LOG_SECONDS, self._warn, LEADERLESS_LOG_SECONDS)

    def stop(self) -> None:
        """Stop warning."""
        if self._next is not None and self._next.active():
            self._next.cancel()

    def _warn(self, seconds: float) -> None:
        self._log.warn(self._line, seconds=seconds, **self._fields)
        self._next = self._clock.callLater(seconds, self._warn, 2 * seconds)
