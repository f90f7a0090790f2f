"""Makes sure that a partition's new replicas catch up, however fast its clients write."""

from collections.abc import Callable, Container

import attrs

from madkv.limits import JOB_SILENCE_SECONDS, VOTERS_MAX
from madkv.node.membership import Membership
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.raft.progress import Flow
from madkv.replica.interfaces import TICK_SECONDS
from madkv.server.job_throttle import JobThrottle
from madkv.server.txn.footprints import NO_END
from madkv.wire.registration import Assignment


@attrs.define
class _Job:
    """The catch-up of one learner. The indexes are as of the throttle's last update."""

    throttle: JobThrottle
    match_index: int
    stable_index: int


@attrs.define(eq=False, slots=False, kw_only=True)
class CatchUp:
    """Throttles a leader's writers for the sake of each learner that lags.

    The work is counted in bytes of the log, because one entry may hold a short write or a megabyte.

    A standby may remain a learner for ever, and must not set the pace for that long. Once it has caught up, it counts
    again only when its vote is needed.
    """

    _core: RaftCore
    _membership: Membership
    _connected: Container[Member]
    """The peers whose connection to this replica is open. Those of a process that was killed close at once."""
    _bytes_between: Callable[[int, int], int]
    """The size of the stored entries after one index, up to another."""
    _new_throttle: Callable[[], JobThrottle]

    def __attrs_post_init__(self) -> None:
        self._have_caught_up: set[Member] = set()
        self._jobs: dict[Member, _Job] = {}

    def follow(self, assignment: Assignment) -> None:
        """As the leader, check the learners' progress. While one lags, assignments arrive several times a second."""
        core = self._core
        learners = core.configuration.learners.intersection(assignment.wanted.members, core.progress)
        long_ago = core.ticks - JOB_SILENCE_SECONDS / TICK_SECONDS
        heard = [each for each in learners if core.progress[each].heard_tick > long_ago]
        responsive = frozenset(each for each in heard if each in self._connected)
        lagging = {each for each in learners if not self._membership.has_caught_up(each)}
        self._have_caught_up &= learners
        self._have_caught_up |= learners - lagging
        if not _needs_standbys(assignment, responsive):
            lagging -= self._have_caught_up & assignment.wanted.learners
        for learner in sorted(self._jobs.keys() - lagging):
            self._jobs.pop(learner).throttle.suspend()
        able = responsive - core.full_peers - core.damaged_peers
        for learner in sorted(lagging):
            if learner in able and core.progress[learner].flow is Flow.REPLICATE:
                self._pace_writers(learner)
            elif learner in self._jobs:
                self._jobs[learner].throttle.suspend()

    def stop(self) -> None:
        """Defer no more writes, because the leader has changed or the server is stopping."""
        while self._jobs:
            _, job = self._jobs.popitem()
            job.throttle.suspend()

    def _pace_writers(self, learner: Member) -> None:
        match_index = self._core.progress[learner].match_index
        stable_index = self._core.log.stable_index
        if learner not in self._jobs:
            self._jobs[learner] = _Job(self._new_throttle(), match_index, stable_index)
        job = self._jobs[learner]
        done = self._bytes_between(job.match_index, match_index)
        added = self._bytes_between(job.stable_index, stable_index)
        job.match_index = match_index
        job.stable_index = stable_index
        job.throttle.update((b"", NO_END), done=done, added=added)


def _needs_standbys(assignment: Assignment, responsive: frozenset[Member]) -> bool:
    """Return whether the managers wait for a standby, in order to move a replica, replace a voter or add two."""
    voters = len(assignment.wanted.voters)
    may_grow = len(responsive & assignment.wanted.learners) >= 2 and voters + 2 <= VOTERS_MAX
    return assignment.is_changing or voters % 2 == 0 or may_grow
