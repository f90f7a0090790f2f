"""ReadIndex: linearizable reads without a log entry (dissertation, section 6.4).

The leader records its commit index and starts a heartbeat round. Once a quorum has acknowledged that round, no newer
leader can have committed anything before the reads arrived. The reads are then *released* with the recorded index, and
madkv/replica/reads.py serves them when the state machine has applied the log up to it.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable

from madkv.raft.configuration import Member, quorum_value
from madkv.raft.fastest_quorum import FastestQuorum
from madkv.raft.progress import VoterSet
from madkv.raft.state import ReplicaState


class ReadIndex:
    """A leader's pending reads for one term, and the heartbeat rounds that confirm them."""

    def __init__(
        self,
        state: ReplicaState,
        term_start_index: int,
        last_round: int,
        send_heartbeats: Callable[[Iterable[Member]], None],
        release: Callable[[list[Hashable], int], None],
    ) -> None:
        """`term_start_index` is the index of the leader's no-op. `release` receives confirmed reads and their index."""
        self._state = state
        self._term_start_index = term_start_index
        self._send_heartbeats = send_heartbeats
        self._release = release
        self._voter_sets: list[VoterSet] = []
        self._has_other_voters = False
        self.waiting: list[Hashable] = []
        """Reads that are not yet assigned to a round."""
        self.rounds: deque[tuple[int, int, list[Hashable]]] = deque()
        """Rounds that await a quorum, oldest first: (round, read index, reads)."""
        self.round = last_round
        """The latest heartbeat round. Numbering continues across this replica's terms as the leader, so no number is
        reused.
        """
        self.broadcast_round = 0
        """The latest round that was sent to all peers."""
        self.quorum = FastestQuorum(state)

    def set_peers(self, peers: Iterable[Member], voter_sets: list[VoterSet]) -> None:
        """Adopt a new configuration."""
        self._voter_sets = voter_sets
        self._has_other_voters = any(each.peers for each in voter_sets)
        self.quorum.select_all(peers)

    @property
    def local_read_index(self) -> int | None:
        """The read index if a read needs no heartbeat round, otherwise None.

        A sole voter need not confirm its leadership, since no other replica could have been elected.
        """
        commit_index = self._state.commit_index
        return None if self._has_other_voters or commit_index < self._term_start_index else commit_index

    def start_round(self, *, overlaps: bool = False) -> None:
        """Start one heartbeat round for all waiting reads. If an earlier one is unconfirmed, that needs `overlaps`.

        The round goes only to the peers that responded fastest to the last periodic heartbeat. If one of them has
        failed, the reads wait a few ticks for the next one. Under write load, the selected peers are probably not the
        ones that receive the batches, since those are busier.

        A read must never join a round that was already sent. Suppose round 7 is sent, a new leader commits a write, and
        then a read arrives and joins round 7. The replies predate the write, and would release a stale read.
        """
        commit_index = self._state.commit_index
        if not self.waiting or (self.rounds and not overlaps) or commit_index < self._term_start_index:
            return
        self.round += 1
        self.rounds.append((self.round, commit_index, self.waiting))
        self.waiting = []
        self._send_heartbeats(self.quorum.members)
        self.release_rounds()

    def broadcast(self, peers: Iterable[Member]) -> None:
        """Send the periodic heartbeat to all peers as a new round, and measure which of them respond first."""
        if self.rounds:
            self.quorum.select_all(peers)  # A selected peer is slow or has failed.
        self.round += 1
        self.broadcast_round = self.round
        self.quorum.start_measuring()
        self._send_heartbeats(peers)

    @property
    def confirmed_round(self) -> int:
        """The latest round that a quorum has acknowledged."""
        confirmed = self.round
        for peers, has_leader in self._voter_sets:
            acked = [progress.acked_round for progress in peers]
            if has_leader:
                acked.append(self.round)
            confirmed = min(confirmed, quorum_value(acked))
        return confirmed

    def release_rounds(self) -> None:
        """Release the reads of every round that a quorum has acknowledged."""
        if not self.rounds:
            return
        confirmed = self.confirmed_round
        while self.rounds:
            number, index, reads = self.rounds[0]
            is_confirmed = number <= confirmed
            if not is_confirmed:
                return
            self.rounds.popleft()
            self._release(reads, index)

    def take_reads(self) -> list[Hashable]:
        """Remove and return all unreleased reads. A former leader must reject them: its rounds prove nothing."""
        reads, self.waiting = self.waiting, []
        for _, _, each in self.rounds:
            reads += each
        self.rounds.clear()
        return reads
