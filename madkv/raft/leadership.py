"""What a replica knows and does as the leader of one term. All of it ends with that leadership.

In the paper: Appends and commitment (sections 5.3 and 5.4). In the dissertation: check-quorum (section 6.2), changes of
the members (chapter 4), transfer of leadership (section 3.10) and linearizable reads (section 6.4).
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable

import attrs

from madkv.raft.bounds import (
    ELECTION_TICKS,
    HEARTBEAT_TICKS,
    IDLE_HEARTBEAT_TICKS,
    SLOW_TICKS_MAX,
    STALLED_TICKS,
)
from madkv.raft.configuration import Configuration, Member, quorum_value
from madkv.raft.fastest_quorum import FastestQuorum
from madkv.raft.log import OldCopy
from madkv.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    Append,
    AppendRefusal,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    SnapshotReply,
    TimeoutNow,
)
from madkv.raft.progress import Flow, Progress
from madkv.raft.state import ReplicaState

LARGE_BATCH = 8
"""A batch of so many entries is sent to all peers at once."""


@attrs.define(eq=False, slots=False)
class Leadership:
    """One replica's leadership in one term. When it has called `step_down`, it must not be used any more."""

    _state: ReplicaState
    _step_down: Callable[[], None]
    _release: Callable[[list[Hashable], int], None]
    """Gets reads that may be answered when everything up to this index is applied."""
    round: int
    """The last heartbeat round, at first that of this replica's earlier leaderships: no number is used twice."""

    def __attrs_post_init__(self) -> None:
        """Begin to lead."""
        state = self._state
        self.progress: dict[Member, Progress] = {}
        """The progress of every other member."""
        self.voting: list[Progress] = []
        """The progress of those that have a vote."""
        self._heartbeat_elapsed = 0
        self._known_index = 0  # up to where all peers that answered knew at the last heartbeat what is committed
        self.successor: Member | None = None
        """The voter that is about to take over. Proposals are refused meanwhile."""
        self._transfer_elapsed = 0
        # How much more this Ready may contain, and the peer that comes first in the next one.
        self._entries_left = 0
        self._bytes_left = 0
        self._served_next: Member | None = None
        self.batch_end = 0
        """The last entry that may be sent and written: the end of the log when the previous batch was committed."""
        self._batch_tick = state.ticks  # when that batch was first sent
        self._commit_ticks = 0  # how long batches have lately taken to be committed
        self._deferred_end = 0  # the same for peers that no batch waits for, see `send_appends`
        self._broadcast_end = 0  # the batch that was on its way at the last tick, when it was sent to all
        self._write_quorum = FastestQuorum(state)
        self.has_more_to_send = False
        """Whether the last Ready may have left out something that may be sent."""
        self.snapshots_wanted: list[Member] = []
        """Peers that need a snapshot, for the next Ready."""
        # ReadIndex.
        self.reads_waiting: list[Hashable] = []
        """Reads that have no round yet."""
        self.rounds: deque[tuple[int, int, list[Hashable]]] = deque()
        """Rounds that a majority has not answered yet: (round, index, reads), oldest first."""
        self._broadcast_round = 0  # the latest round in which all peers were asked
        self._read_quorum = FastestQuorum(state)
        self.update_peers()
        # Without an entry of its own term, a leader cannot know what is committed, and reads would have to wait
        # (section 8).
        self._term_start_index = state.append_own(EntryKind.NOOP)
        self._send_heartbeats(self.progress)

    # --- Time -------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the time by one tick."""
        state = self._state
        if self.successor is not None:
            self._transfer_elapsed += 1
            if self._transfer_elapsed >= self._transfer_ticks:
                self.successor = None  # the transfer has failed, so continue to lead
        if state.elapsed >= ELECTION_TICKS and not state.peers_may_be_writing:
            state.elapsed = 0
            if not state.configuration.is_quorum({*self._active_peers(), state.member}):
                # No majority answers. Its clients may find another leader (check-quorum).
                self._step_down()
                return
        if self._yield_if_disk_stalled():
            return
        self._release_deferred()
        self._heartbeat_elapsed += 1
        if self._heartbeat_elapsed >= (IDLE_HEARTBEAT_TICKS if self._is_idle else HEARTBEAT_TICKS):
            self._heartbeat_elapsed = 0
            self._known_index = state.commit_index
            for to, progress in self.progress.items():
                if self._is_active(progress):
                    self._probe_again(to, progress)
                    self._known_index = min(self._known_index, progress.match_index)
            if self.rounds:
                self._read_quorum.select_all(self.progress)  # A peer that was asked has failed or is slow.
            self.round += 1
            self._broadcast_round = self.round
            self._read_quorum.start_measuring()
            self._send_heartbeats(self.progress)

    @property
    def _is_idle(self) -> bool:
        """Whether nothing is under way that a lost message or a failed peer could delay."""
        is_waiting = self.reads_waiting or self.rounds or self.successor is not None
        return not is_waiting and self._known_index == self._state.log.last_index

    @property
    def ticks_to_next(self) -> int | None:
        """After how many ticks something is due if nothing else happens; None if nothing will be."""
        if not self.progress and self._state.commit_index == self._state.log.last_index:
            return None
        return max(1, IDLE_HEARTBEAT_TICKS - self._heartbeat_elapsed) if self._is_idle else 1

    def _release_deferred(self) -> None:
        """Let all peers have everything up to the current batch, and see which ones acknowledge it first."""
        self._deferred_end = self._broadcast_end = self.batch_end
        if self.batch_end > self._state.commit_index:
            self._write_quorum.start_measuring()
            self._count_earlier_acks()

    def _count_earlier_acks(self) -> None:
        """Count peers that already have the current batch as quick, since they will not acknowledge it again."""
        if self.batch_end > self._state.commit_index:
            for peer, progress in self.progress.items():
                if progress.match_index >= self.batch_end:
                    self._write_quorum.responded(peer)

    @property
    def batch_in_flight(self) -> int | None:
        """The last entry of the batch that peers have yet to confirm, or None."""
        return self.batch_end if self._state.commit_index < self.batch_end and self.progress else None

    def broadcast_batch(self) -> None:
        """Send the current batch to all peers, since a replica that it waits for has failed or is busy."""
        self._deferred_end = self.batch_end
        self._write_quorum.select_all(self.progress)
        self._count_earlier_acks()

    def _yield_if_disk_stalled(self) -> bool:
        """Try to give up leadership because this leader's disk is late. Return whether this replica has stepped down.

        It could lead for ever: heartbeats need no disk, and the others can commit without it. It gives up only if they
        have done so, and this disk takes twice as long as they needed. If all disks are equally slow, an election would
        only cost time. The others must also be able to elect a leader without its vote. It does not campaign again
        before its disk has completed something.
        """
        state = self._state
        late_ticks = state.stalled_ticks - max(STALLED_TICKS, 2 * self._commit_ticks)
        if (
            late_ticks < 0
            or state.commit_index <= state.log.stable_index
            or not state.configuration.is_quorum(self._active_peers())
        ):
            return False
        if late_ticks >= self._transfer_ticks:
            self._step_down()
            return True
        if self.successor is None:
            self.transfer_to()
        return False

    @property
    def _transfer_ticks(self) -> int:
        """How long a transfer may take. The successor's disk must save its vote before this replica hears of it."""
        return ELECTION_TICKS + 2 * self._commit_ticks

    def _is_active(self, progress: Progress) -> bool:
        """Return whether this peer has answered lately."""
        return self._state.ticks - progress.heard_tick <= ELECTION_TICKS

    def _active_peers(self) -> list[Member]:
        return [member for member, progress in self.progress.items() if self._is_active(progress)]

    # --- Changes of members, transfer of leadership -----------------------------------------------------------------

    def propose_configuration(self, configuration: Configuration) -> int | None:
        """Change the members, by one voter at most. Return the entry's index, or None if that is not possible now.

        An entry of this term must be committed first, and so must the previous change. Otherwise there could be two
        majorities without a common member (dissertation, section 4.1 and its erratum).
        """
        state = self._state
        if (
            self.successor is not None
            or state.commit_index < self._term_start_index
            or state.last_configuration_index > state.commit_index
            or not state.configuration.differs_by_one_voter(configuration)
            or not configuration.voters
        ):
            return None
        index = state.append_own(EntryKind.CONFIGURATION, configuration.encode())
        self.update_peers()
        return index

    def update_peers(self) -> None:
        """Adapt the peers to the current configuration."""
        state = self._state
        peers = state.configuration.members - {state.member}
        for gone in self.progress.keys() - peers:
            del self.progress[gone]
        for new in sorted(peers - self.progress.keys()):
            self.progress[new] = Progress(next_index=state.log.last_index + 1, heard_tick=state.ticks)
        self.voting = [self.progress[peer] for peer in peers & state.configuration.voters]
        self._read_quorum.select_all(self.progress)
        self._write_quorum.select_all(self.progress)
        self.has_more_to_send = self.has_more_to_send and bool(peers)
        # Of fewer voters, those that have answered may be a majority.
        self._release_rounds()
        self.count_acknowledgements()

    def transfer_to(self, to: Member | None = None) -> bool:
        """Begin to transfer leadership to a voter that answers. Return whether it has begun.

        Without `to`, it is the voter that has most of the log.
        """
        voters = self._state.configuration.voters
        able = {peer: self.progress[peer].match_index for peer in self._active_peers() if peer in voters}
        if to is None and able:
            to = max(able, key=lambda peer: (able[peer], peer))
        if to is None or to not in able:
            return False
        self.successor = to
        self._transfer_elapsed = 0
        self._finish_transfer(to)
        return True

    def _finish_transfer(self, to: Member) -> None:
        state = self._state
        if self.progress[to].match_index == state.log.last_index:
            state.send_now(TimeoutNow, to)

    # --- Answers of peers -------------------------------------------------------------------------------------------

    def heard(self, sender: Member) -> Progress | None:
        """Note that a peer has answered. Return its progress, or None if it is no longer a member."""
        progress = self.progress.get(sender)
        if progress is not None:
            progress.heard_tick = self._state.ticks
        return progress

    def step_append_reply(self, message: AppendReply) -> bool:
        """Note which entries a follower has on its disk. Return whether there is something to do now."""
        state = self._state
        log, commit_index = state.log, state.commit_index
        progress = self.heard(message.sender)
        if progress is None:
            return False
        if message.match_index > log.last_index:
            raise OldCopy(
                f"replica {message.sender.replica} has entry {message.match_index}, and the log of this leader ends at "
                f"{log.last_index}: a replica of this group was started on an old copy of its directory"
            )
        if progress.acknowledged(message.match_index):
            if message.match_index >= self._broadcast_end:
                self._write_quorum.responded(message.sender)
            if progress.flow is Flow.SNAPSHOT and message.match_index + 1 >= log.first_index:
                progress.replicate()  # An earlier stream was completed after all, and the log has the entries after it.
            if self.successor == message.sender:
                self._finish_transfer(message.sender)
            self.count_acknowledgements()
        # The last peers to answer usually change nothing.
        return (
            state.commit_index > commit_index
            or progress.next_index <= self._end_for(message.sender)
            or self.successor is not None
        )

    def step_snapshot_reply(self, message: SnapshotReply) -> None:
        """Note that a peer has staged a part of a snapshot."""
        self.heard(message.sender)

    def step_append_refusal(self, message: AppendRefusal) -> None:
        """Go back in the log, since the follower does not have the entry before those that were sent."""
        log = self._state.log
        progress = self.heard(message.sender)
        if progress is None:
            return
        # Skip this log's entries of terms that the follower cannot have there.
        index = min(message.hint_index, log.last_index)
        while index > progress.match_index and (log.term_of(index) or 0) > message.hint_term:
            index -= 1
        progress.refused(message.previous_index, index + 1)

    def step_heartbeat_reply(self, message: HeartbeatReply) -> bool:
        """Note that a peer still follows this leader, as of that round. Return whether there is something to do now."""
        known = self.progress.get(message.sender)
        was_active = known is not None and self._is_active(known)
        progress = self.heard(message.sender)
        if progress is None:
            return False
        if message.round == self._broadcast_round:
            self._read_quorum.responded(message.sender)
        if message.round > progress.acked_round:
            progress.acked_round = message.round
            waiting = len(self.rounds)
            self._release_rounds()
            if len(self.rounds) < waiting:
                return True
        if not was_active:
            self._probe_again(message.sender, progress)  # It may need entries or a snapshot now.
        return not was_active

    def count_acknowledgements(self) -> None:
        """Commit what a majority has on disk, if the last entry is of this term (section 5.4.2; Figure 8 shows why)."""
        state = self._state
        matched = [progress.match_index for progress in self.voting]
        if state.is_voter:
            matched.append(state.log.stable_index)
        index = quorum_value(matched)
        if index > state.commit_index and state.log.term_of(index) == state.term:
            state.commit_to(index)
            if self.progress:  # A part of a batch counts, too: it shows how long the disks of the others need.
                took = min(state.ticks - self._batch_tick, SLOW_TICKS_MAX)
                self._commit_ticks = max(took, self._commit_ticks * 3 // 4)
            if not state.is_voter and state.last_configuration_index <= index:
                self._step_down()  # It has committed its own removal (dissertation, section 4.2.2).

    # --- Sending ----------------------------------------------------------------------------------------------------

    def send_appends(self, *, own_disk_is_free: bool) -> None:
        """Send to all peers. If one Ready cannot contain everything, the next one begins with the next peer.

        One batch is on its way at a time. Until it is committed, the next one gathers. So a batch costs each member one
        message and one commit, however many calls it contains. Peers that lack earlier entries get them meanwhile.

        A batch goes to just enough peers for a majority, the quickest ones. The others get all new entries with every
        tick, at a fraction of the cost, or when `broadcast_batch` is called. Two kinds of batches go to all peers at
        once. One is a large batch: a message and a commit for each peer cost little compared with its content, and it
        does not have to wait for a peer that happens to be busy. The other is a batch that begins while the leader's
        own disk is busy: the quickest peers are a majority only together with the leader.
        """
        bounds, order = self._state.bounds, [*self.progress.items()]
        self._entries_left, self._bytes_left = bounds.ready_entries, bounds.ready_bytes
        # There are no proposals during a transfer of leadership, and the successor needs the whole log.
        if self._state.commit_index >= self.batch_end:
            self._batch_tick = self._state.ticks
        if self._state.commit_index >= self.batch_end or self.successor is not None:
            self.batch_end = self._state.log.last_index
            is_large = self.batch_end - self._state.commit_index >= LARGE_BATCH
            if is_large or not own_disk_is_free or self.successor is not None:
                self._deferred_end = self.batch_end
        if self.has_more_to_send:
            self.has_more_to_send = False
            if self._served_next in self.progress:
                at = [*self.progress].index(self._served_next)
                order = order[at:] + order[:at]
        for at, (to, progress) in enumerate(order, 1):
            if progress.next_index > self.batch_end and progress.flow is Flow.REPLICATE:
                continue  # It has everything.
            end = self._end_for(to)
            if progress.next_index > end and progress.flow is Flow.REPLICATE:
                continue  # It gets the rest later.
            self._send_entries(to, progress, end)
            if self._entries_left <= 0 or self._bytes_left <= 0:
                self._served_next = order[at % len(order)][0]
                self.has_more_to_send = True
                return

    def _end_for(self, to: Member) -> int:
        """Return the last entry that may be sent to this peer."""
        return self.batch_end if to in self._write_quorum.members else self._deferred_end

    def _send_entries(self, to: Member, progress: Progress, end: int) -> None:
        """Send the entries up to `end` that the peer lacks, within the limits of its flow and of this Ready."""
        in_flight_max = self._state.bounds.in_flight_bytes
        while not progress.is_waiting and progress.in_flight_bytes < in_flight_max:
            if progress.flow is Flow.SNAPSHOT or (progress.flow is Flow.REPLICATE and progress.next_index > end):
                return
            if self._entries_left <= 0 or self._bytes_left <= 0:
                return
            # A probe carries entries, too, since the logs usually agree.
            if not self._send_append(to, progress, end):
                return

    def _send_append(self, to: Member, progress: Progress, end: int | None) -> bool:
        """Send one message with entries from `next_index` to `end`, or as many as it can carry.

        If `end` is None, only ask whether the logs agree before `next_index`. Return False if the peer needs entries
        that were compacted away: then it needs a snapshot.
        """
        state, log, bounds = self._state, self._state.log, self._state.bounds
        previous = progress.next_index - 1
        previous_term = log.term_of(previous) if progress.next_index >= log.first_index else None
        if previous_term is None:
            if self._is_active(progress):
                progress.snapshot()
                self.snapshots_wanted.append(to)
            return False
        entries: list[Entry] = []
        if end is not None and progress.next_index <= end:
            last = min(end, previous + bounds.append_entries)
            entries = log.entries(progress.next_index, last, bounds.append_bytes)
        state.send_now(Append, to, previous, previous_term, tuple(entries), state.commit_index)
        if end is not None:
            size = sum([len(entry.payload) for entry in entries]) + len(entries) * ENTRY_OVERHEAD_BYTES
            self._entries_left -= len(entries)
            self._bytes_left -= size
            progress.sent(previous + len(entries), size)
        return True

    def _probe_again(self, to: Member, progress: Progress) -> None:
        """Ask a peer again whether the logs agree, since the last message or its answer may be lost.

        Later messages might never reveal the loss. Call this only for peers that answer: silent ones get nothing but
        heartbeats, since a probe may be large.
        """
        if progress.flow is Flow.PROBE:
            progress.is_waiting = False
        elif progress.flow is Flow.REPLICATE and progress.match_index + 1 < progress.next_index:
            self._send_append(to, progress, None)

    def _send_heartbeats(self, to_whom: Iterable[Member]) -> None:
        state = self._state
        for to in to_whom:
            progress = self.progress[to]
            commit_index = min(state.commit_index, progress.match_index)
            state.send_now(Heartbeat, to, commit_index, self.round)

    # --- Snapshots, and the log behind them -------------------------------------------------------------------------

    def snapshot_started(self, to: Member, last_index: int) -> None:
        """Note that a snapshot up to `last_index` is being streamed to this peer."""
        progress = self.progress.get(to)
        if progress is not None and progress.flow is Flow.SNAPSHOT:
            progress.snapshot_index = last_index

    def snapshot_aborted(self, to: Member) -> None:
        """Probe the peer again, since its snapshot could not be streamed to the end."""
        progress = self.progress.get(to)
        if progress is not None and progress.flow is Flow.SNAPSHOT:
            progress.probe(progress.match_index + 1)

    def index_to_keep(self, silent_ticks_max: int) -> int | None:
        """Return up to where the log may be cut without removing what peers need, or None if they need nothing.

        Peers that have been silent for longer than `silent_ticks_max` do not count. A new leader does not know what a
        peer has that has not answered it yet, such as the former leader during a restart. It may need the whole log.
        """
        before = self._state.log.first_index - 1
        needed = [
            (progress.snapshot_index if progress.flow is Flow.SNAPSHOT else progress.match_index) or before
            for progress in self.progress.values()
            if self._state.ticks - progress.heard_tick <= silent_ticks_max
        ]
        return min((index for index in needed if index >= before), default=None)

    # --- ReadIndex --------------------------------------------------------------------------------------------------

    @property
    def local_read_index(self) -> int | None:
        """The entry that must be applied before a read is answered; None if peers must be asked as well.

        The only voter need not ask whether it still leads, since no other replica could have been elected.
        """
        commit_index = self._state.commit_index
        return None if self.voting or commit_index < self._term_start_index else commit_index

    def start_round(self) -> None:
        """Start a heartbeat round for all waiting reads, as soon as the round of earlier reads is answered.

        It asks no more peers than necessary: those that answered first when all were last asked, which happens with
        each heartbeat. If one of them has failed, the reads wait for the next heartbeat, which takes a few ticks. If
        there are also writes, these are probably not the peers that get the batches, since the others have less to do.

        A read joins only a round that has not been sent. Otherwise: Round 7 is sent. A new leader commits a write. A
        read arrives here and joins round 7. The answers to round 7 were given before that write, and would release a
        stale read.
        """
        commit_index = self._state.commit_index
        if not self.reads_waiting or self.rounds or commit_index < self._term_start_index:
            return
        self.round += 1
        self.rounds.append((self.round, commit_index, self.reads_waiting))
        self.reads_waiting = []
        self._send_heartbeats(self._read_quorum.members)
        self._release_rounds()

    def _release_rounds(self) -> None:
        if not self.rounds:
            return
        acked = [progress.acked_round for progress in self.voting]
        if self._state.is_voter:
            acked.append(self.round)
        confirmed = quorum_value(acked)
        while self.rounds and self.rounds[0][0] <= confirmed:
            _, index, reads = self.rounds.popleft()
            self._release(reads, index)

    def take_reads(self) -> list[Hashable]:
        """Remove and return all reads that were not released.

        After a leadership has ended, its reads are refused, since its rounds no longer prove anything.
        """
        reads, self.reads_waiting = self.reads_waiting, []
        for _, _, each in self.rounds:
            reads += each
        self.rounds.clear()
        return reads
