"""The reactor of our daemons on Linux: Twisted's for epoll, with less work for each event.

It leaves out what the daemons do not use. Twisted sets up a log context around each event, which takes about as long as
handling a small message, and looks at its timers twice in each round. And a call at the end of the current round, or
from another thread, needs no timed call here, see `soon`.
"""

import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from heapq import heappop
from select import EPOLLIN
from typing import Any

from twisted.internet.epollreactor import EPollReactor
from twisted.logger import Logger

from twisted import version

ROUND_SECONDS = 0.02
"""A round handles events of sockets for about this long. Then it is the turn of timers, such as those of heartbeats."""
WAIT_SECONDS_MAX = 3600.0
"""The longest wait for events. epoll refuses more than 24 days."""
TWISTED_MAX = 26, 10
"""The latest release of Twisted with which DaemonReactor was tested."""
PRIVATE = (
    *("_cancellations", "_disconnectSelectable", "_doReadOrWrite", "_justStopped", "_newTimedCalls"),
    *("_pendingTimedCalls", "_poller", "_selectables", "_started"),
)
"""The private names of Twisted that DaemonReactor uses. Another release may lack them, or give them another meaning."""


class Waker:
    """Ends the reactor's wait for events when another thread or a signal handler has a call for it."""

    def __init__(self) -> None:
        self._counter = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def fileno(self) -> int:
        """Return the descriptor that the reactor watches."""
        return self._counter

    def wakeUp(self) -> None:
        """Start a round now."""
        os.eventfd_write(self._counter, 1)

    def doRead(self) -> None:
        """Be ready for the next `wakeUp`."""
        with suppress(BlockingIOError):  # another round, within this one, has read it
            os.eventfd_read(self._counter)

    def logPrefix(self) -> str:
        """Return the name that Twisted logs."""
        return "waker"

    def connectionLost(self, reason: object) -> None:
        """Close the descriptor."""
        os.close(self._counter)


class DaemonReactor(EPollReactor):
    """Handles the events of all sockets in each round, then the calls that were passed to `soon`."""

    log = Logger()

    def __init__(self) -> None:
        self._soon: deque[Callable[[], object]] = deque()
        self.soon = self._soon.append
        """Schedules a call after the current socket events. A call that it schedules in turn runs a round later."""
        self._may_sleep = False
        """Whether the reactor may be waiting for events, and needs to be woken for a call from another thread."""
        self._left: dict[int, int] = {}  # descriptors with events that a round had no time for, and their places
        super().__init__()

    def _wakerFactory(self) -> Any:
        return Waker()

    # Twisted uses the system's clock: if that is set back by an hour, no timer fires for an hour.
    seconds = staticmethod(time.monotonic)

    def callFromThread(self, f: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Do the same as `soon` from another thread, or from a signal handler."""
        self.soon(partial(f, *args, **kwargs))
        if self._may_sleep:
            self.wakeUp()

    def mainLoop(self) -> None:
        """Run rounds until the reactor has stopped. Look at the timers only if one is new or due."""
        while self._started:
            try:
                self.runUntilCurrent()
                self._drop_cancelled()
                timeout = self.timeout() if self.running else 0
                while True:
                    self.doPoll(timeout)
                    timers = self._pendingTimedCalls
                    if timers and timers[0].cancelled:
                        self._drop_cancelled()
                    if self._newTimedCalls or self._justStopped or not self._started or not timers:
                        break
                    timeout = min(timers[0].time - time.monotonic(), WAIT_SECONDS_MAX)
                    if timeout <= 0:
                        break
            except BaseException:
                self.log.failure("a round failed unexpectedly")

    def _drop_cancelled(self) -> None:
        """Remove cancelled timers that would be next, so that they do not wake the process."""
        timers = self._pendingTimedCalls
        while timers and timers[0].cancelled:
            heappop(timers)
            self._cancellations -= 1

    def doPoll(self, timeout: float | None) -> None:
        """Run one round: wait for events, for `timeout` seconds at most, and handle them."""
        self._may_sleep = True  # before it looks for calls, so that none from another thread is missed
        if self._soon:
            timeout = 0
        elif timeout is None:
            timeout = -1
        selectables = self._selectables
        try:
            events = self._poller.poll(timeout, len(selectables))
        except InterruptedError:
            return
        self._may_sleep = False
        if self._left:
            events.sort(key=self._place)
            self._left.clear()
        ends = time.monotonic() + ROUND_SECONDS
        for number, (descriptor, event) in enumerate(events):
            if number and time.monotonic() > ends:
                self._left = {descriptor: place for place, (descriptor, _) in enumerate(events[number:])}
                break
            selectable = selectables.get(descriptor)
            if selectable is None:
                continue  # closed in this very round
            if event == EPOLLIN:
                try:
                    why = selectable.doRead()
                except BaseException as error:
                    self.log.failure("a connection failed unexpectedly")
                    why = error
                if why:
                    self._disconnectSelectable(selectable, why, True)
            else:
                self._doReadOrWrite(selectable, descriptor, event)
        for _ in range(len(self._soon)):
            call = self._soon.popleft()
            try:
                call()
            except Exception:
                self.log.failure("a call failed unexpectedly")

    doIteration = doPoll

    def _place(self, event: tuple[int, int]) -> int:
        """Return the place of an event after a round that had no time for all: first the one that has waited longest,
        so that each gets its turn; then other replicas, without which a leader loses its role; then the rest."""
        descriptor = event[0]
        place = self._left.get(descriptor, len(self._left))
        is_urgent = getattr(self._selectables.get(descriptor), "is_urgent", False)
        return 1 if is_urgent and place else 2 * place


def epoll_reactor() -> EPollReactor:
    """Return a DaemonReactor if it fits this release of Twisted. Otherwise return Twisted's own reactor."""
    if (version.major, version.minor) <= TWISTED_MAX:
        reactor = DaemonReactor()
        if all(hasattr(reactor, name) for name in PRIVATE):
            return reactor
    DaemonReactor.log.warn(
        "this version of MadKV was not made for Twisted {version}: it works, but takes some percent more CPU",
        version=version.short(),
    )
    return EPollReactor()
