"""Raising a group's format level: the leader checks that every member supports the level, then appends one entry.

madkv/levels.py explains format levels, and why an old version must never see newer data.

A member may be downgraded between the check and the entry. It then rejects that entry and all later ones on arrival,
and is stuck until it is upgraded. Its disk remains unchanged.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, Protocol

import attrs
from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Busy, Interrupted, MadKVError, NotLeader, Rejected
from madkv.levels import LATEST
from madkv.replica.interfaces import FSM
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import RaiseLevel
from madkv.wire.features import RIGHTS_LEVEL
from madkv.wire.writes import Writes

COMMAND = "`madkv finish-upgrade --managers …`"
INITIALISE_SECONDS_MAX = 3.0
"""How long a new group waits for members that are unreachable or do not support the latest level."""
INITIALISE_RETRY_SECONDS = 0.3
WARNING_SECONDS = 60.0
"""The interval between the warnings of a new group that keeps waiting."""
CACHE_SECONDS = 1.0
"""How long `require` caches the members' responses. Its callers may retry in a tight loop."""
ANSWER_SECONDS = 0.25
"""How long `require` waits for the members' responses. It is short because callers are waiting for the error, and a
member may hang.
"""


class LevelPolicy(Protocol):
    """The decisions about a group's format level that depend on what the group stores."""

    def is_new(self) -> bool:
        """Return whether the group is still empty, so that its initial level may be undecided."""

    def needs_rights_level(self) -> bool:
        """Return whether a new group must start at RIGHTS_LEVEL or above.

        It then waits for unreachable or older members however long they take, instead of starting at a lower level.
        """

    def initial_level_max(self) -> int:
        """Return the highest level at which a new group may start."""

    def following(self, level: int) -> Writes | None:
        """Return the writes to append directly after the entry that raises the group to this level."""


