"""A membership change that the leader defers until the members needed to commit it have proved to be alive."""

from collections.abc import Mapping

import attrs

from madkv.raft.configuration import Configuration, Member
from madkv.raft.progress import Progress
from madkv.raft.state import ReplicaState


@attrs.frozen
class PendingChange:
    """A configuration that waits for the replies to one heartbeat round.

    A configuration takes effect as soon as it is appended, and cannot be withdrawn. A recent response is therefore not
    enough evidence: a learner that has died since then would be promoted to voter.
    """

    configuration: Configuration
    round: int
    """The heartbeat round that was sent when the change was requested."""
    expiry_tick: int

    def is_confirmed(self, state: ReplicaState, progress: Mapping[Member, Progress]) -> bool:
        """Return whether every new voter and a quorum of the new configuration have replied to the round."""
        alive = {state.member, *(peer for peer, each in progress.items() if each.acked_round >= self.round)}
        promoted = self.configuration.voters - state.configuration.voters
        return promoted <= alive and self.configuration.is_quorum(alive)
