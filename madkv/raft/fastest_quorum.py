"""The voters that answer first."""

from collections.abc import Iterable

from madkv.raft.configuration import Member
from madkv.raft.state import ReplicaState


class FastestQuorum:
    """The voters whose answers a leader is likely to need: those that answered first when it last asked all peers.

    Asking only these saves half of the work, for the leader and for the others. But the leader must ask all peers again
    before long, since one of these may have failed or become slow.
    """

    def __init__(self, state: ReplicaState) -> None:
        self._state = state
        self._first: list[Member] = []
        self.members: list[Member] = []
        """The peers to ask."""

    def select_all(self, peers: Iterable[Member]) -> None:
        """Ask all peers from now on, since nothing is known about them."""
        self._first = []
        self.members = [*peers]

    def start_measuring(self) -> None:
        """Note that the leader asks all peers now, to see which ones answer first."""
        self._first = []

    def responded(self, sender: Member) -> None:
        """Note that a peer has answered what the leader last asked all of them."""
        voters, first = self._state.configuration.voters, self._first
        if sender in voters and sender not in first:
            first.append(sender)
            if len(first) + self._state.is_voter == len(voters) // 2 + 1:
                self.members = first.copy()
