"""Group time: the leader timestamps each entry, and all replicas take the time from the log."""

from twisted.internet.interfaces import IReactorTime

from madkv.replica.interfaces import FSM

CLOCK_TICKS_MAX = 2
"""While there are leases or keys with a TTL, the leader reads its clock at least once per this many ticks."""
STOPPED_SECONDS = 0.3
"""A gap longer than this between two clock readings means that the process was paused. While there are leases or keys
with a TTL, the excess does not count as group time.
"""


class GroupTime:
    """The leader's clock. It resumes from the last applied timestamp, so group time is monotonic."""

    def __init__(self, clock: IReactorTime, fsm: FSM) -> None:
        self._clock = clock
        self._fsm = fsm
        self._base_ms = 0
        self._since = self._read = 0.0

    def count_from_applied(self) -> None:
        """Resume counting from the last applied timestamp."""
        self._base_ms = self._fsm.time_ms
        self._since = self._read = self._clock.seconds()

    def now_ms(self) -> int:
        """Return the current group time."""
        if self._fsm.is_time_stopped:
            self.count_from_applied()
            return self._base_ms
        now = self._clock.seconds()
        stopped_seconds = now - self._read - STOPPED_SECONDS
        if stopped_seconds > 0 and self._fsm.tick_due_ms is not None:
            self._since += stopped_seconds  # Lease renewals are queued in the sockets, and must be handled first.
        self._read = now
        now_ms = self._base_ms + int((now - self._since) * 1000)
        if now_ms >= self._fsm.time_ms:
            return now_ms
        # This leader is new, and has since applied an earlier leader's entry with a later timestamp than the one that
        # it resumed from.
        self.count_from_applied()
        return self._base_ms
