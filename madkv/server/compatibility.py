"""The write path's detours for old clients, and for groups whose format level lacks a write."""

from collections.abc import Awaitable, Callable
from typing import Any

from madkv.errors import MadKVError
from madkv.limits import LEASE_SECONDS_MIN, LEVEL_4_EXPIRY_SECONDS_MAX
from madkv.replica.group_level import ANSWER_SECONDS, GroupLevel
from madkv.state.state_machine import StateMachine
from madkv.wire.features import KEYS_ONLY_LEVEL, TWO_PHASE_LEVEL
from madkv.wire.validation import check_values, level_needed
from madkv.wire.writes import KEY, KINDS, Write, Writes, kind_of


def has_retry(fsm: StateMachine, writes: Writes) -> bool:
    """Return whether any of these writes has already executed, in a group that has taken part in a split.

    A client of 0.3.0 or earlier must get that outcome before it learns that the key has moved, or it gives up.
    """
    session = fsm.sessions.get(writes.session) if fsm.is_split else None
    return session is not None and any(sequence in session.records for _, sequence, _, _ in writes.writes)


def level_if_too_low(level: GroupLevel | None, writes: Writes) -> GroupLevel | None:
    """Validate the writes, and return the group's format level if that may be too low for any of them."""
    needed = check_values(writes)
    if level is None or level.level >= needed:
        return None
    # A follower normally leaves this check to the leader. But writes from TWO_PHASE_LEVEL on may stay queued here until
    # this replica becomes the leader, so they are checked whatever its current role.
    return level if needed >= TWO_PHASE_LEVEL or level.is_missing(needed) else None


async def execute_supported(
    level: GroupLevel, writes: list[Write], execute: Callable[[list[Write]], Awaitable[list[Any]]]
) -> list[Any]:
    """Execute the writes that the group's format level allows, and reject the others. Return all their outcomes.

    A client may batch writes from unrelated callers into one message. The allowed writes therefore do not wait for
    the group's level to be confirmed, nor for its members to report why it is too low.
    """
    is_newer = {write: level_needed(write) > level.level for write in writes}
    older = [write for write in writes if not is_newer[write]]
    newer = [write for write in writes if is_newer[write]]
    executed = execute(older)
    try:
        await level.require(*max(map(requirement, newer)), seconds_max=0 if older else ANSWER_SECONDS)
        newer_outcomes = iter(await execute(newer))
    except MadKVError as refusal:
        newer_outcomes = iter([refusal] * len(newer))
    older_outcomes = iter(await executed)
    return [next(newer_outcomes if is_newer[write] else older_outcomes) for write in writes]


def requirement(write: Write) -> tuple[int, str]:
    """Return the format level that a write needs, and how error messages describe it."""
    kind, needed = KINDS[kind_of(write)], level_needed(write)
    if needed == kind.level:
        return needed, kind.what
    if kind.scope == KEY:
        return needed, f"a TTL outside {LEASE_SECONDS_MIN} to {LEVEL_4_EXPIRY_SECONDS_MAX:,} s"
    if needed == KEYS_ONLY_LEVEL:
        return needed, "a transaction that uses keys without their values"
    return needed, "a TTL in a transaction or compare-and-swap"
