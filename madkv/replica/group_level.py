"""How a group gets a higher format level: the leader asks all members whether they know the level, and logs one entry.

madkv/levels.py explains levels, and why an old version must never see data of a newer one.

A member may be restarted with the old version between the question and the entry. Then it refuses the entry on arrival,
and everything after it. It is stuck until it is upgraded, and nothing on its disk has changed.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Interrupted, MadKVError, NotLeader, Rejected
from madkv.levels import LATEST
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import RaiseLevel
from madkv.wire.writes import Writes

COMMAND = "`madkv finish-upgrade --managers …`"
BEGIN_SECONDS_MAX = 3.0
"""How long a new group waits for members that do not know the latest level or do not answer."""
BEGIN_PAUSE_SECONDS = 0.3
FOUND_SECONDS = 1.0
"""How long `require` uses the members' last answers. Its callers may try again and again."""
ANSWER_SECONDS = 0.25
"""How long `require` waits for the members' answers. Its callers wait for the refusal, and a member may hang."""


@attrs.define(eq=False, slots=False)
class GroupLevel:
    """Reads and raises the format level of one replica's group."""

    log = Logger()

    _replica: Replica
    _group: str
    _known: Callable[[int], Deferred[int]]
    """Asks the replica with this number for the highest level that it knows. If there is no answer, it fails with a
    MadKVError that gives the reason."""
    _clock: IReactorTime

    def __attrs_post_init__(self) -> None:
        self.following: Callable[[int], Writes | None] = lambda level: None
        """Returns the writes that come directly after the entry that raises the group to this level."""
        self._has_begun = False
        self._is_beginning = False
        # For `require`: the last answers, until when they are used, whether new ones are due, and who waits for them.
        self._found: list[str] = []
        self._found_until = 0.0
        self._is_asking = False
        self._askers: list[Deferred[None]] = []

    @property
    def level(self) -> int:
        """The group's level, as far as this replica has applied the log."""
        return self._replica.state_machine.level

    async def raise_to(self, level: int) -> int:
        """As the leader, raise the group to this level. Return the level that it has then.

        Raises Rejected, which names the members that do not know the level or do not answer; NotLeader, Busy or
        Interrupted.
        """
        replica = self._replica
        if level > LATEST:
            raise Rejected(f"this version of MadKV knows format levels up to {LATEST}, not {level}")
        while self.level < level:
            if not replica.leads:
                raise replica.not_leader()
            members = replica.core.configuration.members
            if missing := await self._missing(level):
                raise Rejected("; ".join(missing))
            if members == replica.core.configuration.members:
                await result_of(partial(replica.propose, following=self.following(level)), RaiseLevel(level))
                self.log.info("group {group} has format level {number}", group=self._group, number=self.level)
        return self.level

    def is_missing(self, level: int) -> bool:
        """Return whether this replica leads a group of a lower level, as far as it knows. See `require`."""
        return self.level < level and self._replica.leads

    async def require(self, level: int, what: str, seconds_max: float = ANSWER_SECONDS) -> None:
        """Return if the group has this level. Otherwise raise Rejected.

        The error says that `what` needs the level, and how to get it. It names the members that do not know the level,
        as far as they have answered within `seconds_max`. Raises NotLeader or Interrupted if this replica cannot tell.
        """
        if self.level >= level:
            return
        # A new leader may not have applied the entry that raised the level.
        released: Deferred[Any] = Deferred()
        self._replica.read(b"", released.callback)
        result = await released
        if self.level >= level:
            return
        if isinstance(result, (NotLeader, Interrupted)):
            raise result
        missing = await self._missing_lately(level, seconds_max)
        first = f"{'; '.join(missing)}. Then" if missing else "first"
        has = f"group {self._group} has level {self.level}"
        raise Rejected(f"{what} needs format level {level}, and {has}: {first} run {COMMAND}")

    async def _missing_lately(self, level: int, seconds_max: float) -> list[str]:
        """Do the same as `_missing`, but once for all callers, since each question needs a new connection.

        If the answers take longer than `seconds_max`, return the last ones.
        """
        if not self._is_asking and self._clock.seconds() >= self._found_until:
            self._is_asking = True
            Deferred.fromCoroutine(self._ask(level)).addErrback(
                lambda failure: self.log.failure("asking the members for their levels has failed", failure)
            )
        if self._is_asking and seconds_max:
            asker: Deferred[None] = Deferred()
            self._askers.append(asker)
            asker.addTimeout(seconds_max, self._clock, lambda *_: None)
            await asker
        return self._found

    async def _ask(self, level: int) -> None:
        try:
            self._found = await self._missing(level)
            self._found_until = self._clock.seconds() + FOUND_SECONDS
        finally:
            self._is_asking = False
            askers, self._askers = self._askers, []
            for asker in askers:
                if not asker.called:
                    asker.callback(None)

    async def _missing(self, level: int) -> list[str]:
        """Ask all other members for the highest level that they know. Return a line for each that prevents this one."""
        core = self._replica.core
        others = sorted({member.replica for member in core.configuration.members} - {core.member.replica})
        answers: Any = await DeferredList([self._known(number) for number in others], consumeErrors=True)
        missing = []
        for number, (has_answered, answer) in zip(others, answers, strict=True):
            if not has_answered:
                answer.trap(MadKVError)
                missing.append(f"{self._group}.{number} does not answer: {answer.getErrorMessage()}")
            elif answer < level:
                missing.append(f"{self._group}.{number} runs an older version of MadKV: upgrade it")
        return missing

    # --- New groups ---------------------------------------------------------------------------------------------------

    def has_begun(self, then: Callable[[], None]) -> bool:
        """As the leader of an empty group, return whether it may store something now.

        A new group begins with the latest level, unless a member does not know it or does not answer for some seconds.
        Until that is decided, this returns False, and `then` is called afterwards.
        """
        if self._has_begun or self.level == LATEST:
            return True
        if not self._is_beginning:
            self._is_beginning = True
            beginning = Deferred.fromCoroutine(self._begin())
            # After a failure, `then` would begin again at once. The leader comes back here soon anyway.
            beginning.addCallbacks(
                lambda _: then(), lambda failure: self.log.failure("raising the new group's level has failed", failure)
            )
        return False

    async def _begin(self) -> None:
        ends = self._clock.seconds() + BEGIN_SECONDS_MAX
        try:
            while True:
                try:
                    await self.raise_to(LATEST)
                    return
                except MadKVError as error:
                    if not self._replica.leads:
                        return  # The next leader does it.
                    # A leader that is transferring its leadership refuses proposals, too. If it returned then, `then`
                    # would begin again at once, and again, until the transfer ends.
                    if self._clock.seconds() >= ends:
                        self._has_begun = True
                        line = "the new group {group} begins with format level {number}: {why}. Later run {command}"
                        self.log.warn(line, group=self._group, number=self.level, why=error, command=COMMAND)
                        return
                await deferLater(self._clock, BEGIN_PAUSE_SECONDS)
        finally:
            self._is_beginning = False
