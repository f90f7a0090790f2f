"""Fast failover: an election without a timeout, after the leader's connection has closed.

A closed connection proves nothing, so the follower only *suspects* its leader. It keeps its role, and still redirects
clients to that leader. But it sends PreVotes at once, and grants those of others. They reach a quorum only if a quorum
has lost the leader, so safety and the protection of a healthy leader rest on the usual rules.

All followers notice a crash at the same time, so random timeouts cannot separate them. They defer to the one with the
highest `rank` instead: a follower rejects a lower-ranking one and answers with a PreVote of its own, and stops asking
once it has granted a PreVote.
"""

import attrs

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.configuration import Member
from madkv.raft.messages import PreVote
from madkv.raft.state import ReplicaState


def rank(member: Member, last_index: int, last_term: int) -> tuple[int, int, int]:
    """Order candidates by their logs (section 5.4.1), and prefer the lower replica number among equals."""
    return last_term, last_index, -member.replica


@attrs.define(eq=False, slots=False)
class Suspicion:
    """A replica's suspicion of its leader. It lasts until a leader is elected, the old one reconnects, or it expires.

    Messages from the suspect do not lift it: they may have been sent before the crash.
    """

    _state: ReplicaState
    leader: Member

    def __attrs_post_init__(self) -> None:
        self._term = self._state.term
        self._expiry_tick = self._state.ticks + ELECTION_TICKS
        self.deferred_term: int | None = None
        """The last term in which this replica granted a PreVote."""

    @property
    def is_expired(self) -> bool:
        """Whether random timeouts should take over, because the highest-ranking replica may be unable to win."""
        return self._state.ticks >= self._expiry_tick

    def outranks(self, request: PreVote) -> bool:
        """Return whether this replica would be a better candidate than the sender."""
        state = self._state
        own = rank(state.member, state.log.last_index, state.log.last_term)
        return own > rank(request.sender, request.last_index, request.last_term)

    def should_retry(self, votes: dict[Member, bool]) -> bool:
        """Return whether to send PreVotes again, given the replies to this replica's candidacy, if any.

        That is so until an election starts, and after a split vote that nobody can win without the suspect.
        """
        configuration = self._state.configuration
        rivals = [voter for voter in configuration.voters - {self.leader} if not votes.get(voter)]
        is_split = bool(votes) and votes.keys() >= set(rivals) and not configuration.is_quorum(rivals)
        return self._state.term == self._term or is_split