@attrs.define(eq=False, slots=False, kw_only=True)
class GroupLevel:
    """Reads and raises the format level of one replica's group."""

    log = Logger()

    _replica: Replica[FSM]
    _group: str
    _known: Callable[[int], Deferred[int]]
    """Queries the replica with this number for the highest level that it supports. Fails with a MadKVError that gives
    the reason if there is no response.
    """
    _clock: IReactorTime
    _policy: LevelPolicy

    def __attrs_post_init__(self) -> None:
        self._is_initialised = False
        self._is_initialising = False
        # For `require`: the cached responses, their expiry, whether a query is in progress, and its waiters.
        self._cached: list[str] = []
        self._cached_until = 0.0
        self._is_querying = False
        self._waiters: list[Deferred[None]] = []

    @property
    def level(self) -> int:
        """The group's level as of this replica's applied index."""
        return self._replica.state_machine.level

    async def raise_to(self, level: int, or_at_least: int | None = None) -> int:
        """Raise the group to `level` as its leader. Return the resulting level.

        If all members support `or_at_least`, settle for the highest level that they have in common.

        Raises Rejected, naming the members that are unreachable or do not support the level; or NotLeader, Busy or
        Interrupted.
        """
        replica = self._replica
        if level > LATEST:
            raise Rejected(f"this version of MadKV knows format levels up to {LATEST}, not {level}")
        while self.level < level:
            if not replica.leads:
                raise replica.not_leader()
            members = replica.core.configuration.members
            answers = await self._ask_members()
            if blockers := self._blocking(answers, or_at_least or level):
                raise Rejected("; ".join(blockers))
            level = min([level, *[known for _, known in answers.values()]])
            if members == replica.core.configuration.members:
                await result_of(partial(replica.propose, following=self._policy.following(level)), RaiseLevel(level))
                self.log.info("group {group} has format level {number}", group=self._group, number=self.level)
        return self.level

    def is_missing(self, level: int) -> bool:
        """Return whether this replica believes that it is the leader of a group below `level`. See `require`."""
        return self.level < level and self._replica.leads

    async def require(self, level: int, what: str, seconds_max: float = ANSWER_SECONDS) -> None:
        """Raise Rejected unless the group has reached `level`.

        The error says that `what` needs the level, and how to upgrade. It names the members that do not support the
        level, if they respond within `seconds_max`. Raises NotLeader or Interrupted if this replica cannot determine
        the level, and Busy if the group is new.
        """
        if self.level >= level:
            return
        # A new leader may not yet have applied the entry that raised the level.
        released: Deferred[Any] = Deferred()
        self._replica.read(b"", released.callback)
        result = await released
        if self.level >= level:
            return
        if isinstance(result, (NotLeader, Interrupted)):
            raise result
        if self._policy.is_new():
            raise Busy(f"group {self._group} is new, and has not chosen its format level yet")
        blockers = await self._cached_blockers(level, seconds_max)
        first = f"{'; '.join(blockers)}. Then" if blockers else "first"
        has = f"group {self._group} has level {self.level}"
        raise Rejected(f"{what} needs format level {level}, and {has}: {first} run {COMMAND}")

    async def refuse(self, level: int, what: str) -> NoReturn:
        """Fail a request that arrived before the group was known to have `level`.

        Raises as `require` does. If the group turns out to have the level, raises Busy so that the client retries.
        """
        await self.require(level, what)
        raise Busy("the group's format level has just been raised: retry the call")

    async def _cached_blockers(self, level: int, seconds_max: float) -> list[str]:
        """Return `_blocking`, sharing one query among all callers, since each query opens new connections.

        If the query takes longer than `seconds_max`, return the previous result.
        """
        if not self._is_querying and self._clock.seconds() >= self._cached_until:
            self._is_querying = True
            Deferred.fromCoroutine(self._query(level)).addErrback(
                lambda failure: self.log.failure("querying the members' format levels failed", failure)
            )
        if self._is_querying and seconds_max:
            waiter: Deferred[None] = Deferred()
            self._waiters.append(waiter)
            waiter.addTimeout(seconds_max, self._clock, lambda *_: None)
            await waiter
        return self._cached

    async def _query(self, level: int) -> None:
        try:
            self._cached = self._blocking(await self._ask_members(), level)
            self._cached_until = self._clock.seconds() + CACHE_SECONDS
        finally:
            self._is_querying = False
            waiters, self._waiters = self._waiters, []
            for waiter in waiters:
                if not waiter.called:
                    waiter.callback(None)

    async def _ask_members(self) -> dict[int, tuple[bool, Any]]:
        """Return for each other member whether it has answered, and its highest supported level or the failure."""
        core = self._replica.core
        others = sorted({member.replica for member in core.configuration.members} - {core.member.replica})
        answers: Any = await DeferredList([self._known(number) for number in others], consumeErrors=True)
        return dict(zip(others, answers, strict=True))

    def _blocking(self, answers: dict[int, tuple[bool, Any]], level: int) -> list[str]:
        """Describe each member that blocks `level`."""
        blockers = []
        for number, (has_answered, answer) in answers.items():
            if not has_answered:
                answer.trap(MadKVError)
                blockers.append(f"{self._group}.{number} does not answer: {answer.getErrorMessage()}")
            elif answer < level:
                blockers.append(f"{self._group}.{number} runs an older version of MadKV: upgrade it")
        return blockers

    # --- New groups ---------------------------------------------------------------------------------------------------

    def is_initialised(self, then: Callable[[], None]) -> bool:
        """Return whether an empty group has settled its initial level, so that its leader may store data.

        A new group starts at the highest level that all members support. If that is below RIGHTS_LEVEL, or a member
        stays unreachable for several seconds, it starts at level 1. While the level is undecided, this returns False,
        and `then` is called once it is decided.
        """
        if self._is_initialised or self.level >= RIGHTS_LEVEL:
            return True
        if not self._is_initialising:
            self._is_initialising = True
            initialising = Deferred.fromCoroutine(self._initialise())
            # Skip `then` after a failure, or it would retry immediately. The leader calls this again soon anyway.
            initialising.addCallbacks(
                lambda _: then(),
                lambda failure: self.log.failure("raising the new group's format level failed", failure),
            )
        return False

    async def _initialise(self) -> None:
        deadline = self._clock.seconds() + INITIALISE_SECONDS_MAX
        try:
            while True:
                try:
                    await self.raise_to(self._policy.initial_level_max(), or_at_least=RIGHTS_LEVEL)
                    return
                except MadKVError as error:
                    if not (self._replica.leads and self._replica.is_running):
                        return  # The next leader takes over.
                    # A leader also rejects proposals during a leadership transfer. Returning in that case would make
                    # `then` retry in a busy loop until the transfer finishes.
                    if self._clock.seconds() >= deadline and self._policy.needs_rights_level():
                        deadline += WARNING_SECONDS
                        line = "the new group {group} needs format level {number} for its rights table: {why}"
                        self.log.warn(line, group=self._group, number=RIGHTS_LEVEL, why=error)
                    elif self._clock.seconds() >= deadline:
                        self._is_initialised = True
                        line = "the new group {group} starts at format level {number}: {why}. Run {command} later"
                        self.log.warn(line, group=self._group, number=self.level, why=error, command=COMMAND)
                        return
                await deferLater(self._clock, INITIALISE_RETRY_SECONDS)
        finally:
            self._is_initialising = False
