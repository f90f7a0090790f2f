"""The daemons' reactor on Linux: Twisted's epoll reactor with less overhead per event.

It omits what the daemons do not use. Twisted sets up a log context around each event, which costs about as much as
handling a small message, and checks its timers twice per iteration. Also, a call at the end of the current iteration or
from another thread needs no DelayedCall here: see `soon`.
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

from madkv.rpc.protocol import Priority
from madkv.throttles import throttled
from twisted import version

ITERATION_SECONDS = 0.02
"""Roughly how long one iteration handles socket events before timers, such as heartbeats, get to run."""
WAIT_SECONDS_MAX = 3600.0
"""The longest poll timeout. epoll rejects more than 24 days."""
TWISTED_YEAR_MAX = 26
"""The latest year of Twisted's releases that setup.py allows."""
PRIVATE = (
    *("_cancellations", "_disconnectSelectable", "_doReadOrWrite", "_justStopped", "_newTimedCalls"),
    *("_pendingTimedCalls", "_poller", "_selectables", "_started"),
)
"""The private Twisted names that DaemonReactor uses. Another release may drop them or change their meaning."""


class Waker:
    """An eventfd that interrupts the poll when another thread or a signal handler schedules a call."""

    def __init__(self) -> None:
        self._counter = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def fileno(self) -> int:
        """Return the descriptor that the reactor watches."""
        return self._counter

    def wakeUp(self) -> None:
        """Wake the reactor."""
        os.eventfd_write(self._counter, 1)

    def doRead(self) -> None:
        """Reset the counter for the next `wakeUp`."""
        with suppress(BlockingIOError):  # a nested iteration has already read it
            os.eventfd_read(self._counter)

    def logPrefix(self) -> str:
        """Return the name that Twisted logs."""
        return "waker"

    def connectionLost(self, reason: object) -> None:
        """Close the descriptor."""
        os.close(self._counter)


class DaemonReactor(EPollReactor):
    """A reactor whose iterations handle all socket events, then the calls passed to `soon`."""

    log = Logger()

    def __init__(self) -> None:
        self._soon: deque[Callable[[], object]] = deque()
        self.soon = self._soon.append
        """Schedule a call after the current socket events. Any calls that the callback schedules in turn run in the
        next iteration.
        """
        self._may_sleep = False
        """Whether the reactor may be blocked in poll, so that a call from another thread must wake it."""
        self._backlog: dict[int, int] = {}
        """The ready descriptors that the last iteration had no time for, with their ranks."""
        super().__init__()

    def _wakerFactory(self) -> Any:
        return Waker() if hasattr(os, "eventfd") else super()._wakerFactory()  # A build for an old glibc lacks it.

    # Twisted uses the wall clock by default, so setting the clock back by an hour would stop all timers for an hour.
    seconds = staticmethod(time.monotonic)

    def callFromThread(self, f: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Schedule a call like `soon`, from another thread or a signal handler."""
        self.soon(partial(f, *args, **kwargs))
        if self._may_sleep:
            self.wakeUp()

    def mainLoop(self) -> None:
        """Iterate until the reactor stops. Process timers only when one is new or due."""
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
                self.log.failure("a reactor iteration failed unexpectedly")

    def _drop_cancelled(self) -> None:
        """Pop cancelled timers off the top of the heap, so that they do not wake the process."""
        timers = self._pendingTimedCalls
        while timers and timers[0].cancelled:
            heappop(timers)
            self._cancellations -= 1

    def doPoll(self, timeout: float | None) -> None:
        """Run one iteration: poll for at most `timeout` seconds, and handle the events."""
        self._may_sleep = True  # set before checking for calls, so that none from another thread is missed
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
        if self._backlog:
            events.sort(key=self._rank)
            self._backlog.clear()
        deadline = time.monotonic() + ITERATION_SECONDS
        for number, (descriptor, event) in enumerate(events):
            if number and time.monotonic() > deadline:
                throttled["reactor"] += 1
                self._backlog = {descriptor: rank for rank, (descriptor, _) in enumerate(events[number:])}
                break
            selectable = selectables.get(descriptor)
            if selectable is None:
                continue  # closed earlier in this iteration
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

    def _rank(self, event: tuple[int, int]) -> tuple[int, int]:
        """Return an event's rank after an iteration that ran out of time.

        The longest-waiting descriptor goes first, so that none starves. The others follow by their priority.
        """
        descriptor = event[0]
        rank = self._backlog.get(descriptor, len(self._backlog))
        priority = getattr(self._selectables.get(descriptor), "priority", Priority.CLIENT)
        return priority if rank else 0, rank


def epoll_reactor() -> EPollReactor:
    """Return a DaemonReactor if it is compatible with this Twisted release, or else Twisted's own reactor."""
    if int(version.major) <= TWISTED_YEAR_MAX:
        reactor = DaemonReactor()
        if all(hasattr(reactor, name) for name in PRIVATE):
            return reactor
    return EPollReactor()
