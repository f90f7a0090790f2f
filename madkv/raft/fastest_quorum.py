"""Tracks which voters respond first, so that the leader can contact only a quorum."""

from collections.abc import Iterable

from madkv.raft.configuration import Member
from madkv.raft.state import ReplicaState


class FastestQuorum:
    """The smallest quorum of voters that were first to respond to the leader's last broadcast.

    Contacting only these voters halves the work of the leader and the followers. The leader must still broadcast
    regularly, since one of them may have failed or slowed down.
    """

    def __init__(self, state: ReplicaState) -> None:
        self._state = state
        self._first: list[Member] = []
        self.members: list[Member] = []
        """The peers to contact."""

    def select_all(self, peers: Iterable[Member]) -> None:
        """Select all peers until the next measurement completes."""
        self._first = []
        self.members = [*peers]

    def start_measuring(self) -> None:
        """Start a new measurement: the leader is broadcasting to all peers."""
        self._first = []

    def responded(self, sender: Member) -> None:
        """Record a peer's response to the last broadcast."""
        configuration, first = self._state.configuration, self._first
        if self.members is not first and sender in configuration.voters and sender not in first:
            first.append(sender)
            if configuration.is_quorum((self._state.member, *first)):
                self.members = first  # This completes the measurement.
