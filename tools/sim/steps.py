"""The steps of protocols, at which calls are aimed. Most last for milliseconds, so random calls rarely meet one.

A step is an entry that a group applies, such as the Fence of a split, or a write in it, such as a prepare. So the steps
of a new protocol are aimed at without any change here.

A call can begin at a step (`aim_calls`, `next_step`), or begin earlier and arrive at it (`DelayingReactor`).
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred

from madkv.errors import MadKVError
from madkv.state.operations import CloseSession, OpenSession, Operation, Result, Tick, WriteBatch
from madkv.wire.transactions import decode_number
from madkv.wire.writes import GRANT, KEY, KINDS, RENEW
from tools.sim.call_loop import CallLoop
from tools.sim.reactor import Reactor, Transport
from tools.sim.world import LocalClock, World

ALWAYS_AIMED = 4
"""Calls follow this many steps of each kind in a run. Then the chance falls, so that rare steps get most of them."""
LAYOUT_CHANGES = "Purge", "SetReplicas"
"""The last steps of a split and of a move."""
SPLIT_STEPS = "Ingest", "Fence proposed", "Fence", "AssignRanges", "Purge"
COMMIT_STEPS = "prepare", "commit", "Settle"
"""Those of a split and of a two-phase commit, in their order."""
DELAY_SECONDS_MAX = 0.5
"""A delay ends after this long, because its step may never come, or may wait for the delayed requests."""
MUST_HAPPEN = tuple(f"calls aimed at {each}" for each in ("prepare", "commit", "Settle", "grant", "revoke", "Expire"))


def note_steps(world: World, operation: Operation, result: Result) -> None:
    """Count the steps in an entry that is applied for the first time, and report them to `world.on_step`."""
    if isinstance(operation, WriteBatch):
        kinds = [KINDS[kind] for writes in operation for kind, *_ in writes.writes]
        steps = [kind.name for kind in kinds if kind.scope != KEY]
        _note_renewals(world, operation, result)
    elif isinstance(operation, (Tick, OpenSession, CloseSession)) or isinstance(result, MadKVError):
        steps = []
    else:
        steps = [type(operation).__name__]
    for step in steps:
        note_step(world, step)


def note_step(world: World, step: str) -> None:
    """Count a step, and report it to `world.on_step`."""
    world.counts[f"step: {step}"] += 1
    for listener in world.on_step:
        world.later(0, listener, step)


def _note_renewals(world: World, batch: WriteBatch, outcomes: Any) -> None:
    writes = [write for each in batch for write in each.writes]
    for (kind, _, _, value), outcome in zip(writes, outcomes, strict=True):
        if kind == GRANT and isinstance(outcome, bytes):
            world.renewed[decode_number(outcome)] = world.now
        elif kind == RENEW and outcome is True:
            world.renewed[decode_number(value)] = world.now


def aim_calls(world: World, loops: Iterable[CallLoop]) -> None:
    """From now on, let these loops end their pauses at some steps."""

    def aim(step: str) -> None:
        if world.rng.random() < ALWAYS_AIMED / world.counts[f"step: {step}"]:
            world.counts[f"calls aimed at {step}"] += 1
            for loop in loops:
                loop.hurry()

    world.on_step.append(aim)


def next_step(world: World, wanted: str) -> Deferred[None]:
    """Return a Deferred that fires right after the next step of this kind."""

    def listen(step: str) -> None:
        if step == wanted and not reached.called:  # One entry may contain several steps.
            world.on_step.remove(listen)
            reached.callback(None)

    reached = Deferred[None](lambda _: world.on_step.remove(listen))
    world.on_step.append(listen)
    return reached


class DelayingReactor(Reactor):
    """The reactor of a client process whose requests the network can delay until a step."""

    def __init__(self, neighbour: Reactor) -> None:
        """The process runs on the host of `neighbour`."""
        self._world = neighbour.internet.world
        super().__init__(neighbour.internet, neighbour.host, LocalClock(self._world, lambda: None), lambda: None)
        self._servers: Collection[str] = ()
        self._passed_max = 0
        self._passed: Counter[Transport] = Counter()
        self._delayed: list[Callable[[], None]] = []

    def delay(self, servers: Collection[str], passed_max: int) -> None:
        """Delay what each connection to one of these hosts sends after its next `passed_max` requests."""
        self._servers = servers
        self._passed_max = passed_max
        self._passed.clear()

    def resume_at(self, step: str) -> None:
        """End the delay at the next step of this kind."""
        next_step(self._world, step).addTimeout(DELAY_SECONDS_MAX, self).addBoth(self._resume)

    def _resume(self, _: object) -> None:
        self._servers = ()
        while self._delayed:
            self._delayed.pop(0)()

    def opened(self, transport: Transport) -> None:
        """Extend Reactor to intercept what a new connection sends."""
        super().opened(transport)
        intercepted: Any = transport
        intercepted.write = partial(self._write, transport)

    def _write(self, transport: Transport, data: bytes) -> None:
        if transport.getPeer().host in self._servers and self._passed[transport] >= self._passed_max:
            self._delayed.append(partial(Transport.write, transport, data))
        else:
            self._passed[transport] += 1
            Transport.write(transport, data)
