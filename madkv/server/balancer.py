"""Transfers a partition's leadership to its preferred leader: the best healthy replica in the managers' ranking."""

from collections.abc import Sequence, Sized

import attrs
from twisted.internet.interfaces import IReactorTime

from madkv.node.replica_host import ReplicaHost
from madkv.raft.configuration import Member
from madkv.raft.succession import Reason, successors

STEADY_SECONDS = 60.0
"""How long a replica must keep up before it takes over. One that has just started may be in a crash loop."""
PINNED_SECONDS = 600.0
"""How long a leader that the operator has chosen stays."""


@attrs.frozen
class _Candidate:
    member: Member
    term: int
    connection: object
    """The connection on which it sends. This reveals a restart between two checks."""


@attrs.define(eq=False, slots=False)
class LeaderBalancer:
    """Checks the followers at each registration, and hands over to a better one that has kept up for long enough."""

    _clock: IReactorTime
    _host: ReplicaHost
    _backups: Sized
    """The open backups, which a transfer would disturb."""

    def __attrs_post_init__(self) -> None:
        self._candidate: _Candidate | None = None
        self._steady_at = 0.0  # when the candidate will have kept up for long enough
        self._committed = 0  # the commit index at the previous check
        self._pinned_until = 0.0
        self._probed: _Candidate | None = None

    async def transfer_and_pin(self, replica: int) -> int:
        """Execute an operator's TransferLeader, and suspend balancing on this server."""
        term = await self._host.transfer_leader(replica)
        self._pinned_until = self._clock.seconds() + PINNED_SECONDS
        return term

    def report(self) -> dict[str, int]:
        """Return the fields for Register. If a transfer is due, they ask the managers to probe the successor.

        A successor that clients cannot reach would step down at once, and be chosen again a minute later.
        """
        self._probed = self._candidate if self._is_due() else None
        return {} if self._probed is None else {"successor": self._probed.member.replica}

    def answered(self, preferred: Sequence[int]) -> None:
        """As the leader, handle the managers' ranking, which omits a successor that they could not reach."""
        candidate = self._best(preferred)
        self._committed = self._host.replica.core.commit_index
        if candidate != self._candidate:
            self._candidate, self._steady_at = candidate, self._clock.seconds() + STEADY_SECONDS
        elif candidate is not None and candidate == self._probed and self._is_due():
            self._candidate = None  # After a failure, wait as long again.
            self._host.hand_over(Reason.BALANCE, [candidate.member.replica])

    def _is_due(self) -> bool:
        is_steady = self._clock.seconds() >= self._steady_at
        is_sending = len(self._backups) or self._host.replica.counted["snapshots_under_way"]
        return is_steady and self._clock.seconds() >= self._pinned_until and not is_sending

    def _best(self, preferred: Sequence[int]) -> _Candidate | None:
        """Return the best successor that ranks above this replica, and has kept up."""
        core = self._host.replica.core
        if core.member.replica not in preferred or not core.has_stable_configuration:
            return None
        self._host.replica.space.refresh()
        better = preferred[: preferred.index(core.member.replica)]
        for member in successors(core, core.progress, Reason.BALANCE, better):
            if core.progress[member].match_index >= self._committed:
                return _Candidate(member, core.term, self._host.links.incoming.get(member))
        return None
