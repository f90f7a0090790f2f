"""The group's time. The leader writes it into its entries, and all replicas learn it from them."""

from twisted.internet.interfaces import IReactorTime

from madkv.replica.interfaces import FSM

CLOCK_TICKS_MAX = 2
"""While there are leases, a leader reads its clock at least once in so many ticks."""
STOPPED_SECONDS = 0.3
"""If a leader has not read its clock for longer than this, the process was stopped. The time beyond this does not count
for leases."""


class GroupTime:
    """The leader's clock. It continues from the latest applied time, so the group's time never goes back."""

    def __init__(self, clock: IReactorTime, machine: FSM) -> None:
        self._clock = clock
        self._machine = machine
        self._base_ms = 0
        self._since = self._read = 0.0

    def count_from_applied(self) -> None:
        """Continue from the latest applied time."""
        self._base_ms = self._machine.time_ms
        self._since = self._read = self._clock.seconds()

    def now_ms(self) -> int:
        """Return the current time."""
        now = self._clock.seconds()
        stopped_seconds = now - self._read - STOPPED_SECONDS
        if stopped_seconds > 0 and self._machine.tick_due_ms is not None:
            self._since += stopped_seconds  # Renewals of leases wait in this process's sockets, and come first.
        self._read = now
        return self._base_ms + int((now - self._since) * 1000)
