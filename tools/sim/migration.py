"""Older versions, which leave a group below the floor level, and the rules for its migration to that level.

An older version is today's code with another level to rise to. So its log may hold more than the real one could, such
as a joint configuration at level 1. tests/released has the real versions' data, and covers the directory's layout.
"""

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from madkv.errors import Busy
from madkv.levels import FLOOR, VERSIONS_LEVEL
from madkv.replica.migration import TOKENS_LEVEL
from madkv.replica.proposals import Callback
from madkv.replica.proposer import Proposer
from madkv.replica.replica import Replica
from madkv.state.operations import Operation, RaiseLevel, WriteBatch
from madkv.state.state_machine import StateMachine
from madkv.wire.validation import read_write_set
from madkv.wire.writes import KINDS, RAISE_TOKEN, TRANSACTION, Writes, kind_of
from tools.sim.rules.rule import Rule, RuleViolation
from tools.sim.world import World

OLD_LEVELS = range(1, FLOOR)
UNIX_SECONDS = 1_800_000_000
"""What a migrating leader reads from the wall clock. The real one would make runs differ."""
MUST_HAPPEN = (
    *(f"migration: from level {level}" for level in OLD_LEVELS),
    *(f"migration: {each}" for each in ("aimed fault", "snapshot installed", "postponed", "tokens raised")),
)


class Migration:
    """Watches one group while it is below the floor level."""

    def __init__(self, world: World) -> None:
        self._counts = world.counts
        self._old_terms: set[int] = set()  # in which an older version has led

    def started(self, replica: Replica, old_level: int | None) -> None:
        """Instrument a replica that is about to start. With `old_level`, turn it into an older version."""
        proposer = replica._proposer
        migrate = proposer._migrate

        def watched() -> None:
            with mock.patch("madkv.replica.migration.time", time=lambda: UNIX_SECONDS):
                migrate()
            if proposer.is_migrating:
                self._counts["migration: postponed"] += 1

        instead = watched if old_level is None else partial(self._lead_as_old_version, proposer, old_level)
        proposer._migrate = instead  # type: ignore[method-assign]
        if old_level is not None:
            replica.propose = partial(_propose_as_old_version, replica, replica.propose)  # type: ignore[method-assign]

    def _lead_as_old_version(self, proposer: Proposer, level: int) -> None:
        assert proposer.term is not None
        self._old_terms.add(proposer.term)
        proposer.is_migrating = False
        if proposer._fsm.level < level:
            proposer.append(RaiseLevel(level), [lambda result: None])
            proposer._schedule_cycle()

    def check(self, replica: Replica, index: int, operation: Operation) -> None:
        """Check an entry that a replica is about to apply below the floor level."""
        if replica.core.log.term_of(index) in self._old_terms or _raises_token(operation):
            return
        fsm = replica.state_machine
        what = f"r{replica.core.member.replica} applies {type(operation).__name__} in entry {index}"
        if operation != RaiseLevel(FLOOR):
            raise RuleViolation(Rule.MIGRATION, f"{what}, at format level {fsm.level}")
        if self._old_terms:
            self._counts[f"migration: from level {fsm.level}"] += 1
        if fsm.level < TOKENS_LEVEL and isinstance(fsm, StateMachine) and any(replica._pairs.pairs(b"", None)):
            if not fsm.leases.token:
                raise RuleViolation(Rule.MIGRATION, f"{what}, before the fencing tokens are raised")
            self._counts["migration: tokens raised"] += 1


def _propose_as_old_version(replica: Replica, propose: Callable[..., None], operation: Any, callback: Callback) -> None:
    """Keep versions out of the log while the group has none. The client retries until the upgrade."""
    writes = operation.writes if isinstance(operation, Writes) else ()
    has_versions = replica.state_machine.level >= VERSIONS_LEVEL
    if not has_versions and any(_uses_versions(kind, value) for kind, _, _, value in writes):
        callback(Busy("the group is not upgraded yet"))
    else:
        propose(operation, callback)


def _uses_versions(kind: int, value: bytes) -> bool:
    if KINDS[kind].scope != TRANSACTION:
        return False
    checks, changes = read_write_set(kind, value)
    return any(check.is_version for check in checks) or any(change.is_next for change in changes)


def _raises_token(operation: Operation) -> bool:
    batch = operation if isinstance(operation, WriteBatch) else ()
    return [kind_of(write) for writes in batch for write in writes.writes] == [RAISE_TOKEN]
