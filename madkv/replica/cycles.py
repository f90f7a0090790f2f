"""Decides when a replica processes what its core has ready.

On a real disk a cycle runs after the reactor's other work, so requests that arrive together share one Ready and one
commit. Cycles never nest: an event that a callback causes during one is handled by the next.

An event that only adds or releases reads is followed by a *read cycle*, which is cheaper because it needs no Ready. A
full cycle does everything that a read cycle does, and so can always replace it.
"""

from collections.abc import Callable
from typing import Any

import attrs

from madkv.replica.interfaces import Storage
from madkv.replica.ticks import EVERY_TICK, Ticks

STOPPED, IDLE, RUNNING, REPEATING, YIELDING = range(5)
"""The phases. A running cycle is REPEATING once it needs another Ready, and YIELDING once its time is up."""
NO_CYCLE, READ_CYCLE, FULL_CYCLE = range(3)
"""The plans: what the reactor will run next."""


@attrs.define(eq=False, slots=False, kw_only=True)
class Cycles:
    """One replica's scheduler."""

    _failed: Callable[[Exception], None]
    _soon: Callable[[Callable[[], None]], Any]
    _is_immediate: bool
    """Whether the disk is in memory, so that waiting for further requests gains nothing."""
    _ticks: Ticks
    _storage: Storage
    _phase: int = attrs.field(default=STOPPED, init=False)
    _plan: int = attrs.field(default=NO_CYCLE, init=False)

    def start(self, handle_ready: Callable[[], None], handle_reads: Callable[[], bool]) -> None:
        """Allow cycles to run. `handle_reads` returns False if the reads need a full cycle."""
        self._handle_ready = handle_ready
        self._handle_reads = handle_reads
        self._phase = IDLE

    def stop(self) -> None:
        """Run no further cycle, not even one that is planned."""
        self._phase = STOPPED

    @property
    def is_stopped(self) -> bool:
        """Whether the replica has not started yet, or has stopped."""
        return self._phase == STOPPED

    @property
    def is_idle(self) -> bool:
        """Whether a cycle could begin now."""
        return self._phase == IDLE

    @property
    def is_read_cycle_planned(self) -> bool:
        """Whether the reactor will run a read cycle next."""
        return self._plan == READ_CYCLE

    def wake(self) -> None:
        """Ensure that a Ready is handled."""
        if self._phase == IDLE:
            if self._is_immediate:
                self.run()
            else:
                self.schedule()
        elif self._phase == RUNNING:
            self._phase = REPEATING

    def wake_for_reads(self) -> None:
        """Like `wake`, after an event that has only added or released reads."""
        if self._phase != IDLE or self._is_immediate:
            self.wake()
        elif self._plan == NO_CYCLE:
            self._plan = READ_CYCLE
            self._soon(self.run)

    def schedule(self, plan: int = FULL_CYCLE) -> None:
        """Run a cycle after the reactor's other work."""
        if self._plan == NO_CYCLE:
            self._soon(self.run)
        if plan > self._plan:
            self._plan = plan

    def yield_to_reactor(self) -> None:
        """Handle no further Ready in this cycle, and schedule the next."""
        if self._phase != STOPPED:
            self._phase = YIELDING
            self.schedule()

    def run(self) -> None:
        """Run a cycle now: a full one, unless only a read cycle is planned."""
        plan, self._plan = self._plan, NO_CYCLE
        if self._phase == STOPPED:
            return
        self._phase = RUNNING
        try:
            # An idle leader needs a full cycle to restart its ticks, which repeat a lost heartbeat.
            if plan != READ_CYCLE or self._ticks.ahead != EVERY_TICK or not self._handle_reads():
                if self._ticks.ahead > EVERY_TICK:
                    self._ticks.catch_up()
                self._handle_ready()
                while self._phase == REPEATING:
                    self._phase = RUNNING
                    self._handle_ready()
            elif self._phase == REPEATING:  # A read's callback has made a request.
                self.schedule()
        except Exception as error:
            self._failed(error)
        if self._phase != STOPPED:
            self._phase = IDLE
            self._storage.release_reader()
            if self._ticks.ahead != EVERY_TICK:
                self._ticks.plan()

    def run_inside(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function as if in a cycle, so that any work that it causes runs after it."""
        is_nested = self._phase != IDLE
        if not is_nested:
            self._phase = RUNNING
        try:
            function(*arguments)
        except Exception as error:
            self._failed(error)
        if not is_nested and self._phase != STOPPED:
            has_work, self._phase = self._phase == REPEATING, IDLE
            self._storage.release_reader()
            if has_work:
                self.wake()
