"""The simulated world: its clock, the network between replicas and clients, and disks.

Everything that happens is a call that one clock has scheduled, so the seed determines the order of all events. The
replicas, their storage overlay, sessions and state machines are those of production.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import attrs

from madkv.replica.disk import Done, Work, outcome_of

AT_ONCE = 0.3
"""The probability that a short piece of work is done before the disk's `run` returns."""
AT_ONCE_SECONDS_MAX = 0.1
"""On a disk that always needs longer, no piece is done at once."""


class ScheduledCall:
    """A scheduled call, with methods of IDelayedCall."""

    __slots__ = ("_arguments", "_function", "time")

    def __init__(self, time: float, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self.time = time
        self._function: Callable[..., Any] | None = function
        self._arguments = arguments

    def active(self) -> bool:
        """Return whether the call is still scheduled."""
        return self._function is not None

    def cancel(self) -> None:
        """Cancel the call."""
        assert self._function is not None
        self._function = None

    def happen(self) -> None:
        """Make the call."""
        function, self._function = self._function, None
        assert function is not None
        function(*self._arguments)


class World:
    """The clock, the random numbers, and the counts of what happened."""

    def __init__(self, seed: int, clock_error: float = 0.1) -> None:
        """`clock_error` is the largest relative error of the machines' clocks: 0.1 is 10 % too fast or too slow."""
        self.clock_error = clock_error
        self.now = 0.0
        """Seconds since the simulation began."""
        self._plans: list[tuple[float, int, ScheduledCall]] = []
        self._planned = 0
        self.rng = random.Random(seed)
        self.counts: Counter[str] = Counter()
        """How often each kind of event happened."""
        self.heard: Callable[[str, str], None] | None = None
        """Receives the kind and the text of each note, if the run is recorded."""

    @property
    def now_ns(self) -> int:
        """Return the time in nanoseconds, for histories."""
        return int(self.now * 1e9)

    def note(self, kind: str, text: Callable[[], str]) -> None:
        """Count an event, and pass it to the recorder of the run, if there is one."""
        self.counts[kind] += 1
        if self.heard is not None:
            self.heard(kind, text())

    def later(self, seconds: float, function: Callable[..., Any], *arguments: Any) -> ScheduledCall:
        """Schedule a call of a function after this many seconds."""
        plan = ScheduledCall(self.now + seconds, function, arguments)
        self._planned += 1
        heapq.heappush(self._plans, (plan.time, self._planned, plan))
        return plan

    @property
    def next_at(self) -> float | None:
        """Return the time of the next scheduled call; None if there is none."""
        while self._plans and not self._plans[0][2].active():
            heapq.heappop(self._plans)
        return self._plans[0][0] if self._plans else None

    def step(self) -> bool:
        """Make the next scheduled call. Return False if there is none."""
        while self._plans:
            self.now, _, plan = heapq.heappop(self._plans)
            if plan.active():
                plan.happen()
                return True
        return False


class LocalClock:
    """The monotonic clock of one machine. It begins at any time, and runs a little too fast or too slow."""

    def __init__(self, world: World, touched: Callable[[], None]) -> None:
        """`touched` is called before each call that was scheduled here."""
        self._world = world
        self._touched = touched
        self._offset = world.rng.uniform(0, 1e6)
        self._rate = world.rng.uniform(1 - world.clock_error, 1 + world.clock_error)
        self.lag_max = 0.0
        """How many seconds too late calls may be made, as on a busy machine."""

    def jump(self, seconds: float) -> None:
        """Advance the clock without making calls, as if the machine had been suspended."""
        self._offset += seconds

    def seconds(self) -> float:
        """Return this machine's monotonic time."""
        return self._offset + self._world.now * self._rate

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any) -> ScheduledCall:
        """Schedule a call, as IReactorTime defines it."""
        lag = self._world.rng.uniform(0, self.lag_max) if self.lag_max else 0.0
        return self._world.later(delay / self._rate + lag, self._call, callable, args)

    def _call(self, callable: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self._touched()
        callable(*arguments)


@attrs.define
class Conditions:
    """The condition of the network."""

    loss: float = 0.0
    repeats: float = 0.0
    delay_max: float = 0.005
    stray: float = 0.0
    """The share of messages that take a hundred times as long."""

    def __str__(self) -> str:
        shares = {"lost": self.loss, "repeated": self.repeats, "100 times slower": self.stray}
        parts = [f"{share:.0%} are {what}" for what, share in shares.items() if share]
        return ", ".join([f"messages take up to {self.delay_max} s", *parts])


class Network:
    """Delivers messages between places. A place is a number: that of a replica, or a negative one for a client."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.conditions = Conditions()
        self.cut: set[tuple[int, int]] = set()
        """Pairs of sender and receiver between which all messages are lost."""

    def send(
        self, sender: int, to: int, arrive: Callable[[], None], size_bytes: int = 0, *, may_repeat: bool = True
    ) -> None:
        """Send a message: call `arrive` some time later. If it is lost, do not; if it is repeated, do it twice.

        Messages of clients go over one connection, which never repeats them (`may_repeat` is False). Otherwise one copy
        of a call could be refused and the other executed, and a refusal would prove nothing.
        """
        world, conditions, rng = self._world, self.conditions, self._world.rng
        world.counts["messages"] += 1
        world.counts["bytes"] += size_bytes
        if (sender, to) in self.cut or rng.random() < conditions.loss:
            world.counts["messages lost"] += 1
            return
        copies = 1
        if may_repeat and rng.random() < conditions.repeats:
            world.counts["messages repeated"] += 1
            copies = 2
        for _ in range(copies):
            delay = rng.uniform(0.0001, conditions.delay_max)
            if rng.random() < conditions.stray:
                delay *= 100
            world.later(delay, self._arrive, sender, to, arrive)

    def _arrive(self, sender: int, to: int, arrive: Callable[[], None]) -> None:
        if (sender, to) in self.cut:
            self._world.counts["messages lost"] += 1
        else:
            arrive()


class SimulatedDisk:
    """A disk that needs time for each piece of work, except for some short ones.

    After a crash in the middle of a piece, either all of it is on the disk, or nothing.
    """

    is_immediate = False

    def __init__(self, world: World, touched: Callable[[], None]) -> None:
        self._world = world
        self._touched = touched
        self._under_way: tuple[Work, Done, ScheduledCall] | None = None
        self._hangs_until = 0.0
        self.delay_min = 0.0002
        self.delay_max = 0.004

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Call `work` now or some time later, and then `done` with its result."""
        assert self._under_way is None, "one piece of work at a time"
        rng = self._world.rng
        if is_short and self._is_quick and rng.random() < AT_ONCE:
            self._world.counts["commits at once"] += 1
            done(outcome_of(work))
            return
        delay = rng.uniform(self.delay_min, self.delay_max)
        self._under_way = work, done, self._world.later(delay, self._finish)

    @property
    def _is_quick(self) -> bool:
        return not self.hangs and self.delay_min < AT_ONCE_SECONDS_MAX

    @property
    def hangs(self) -> bool:
        """Return whether the disk does no work now."""
        return self._world.now < self._hangs_until

    def hang(self, seconds: float) -> None:
        """Do no work for this many seconds."""
        self._hangs_until = self._world.now + seconds

    def resume(self) -> None:
        """Stop hanging."""
        self._hangs_until = self._world.now
        if self._under_way is not None:
            work, done, call = self._under_way
            call.cancel()
            self._under_way = work, done, self._world.later(self.delay_max, self._finish)

    def crash(self) -> None:
        """Lose power now. The current piece of work is done completely, or not at all."""
        if self._under_way is not None:
            self.end_work(is_done=self._world.rng.random() < 0.5)

    def end_work(self, *, is_done: bool) -> None:
        """End the current piece of work, if there is one, before its result is known. It is on the disk, or not."""
        if self._under_way is not None:
            work, _, call = self._under_way
            call.cancel()
            self._under_way = None
            if is_done:
                work()
            self._world.counts["commits done, not told" if is_done else "commits lost"] += 1

    def close(self) -> None:
        """Do nothing: there is nothing to close."""

    def _finish(self) -> None:
        assert self._under_way is not None
        work, done, _ = self._under_way
        if self._world.now < self._hangs_until:
            self._under_way = work, done, self._world.later(self._hangs_until - self._world.now, self._finish)
            return
        self._under_way = None
        self._touched()
        done(outcome_of(work))
