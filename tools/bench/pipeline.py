"""Closed-loop and open-loop load generation with pipelined calls, recording each call's latency.

A closed loop keeps `in_flight` calls outstanding: each response starts the next call until time is up. An open loop
schedules calls at fixed times regardless of the store's progress, and measures latency from the *scheduled* time. Calls
that queue up behind a stall are thus as late as a user would see them (no coordinated omission). The `in_flight` limit
still applies; excess calls wait, and the wait counts as latency. Calls still outstanding `DRAIN_SECONDS` after the run
are recorded with their latency so far and reported as unfinished.
"""

import gc
import time
from array import array
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from tools.bench.percentiles import exact_summary

DRAIN_SECONDS = 10.0
Figures = dict[str, Any]


class Pipeline:
    """A single-use load run. `start` issues a call and returns a Deferred for its response."""

    def __init__(
        self,
        reactor: Any,
        start: Callable[[], Deferred[Any]],
        in_flight: int,
        now_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._reactor = reactor
        self._start = start
        self._in_flight_max = in_flight
        self._now_ns = now_ns
        self._latencies = array("q")
        self._late = array("q")
        self._outstanding: set[int] = set()
        """Scheduled start times of the outstanding calls, unique to the nanosecond."""
        self._interval_ns = 0.0
        self._due = 0
        """Number of open-loop calls started."""
        self._started_ns = self._deadline_ns = self._last_ns = 0
        self._timer: IDelayedCall | None = None
        self._drain_timer: IDelayedCall | None = None
        self._finished: Deferred[Figures] = Deferred()

    def closed(self, seconds: float) -> Deferred[Figures]:
        """Run a closed loop. The Deferred fires with the results, or fails with the first call failure."""
        self._begin(seconds)
        for number in range(self._in_flight_max):
            self._launch(self._started_ns + number)
        return self._finished

    def open(self, rate: float, seconds: float) -> Deferred[Figures]:
        """Run an open loop at `rate` calls per second. The Deferred fires as for `closed`."""
        self._interval_ns = 1e9 / rate
        self._begin(seconds)
        self._drain_timer = self._reactor.callLater(seconds + DRAIN_SECONDS, self._give_up)
        self._pump(self._started_ns)
        return self._finished

    def end_early(self, passed_on: Any) -> Any:
        """Start no calls that are due from now on. This can be a callback, since it returns its argument."""
        self._deadline_ns = min(self._deadline_ns, self._now_ns())
        if self._drain_timer is not None:
            self._drain_timer.reset(DRAIN_SECONDS)
        return passed_on

    def _begin(self, seconds: float) -> None:
        # The loop creates no significant reference cycles, and a GC pause would show up as latency.
        gc.collect()
        gc.disable()
        self._started_ns = self._last_ns = self._now_ns()
        self._deadline_ns = self._started_ns + round(seconds * 1e9)

    def _launch(self, due_ns: int) -> None:
        self._outstanding.add(due_ns)
        self._start().addCallbacks(self._on_response, self._failed, callbackArgs=(due_ns,))

    def _on_response(self, _: Any, due_ns: int) -> None:
        now_ns = self._last_ns = self._now_ns()
        if self._finished.called:
            return
        self._latencies.append(now_ns - due_ns)
        self._outstanding.remove(due_ns)
        if self._interval_ns:
            self._pump(now_ns)
        elif now_ns < self._deadline_ns:
            # Several responses can share one clock reading.
            while now_ns in self._outstanding:
                now_ns += 1
            self._launch(now_ns)
        elif not self._outstanding:
            self._finish()

    def _pump(self, now_ns: int) -> None:
        """Start the calls that are due, and schedule a timer for the next one."""
        due_ns = self._due_ns()
        while due_ns <= now_ns and due_ns < self._deadline_ns and len(self._outstanding) < self._in_flight_max:
            self._late.append(self._now_ns() - due_ns)
            self._due += 1
            self._launch(due_ns)
            due_ns = self._due_ns()
        if due_ns >= self._deadline_ns:
            if not self._outstanding:
                self._finish()
        elif self._timer is None and len(self._outstanding) < self._in_flight_max:
            self._timer = self._reactor.callLater(max(0.0, (due_ns - self._now_ns()) / 1e9), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._pump(self._now_ns())

    def _due_ns(self) -> int:
        return self._started_ns + round(self._due * self._interval_ns)

    def _failed(self, why: Failure) -> None:
        if not self._finished.called:
            self._clean_up()
            self._finished.errback(why)

    def _give_up(self) -> None:
        self._drain_timer = None
        self._finish()

    def _finish(self) -> None:
        self._clean_up()
        now_ns = self._now_ns()
        answered = len(self._latencies)
        waiting = [now_ns - due_ns for due_ns in self._outstanding]
        while self._interval_ns and (due_ns := self._due_ns()) < self._deadline_ns:
            waiting.append(now_ns - due_ns)
            self._due += 1
        self._latencies.extend(waiting)
        seconds = max(1, self._last_ns - self._started_ns) / 1e9
        self._finished.callback(
            {
                "calls": answered,
                "seconds": seconds,
                "throughput": answered / seconds,
                "unfinished": len(waiting),
                "latency_us": exact_summary(self._latencies),
                "started_late_us": exact_summary(self._late),
            }
        )

    def _clean_up(self) -> None:
        gc.enable()
        for timer in (self._timer, self._drain_timer):
            if timer is not None and timer.active():
                timer.cancel()
        self._timer = self._drain_timer = None
