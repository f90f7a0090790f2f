"""The steps of protocols, at which calls are aimed. Most last for milliseconds, so random calls rarely meet one.

A step is an entry that a group applies, such as the Fence of a split, or a write in it, such as a prepare. So the steps
of a new protocol are aimed at without any change here.
"""

from collections.abc import Iterable
from typing import Any

from madkv.errors import MadKVError
from madkv.state.operations import CloseSession, OpenSession, Operation, Result, Tick, WriteBatch
from madkv.wire.transactions import decode_number
from madkv.wire.writes import GRANT, KEY, KINDS, RENEW
from tools.sim.call_loop import CallLoop
from tools.sim.world import World

ALWAYS_AIMED = 4
"""Calls follow this many steps of each kind in a run. Then the chance falls, so that rare steps get most of them."""
LAYOUT_CHANGES = "Purge", "SetReplicas"
"""The last steps of a split and of a move."""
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
