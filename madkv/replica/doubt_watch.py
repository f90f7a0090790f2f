"""Follows a replica's doubt about its log (`madkv.raft.doubt`), and tells the operator if it holds up an election."""

from collections.abc import Iterable

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.model.status import Status
from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.raft.doubt import Doubt, Phase

QUIET_TICKS = 2 * ELECTION_TICKS
"""A shorter wait is not reported. It is part of any election after a power loss."""
REPORTED_SECONDS = 24 * 3600
"""For how long the status shows that a wait has timed out."""


class DoubtWatch:
    """The log lines and the status of one replica's doubt."""

    log = Logger()

    def __init__(self, core: RaftCore, clock: IReactorTime, tick_seconds: float) -> None:
        self._core = core
        self._clock = clock
        self._tick_seconds = tick_seconds
        self._has_logged_wait = False
        self._timed_out_at: float | None = None
        self._awaited: list[int] = []  # the numbers of the replicas for which it has waited in vain

    def tick(self) -> None:
        """Log the beginning of a long wait, and its timeout."""
        doubt = self._core.doubt
        if doubt is None:
            return
        if _is_long_wait(doubt) and not self._has_logged_wait:
            self._has_logged_wait = True
            self.log.warn(
                "replica {number} has had a torn front file, so before it votes, it waits up to {seconds} s for "
                "{awaited}, which may have writes that it lacks",
                number=self._core.member.replica,
                seconds=self._seconds_left(doubt),
                awaited=_names(doubt.awaited()),
            )
        if doubt.phase is Phase.TIMED_OUT and self._timed_out_at is None:
            self._timed_out_at = self._clock.seconds()
            self._awaited = _numbers(doubt.awaited())
            self.log.warn(
                "replica {number} has waited in vain for {awaited}, and votes now. If its torn front file was damaged, "
                "the last writes before the crash may be lost",
                number=self._core.member.replica,
                awaited=_names(doubt.awaited()),
            )

    @property
    def facts(self) -> Status:
        """The fields for Status."""
        doubt = self._core.doubt
        if doubt is not None and _is_long_wait(doubt):
            return {"vote_awaits": _numbers(doubt.awaited()), "vote_wait_seconds": self._seconds_left(doubt)}
        if self._timed_out_at is not None:
            seconds = int(self._clock.seconds() - self._timed_out_at)
            if seconds < REPORTED_SECONDS:
                return {"vote_awaits": self._awaited, "vote_timed_out_seconds": seconds}
        return {}

    def _seconds_left(self, doubt: Doubt) -> int:
        return round((self._core.bounds.doubt_ticks - doubt.waited_ticks) * self._tick_seconds)


def _is_long_wait(doubt: Doubt) -> bool:
    return doubt.phase is Phase.WAITING and doubt.waited_ticks >= QUIET_TICKS


def _numbers(members: Iterable[Member]) -> list[int]:
    return sorted(member.replica for member in members)


def _names(members: Iterable[Member]) -> str:
    return " and ".join(f"replica {number}" for number in _numbers(members))
