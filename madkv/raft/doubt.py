"""The rule for votes of a replica that cannot vouch for the end of its log.

After a crash, the storage may be unable to tell whether it has lost its last commit (`madkv.storage.front_recovery`).
Suppose that it has. Replicas 1 and 2 had acknowledged an entry, and 3 had not received it yet. If 2, which has lost the
entry, helped to elect 3, the new leader would overwrite it on 1.

So a replica in *doubt* first waits to hear how long the other voters' logs are, and then supports only the longest.
A voter that stays silent may be gone for good, and almost every doubt is unfounded. So the wait has a limit.

The doubt ends once a leader has confirmed the log. All this assumes that no message which was sent before the crash
arrives after the restart. That holds because messages do not outlive their connection.
"""

from enum import Enum, auto

from madkv.raft.configuration import Member
from madkv.raft.state import ReplicaState


class Phase(Enum):
    """How far a doubt has come."""

    OPEN = auto()
    """It holds up no election."""
    WAITING = auto()
    """The replica has no leader, and holds up an election because it awaits a peer."""
    TIMED_OUT = auto()
    """The wait has reached its limit, so the replica votes like any other."""
    CONFIRMED = auto()
    """The log is complete, but may not be durable yet."""


class Doubt:
    """One replica's doubt about its log, from its start until a confirmed log is durable."""

    def __init__(self, state: ReplicaState) -> None:
        self._state = state
        self.phase = Phase.OPEN
        self.waited_ticks = 0
        self._ends: dict[Member, tuple[int, int]] = {}  # the last term and index of each log that it has heard of
        self._confirmed_index = 0

    def note_log(self, peer: Member, last_index: int, last_term: int) -> None:
        """Note the end of a peer's log, from its request for a PreVote or a vote."""
        self._ends[peer] = last_term, last_index

    def note_support(self, peer: Member) -> None:
        """Note that a peer has granted a PreVote. Its log is no longer than this one, so its exact end is of no use."""
        self._ends[peer] = 0, 0

    def allows(self, last_index: int, last_term: int) -> bool:
        """Return whether to support a candidate whose log ends like this."""
        if self.phase in (Phase.TIMED_OUT, Phase.CONFIRMED):
            return True
        is_longest = all((last_term, last_index) >= end for end in self._ends.values())
        return is_longest and not self._unheard_voters()

    def _unheard_voters(self) -> frozenset[Member]:
        """Return the voters that may hold the only other copy of a committed entry."""
        configuration = self._state.configuration
        if configuration.is_quorum(self._ends):
            return frozenset()  # This quorum overlaps the one that has committed the entry, and not in this replica.
        return configuration.voters.difference(self._ends, [self._state.member])

    def awaited(self) -> frozenset[Member]:
        """Return the peers that the wait is for: those that it has not heard, or else those with longer logs."""
        return self._unheard_voters() or self._peers_with_longer_logs()

    def _peers_with_longer_logs(self) -> frozenset[Member]:
        own_end = self._state.log.last_term, self._state.log.last_index
        return frozenset(peer for peer, end in self._ends.items() if end > own_end)

    def _is_election_possible(self) -> bool:
        """Return whether a quorum seems to be up. A longer log may have a newer configuration, with other quorums."""
        present = [*self._ends, self._state.member]
        return self._state.configuration.is_quorum(present) or bool(self._peers_with_longer_logs())

    def tick(self, *, has_leader: bool) -> None:
        """Advance the logical clock by one tick."""
        if self.phase in (Phase.TIMED_OUT, Phase.CONFIRMED):
            return
        # A replica that starts long before all others must not use up its wait while no election is possible anyway.
        if has_leader or not self._is_election_possible() or not self.awaited():
            self.phase = Phase.OPEN
            self.waited_ticks = 0
            return
        self.phase = Phase.WAITING
        self.waited_ticks += 1
        if self.waited_ticks >= self._state.bounds.doubt_ticks:
            self.phase = Phase.TIMED_OUT

    def confirm(self, index: int) -> None:
        """Note that the log up to `index` has every entry for which a leader may have counted on this replica."""
        if self.phase is not Phase.CONFIRMED:
            self.phase = Phase.CONFIRMED
            self._confirmed_index = index

    @property
    def is_over(self) -> bool:
        """Whether the confirmed log is durable. A restart before that must bring the doubt back."""
        log = self._state.log
        # A newer leader may have shortened the log meanwhile, but only by entries that were not committed.
        return self.phase is Phase.CONFIRMED and log.stable_index >= min(self._confirmed_index, log.last_index)
