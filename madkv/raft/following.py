"""How a replica processes what its leader sends: it stores entries and snapshots, and acknowledges them.

Section 5.3 of the paper describes Appends. Section 7 describes snapshots, which take the disk some time. RaftCore has
already checked that the sender leads.
"""

from madkv.raft.configuration import Configuration, Member
from madkv.raft.log import OldCopy
from madkv.raft.messages import Append, AppendRefusal, AppendReply, Heartbeat, HeartbeatReply, SnapshotChunk
from madkv.raft.state import ReplicaState


class Following:
    """What one replica does as a follower, under any leader."""

    def __init__(self, state: ReplicaState) -> None:
        self._state = state
        self.leader_commit_index = 0
        """How far the leader has committed, according to its last Append. This replica may be far behind."""
        self.chunks: list[SnapshotChunk] = []
        """Pieces for the disk to stage. They leave with the next Ready."""
        self.installing_index: int | None = None
        """The last entry of the snapshot that the disk is switching to, or None."""
        self._keeps_suffix = False  # whether the log contained that entry when the switch began
        self.lost_index = 0
        """The last entry that this replica has lost because its disk was set back to an older state, or 0.

        Such a replica neither votes nor campaigns, since it may lack entries that were committed because it
        acknowledged them. It recovers when a leader that the others have elected has sent it everything up to this
        index.
        """
        # The next two are valid in one term, `_agreed_term`.
        self._agreed_term = 0
        self._agreed_index = 0  # up to where this process has compared its log with the leader's, and they agree
        self._claimed_index = 0  # up to where the logs agree according to the leader

    # --- Entries ----------------------------------------------------------------------------------------------------

    def step_append(self, message: Append) -> None:
        """Process entries from the leader, or its question whether the logs agree."""
        self.leader_commit_index = message.commit_index
        if self.installing_index is not None or not _is_well_formed(message):
            return
        state, log = self._state, self._state.log
        previous = message.previous_index
        confirmed = previous + len(message.entries)
        if previous < state.commit_index:
            # Late or repeated. Committed entries agree with every leader's log, so continue from there.
            if confirmed <= state.commit_index:
                self.acknowledge(message.sender, state.commit_index)
                return
        elif log.term_of(previous) != message.previous_term:
            self._reset_on_new_term()
            if previous <= self._claimed_index:
                self.lost_index = max(self.lost_index, self._claimed_index)
            self._refuse(message)
            return
        for entry in message.entries:
            if entry.index <= log.last_index:
                if entry.index < log.first_index or log.term_of(entry.index) == entry.term:
                    continue
                if entry.index <= state.commit_index:
                    raise OldCopy(
                        f"entry {entry.index} is committed here, and replica {message.sender.replica}, the leader, has "
                        "another one: a replica of this group was started on an old copy of its directory"
                    )
                # Remove entries only if they conflict, as here: an old, shorter Append may arrive late.
                state.truncate(entry.index)
            state.append(entry)
        # Commit no further than this message confirms: entries after `confirmed` may be another leader's.
        state.commit_to(min(message.commit_index, confirmed))
        self.acknowledge(message.sender, confirmed)

    def acknowledge(self, leader: Member, match_index: int) -> None:
        """Tell the leader that the logs agree up to `match_index`, as soon as that is on disk."""
        state = self._state
        self._reset_on_new_term()
        self._agreed_index = max(self._agreed_index, match_index)
        if self._agreed_index >= self.lost_index:
            self.lost_index = 0
        for at, held in enumerate(state.held):
            if isinstance(held, AppendReply) and held.to == leader and held.term == state.term:
                # Appends keep arriving while the disk is busy. When it is done, one answer covers all of them.
                match_index = max(match_index, held.match_index)
                del state.held[at]
                break
        state.send(AppendReply, leader, match_index)

    def step_heartbeat(self, message: Heartbeat) -> None:
        """Answer the leader, and commit what it has committed."""
        state = self._state
        self._commit_from_heartbeat(message)
        state.send_now(HeartbeatReply, message.sender, message.round)

    def _commit_from_heartbeat(self, message: Heartbeat) -> None:
        """Commit what the leader has committed, as far as this process knows that its log is the same as the leader's.

        The leader names no entry that this replica has not acknowledged. But if the replica was restarted since, its
        disk may be an older copy, with entries of a former leader that were replaced later. So it asks the leader to
        compare the logs first.
        """
        state, log, claimed = self._state, self._state.log, message.commit_index
        self._reset_on_new_term()
        state.commit_to(min(claimed, self._agreed_index))
        if claimed <= state.commit_index:
            return
        self._claimed_index = claimed
        if claimed > log.last_index:
            self.lost_index = max(self.lost_index, claimed)
            return
        # Refusing an entry after the end of the log makes the leader probe from where it believes that the logs agree.
        state.send_now(AppendRefusal, message.sender, log.last_index + 1, log.last_index, log.last_term)

    def _reset_on_new_term(self) -> None:
        """Forget how far this log agrees with that of an earlier term's leader."""
        if self._agreed_term != self._state.term:
            self._agreed_term, self._agreed_index, self._claimed_index = self._state.term, 0, 0

    def _refuse(self, message: Append) -> None:
        """Refuse an Append, and name the highest entry that might match.

        This entry is not after the end of the log, and its term is not higher than the one that the leader asked for.
        """
        state, log = self._state, self._state.log
        index = min(message.previous_index - 1, log.last_index)
        while index > state.commit_index:
            term = log.term_of(index)
            assert term is not None
            if term <= message.previous_term:
                break
            index -= 1
        state.send_now(AppendRefusal, message.sender, message.previous_index, index, log.term_of(index) or 0)

    # --- Snapshots --------------------------------------------------------------------------------------------------

    def step_snapshot_chunk(self, message: SnapshotChunk) -> None:
        """Process a piece of the leader's snapshot: hand it to the disk unless this log already covers the snapshot."""
        if message.last_index <= self._state.commit_index:
            self.acknowledge(message.sender, self._state.commit_index)
        else:
            self.chunks.append(message)

    def begin_install(self, last_index: int, last_term: int) -> bool:
        """Return whether the disk may switch to a snapshot up to `last_index`, or False if it is obsolete."""
        if last_index <= self._state.applied_index:
            return False
        self.installing_index = last_index
        self._keeps_suffix = self._state.log.term_of(last_index) == last_term
        return True

    def finish_install(self, last_index: int, configuration: Configuration) -> None:
        """Continue after the disk has switched to the snapshot.

        If the log contained the snapshot's last entry, later entries stay, since they may already have been
        acknowledged.
        """
        state = self._state
        assert self.installing_index == last_index
        self.installing_index = None
        state.log.snapshot_installed(last_index, keeps_suffix=self._keeps_suffix)
        later = [each for each in state.configurations if each[0] > last_index] if self._keeps_suffix else []
        state.configurations = [(last_index, configuration), *later]
        state.note_configuration()
        state.commit_index = max(state.commit_index, last_index)
        state.applied_index = last_index


def _is_well_formed(message: Append) -> bool:
    """Return whether the entries have no gaps and their terms never decrease, as in every leader's log."""
    index, term = message.previous_index, message.previous_term
    for entry in message.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term:
            return False
        term = entry.term
    return True
