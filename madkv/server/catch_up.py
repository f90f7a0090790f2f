"""Makes sure that a partition's new replicas catch up, however fast its clients write."""

import attrs

from madkv.limits import JOB_STUCK_SECONDS, VOTERS_MAX
from madkv.node.membership import Membership
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.raft.progress import Flow
from madkv.replica.interfaces import TICK_SECONDS
from madkv.server.job_throttle import JobThrottle
from madkv.server.registration import Assignment
from madkv.server.txn.footprints import NO_END


@attrs.define(eq=False, slots=False, kw_only=True)
class CatchUp:
    """Throttles a leader's writers for the sake of its slowest learner.

    A standby may remain a learner for ever, and must not set the pace for that long. Once it has caught up, it counts
    again only when its vote is needed.
    """

    _core: RaftCore
    _membership: Membership
    _throttle: JobThrottle

    def __attrs_post_init__(self) -> None:
        self._have_caught_up: set[Member] = set()
        self._awaited: set[Member] = set()
        self._match_index = 0  # of the slowest awaited learner
        self._commit_index = 0

    def follow(self, assignment: Assignment) -> None:
        """As the leader, check the learners' progress. While one lags, assignments arrive several times a second."""
        core = self._core
        long_ago = core.ticks - JOB_STUCK_SECONDS / TICK_SECONDS  # Heartbeats queue behind a slow learner's entries.
        heard = {peer for peer, progress in core.progress.items() if progress.heard_tick > long_ago}
        responsive = core.configuration.learners & heard
        lagging = {each for each in responsive if not self._membership.has_caught_up(each)}
        self._have_caught_up &= core.configuration.learners
        self._have_caught_up |= responsive - lagging
        if not _needs_standbys(assignment, responsive):
            lagging -= self._have_caught_up & assignment.wanted.learners
        awaited = {each for each in lagging if core.progress[each].flow is Flow.REPLICATE}
        match_index = min((core.progress[each].match_index for each in awaited), default=0)
        if awaited != self._awaited:
            self._throttle.reset()
        elif awaited:
            done = match_index - self._match_index
            self._throttle.update((b"", NO_END), done=done, added=core.commit_index - self._commit_index)
        self._awaited = awaited
        self._match_index = match_index
        self._commit_index = core.commit_index

    def stop(self) -> None:
        """Defer no more writes, because the leader has changed or the server is stopping."""
        self._awaited = set()
        self._throttle.reset()


def _needs_standbys(assignment: Assignment, responsive: frozenset[Member]) -> bool:
    """Return whether the managers wait for a standby, in order to move a replica, replace a voter or add two."""
    voters = len(assignment.wanted.voters)
    may_grow = len(responsive & assignment.wanted.learners) >= 2 and voters + 2 <= VOTERS_MAX
    return assignment.is_changing or voters % 2 == 0 or may_grow
