"""RaftCore: one replica's part in the protocol, as a pure step machine.

Its input comes through `tick`, `step` (a message), `propose`, `read` and `persisted`. Its output is `ready`: what to
send, what to persist, what to apply, and which reads are released. The driver may do these in any order and at any
speed, with two rules. It carries out persists one after another in order, each atomically. What a persist contains
counts only after the driver has called `persisted` for it.

The rules of Figure 2 about persistence are kept as follows. A message that depends on something that is not on disk yet
is held back, and leaves with the first `ready` after the persist that covers it. These are all votes and
acknowledgements, and every message while a new term or vote is unsaved. A leader sends entries before its own persist
of them is done (dissertation, section 10.2.1), but counts itself only after that.

`step` compares the terms. Then there is one function for each kind of message, which begins with the reasons to refuse
it. Roles change only in the `_become_` functions. state.py has what every role reads, and following.py processes what a
leader sends. leadership.py has what only a leader needs, which is dropped when its leadership ends.
"""

from collections.abc import Callable, Hashable, Sequence
from enum import Enum
from typing import Any

import attrs

from madkv.raft.bounds import (
    CAMPAIGN_RETRY_TICKS,
    COALESCED_TICKS_MAX,
    DEFAULT_BOUNDS,
    ELECTION_TICKS,
    SLOW_TICKS_MAX,
    STALLED_TICKS,
    STARTUP_ELECTION_TICKS,
    Bounds,
)
from madkv.raft.configuration import Configuration, Member
from madkv.raft.following import Following
from madkv.raft.leadership import Leadership
from madkv.raft.log import LogReader
from madkv.raft.messages import (
    Append,
    AppendRefusal,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from madkv.raft.progress import Progress
from madkv.raft.state import ReplicaState

TERM_JUMP_MAX = 2**32
"""Terms grow by one with each election, so no correct replica sends a message that is so far ahead. A replica that
adopted such a term might have no higher terms left to campaign in."""

_NOTHING: Sequence[Any] = ()


class Role(Enum):
    """The role of a replica, with the name that operators see."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@attrs.define(eq=False)
class Persist:
    """What one disk commit must contain: the hard state if it changed, and entries.

    The entries replace everything in the log from the first one's index on.
    """

    hard_state: HardState | None
    entries: tuple[Entry, ...]
    number: int


@attrs.define
class ReleasedRead:
    """A read that may be answered when everything up to `index` is applied."""

    request: Hashable
    index: int


@attrs.define
class Ready:
    """What the driver must do now. It can try `refused_reads` again, at another replica or later."""

    messages: Sequence[Message]
    persist: Persist | None
    committed: Sequence[Entry]
    reads: Sequence[ReleasedRead]
    refused_reads: Sequence[Hashable]
    snapshots_wanted: Sequence[Member]
    """Peers that need a snapshot. Open one for each, and call `snapshot_started`."""
    chunks: Sequence[SnapshotChunk]
    """Pieces of a snapshot from this term's leader, for the storage to stage. The last one completes the snapshot."""

    def __bool__(self) -> bool:
        """Return whether there is anything to do."""
        return any(attrs.astuple(self, recurse=False))


class RaftCore(ReplicaState):
    """One replica. `role`, `leader` and what belongs to them change only in the `_become_` functions."""

    def __init__(
        self,
        member: Member,
        reader: LogReader,
        hard_state: HardState,
        configurations: Sequence[tuple[int, Configuration]],
        applied_index: int,
        draw: Callable[[int], int],
        bounds: Bounds = DEFAULT_BOUNDS,
    ) -> None:
        """Continue from the state on disk.

        `configurations` has indexes and configurations: first the one in force at the snapshot or at the start, then
        those in the log. `draw(n)` returns a random number from 0 to n - 1, so that replicas campaign at different
        times.
        """
        super().__init__(member, reader, hard_state, configurations, applied_index, bounds)
        self.role = Role.FOLLOWER
        self.leader: Member | None = None
        self.led_term: int | None = None
        """The current term while this replica leads it, otherwise None."""
        self._following = Following(self)
        self.leading: Leadership | None = None
        """What it knows and does as the leader; None while it does not lead."""
        self._last_round = 0  # of earlier leaderships
        self._draw = draw
        self._timeout = STARTUP_ELECTION_TICKS + draw(CAMPAIGN_RETRY_TICKS)
        self._pre_votes: dict[Member, bool] = {}
        self._votes: dict[Member, bool] = {}
        self._voting_ticks = 0  # how long the others may take to save their votes, after this replica has saved its own
        # For monitoring.
        self.campaigns = 0
        """How often it was a candidate."""
        self.elections_won = 0
        # The persist that the driver is carrying out.
        self._awaiting_persist: list[Message] = []  # messages that wait for it
        self._persisting: Persist | None = None
        self._persist_number = 0
        # Reads that leave with the next Ready.
        self._reads_released: list[ReleasedRead] = []
        self._reads_refused: list[Hashable] = []

    # --- Queries ----------------------------------------------------------------------------------------------------

    @property
    def progress(self) -> dict[Member, Progress]:
        """As the leader: the progress of every other member."""
        return self.leading.progress if self.leading is not None else {}

    @property
    def lost_index(self) -> int:
        """The last entry that this replica has lost because its disk was set back to an older state, or 0."""
        return self._following.lost_index

    @property
    def lag_entries(self) -> int:
        """The number of committed entries that this replica knows of and has not handed out to be applied."""
        return max(0, max(self.commit_index, self._following.leader_commit_index) - self.applied_index)

    @property
    def has_ready(self) -> bool:
        """Whether the next Ready may contain anything that `step` and `has_more_to_send` have not announced."""
        leading, following = self.leading, self._following
        return bool(
            self.outbox
            or self.held
            or self.applied_index < self.commit_index
            or (self.log.taken_index < self.log.last_index and self.log.taken_index < self._last_to_persist)
            or self.hard_state != self.saved_hard_state
            or self._reads_released
            or self._reads_refused
            or following.chunks
            or (leading is not None and (leading.reads_waiting or leading.snapshots_wanted))
        )

    @property
    def _last_to_persist(self) -> int:
        """The last entry that the disk may be given. A leader with peers writes only the batch that is on its way."""
        leading = self.leading
        return self.log.last_index if leading is None or not leading.progress else leading.batch_end

    # --- Time -------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the time by one tick, which is a tenth of the shortest election time-out."""
        self.ticks += 1
        self.elapsed += 1
        has_work = self.log.taken_index < self._last_to_persist or self.hard_state != self.saved_hard_state
        self.stalled_ticks = self.stalled_ticks + 1 if has_work or self._persisting is not None else 0
        if self.leading is not None:
            self.leading.tick()
        elif self.elapsed >= self._timeout:
            self.elapsed = 0
            self.campaign()

    @property
    def ticks_to_next(self) -> int | None:
        """After how many ticks something is due if nothing else happens; None if nothing will be.

        This does not count what waits for the disk or for the driver.
        """
        if self.leading is not None:
            return self.leading.ticks_to_next
        return 1 if self.leader is None else max(1, COALESCED_TICKS_MAX - self.elapsed)

    def _draw_timeout(self) -> int:
        return ELECTION_TICKS + self._draw(ELECTION_TICKS)

    def _draw_short_timeout(self) -> int:
        return CAMPAIGN_RETRY_TICKS + self._draw(CAMPAIGN_RETRY_TICKS)

    # --- Requests to the leader -------------------------------------------------------------------------------------

    def propose(self, payload: bytes, kind: EntryKind = EntryKind.OPERATION) -> int | None:
        """Append an operation to the log and return its index, at the current term.

        Return None if this replica does not lead, or while it transfers its leadership.
        """
        if self.leading is None or self.leading.successor is not None:
            return None
        entry = Entry(self.log.last_index + 1, self.term, kind, payload)
        self.log.append(entry)
        return entry.index

    def propose_configuration(self, configuration: Configuration) -> int | None:
        """Change the members, by one voter at most. Return the entry's index, or None if that is not possible now."""
        return None if self.leading is None else self.leading.propose_configuration(configuration)

    def transfer_leadership(self, to: Member | None = None) -> bool:
        """Begin to transfer leadership to a voter that answers; without `to`, to the one that has most of the log.

        Return whether it has begun. Proposals are refused meanwhile (dissertation, section 3.10).
        """
        return self.leading is not None and self.leading.transfer_to(to)

    def read(self, request: Hashable) -> None:
        """Request a moment at which reading is linearizable. A Ready then contains the request, released or refused."""
        if self.leading is None:
            self._reads_refused.append(request)
        else:
            self.leading.reads_waiting.append(request)

    def _release(self, requests: list[Hashable], index: int) -> None:
        self._reads_released += [ReleasedRead(request, index) for request in requests]

    def drain_reads(self) -> list[Hashable]:
        """Remove and return all reads that have not left in a Ready, for a driver that stops."""
        reads = self.leading.take_reads() if self.leading is not None else []
        reads += self._reads_refused + [read.request for read in self._reads_released]
        self._reads_refused, self._reads_released = [], []
        return reads

    # --- Messages ---------------------------------------------------------------------------------------------------

    def step(self, message: Message) -> bool:
        """Process one message. Return False if it has changed nothing that the next Ready could show.

        This is the only place that compares terms (Figure 2, rules for all servers), except for PreVotes and their
        replies.
        """
        if message.to != self.member:
            return False  # It is for this replica with another disk, whose log and votes are unknown here.
        is_newer_term = message.term > self.term
        if is_newer_term:
            if self._is_disruption(message):
                return False
            if not isinstance(message, (PreVote, PreVoteReply)):
                is_from_leader = isinstance(message, (Append, Heartbeat, SnapshotChunk, TimeoutNow))
                self._become_follower(message.term, message.sender if is_from_leader else None)
        elif message.term < self.term and not isinstance(message, PreVoteReply):
            # (A replica grants a PreVote without adopting its term, so the answer may have an older term.)
            self._reject_stale_message(message)
            return True
        kind = type(message)
        if kind in _REPLIES:
            return is_newer_term or (self.leading is not None and _REPLIES[kind](self.leading, message) is not False)
        if kind in _FROM_LEADER:
            self._follow(message.sender)
            _FROM_LEADER[kind](self._following, message)
        else:
            _STEPS[kind](self, message)
        return True

    def _is_disruption(self, message: Message) -> bool:
        """Return whether to ignore a message of a newer term.

        Either a member that was cut off asks for votes while the leader is healthy (section 6), or the term is
        impossibly high.
        """
        if message.term - self.term > TERM_JUMP_MAX:
            return True
        if not isinstance(message, Vote) or message.transfer:
            return False
        return self._has_live_leader()

    def _has_live_leader(self) -> bool:
        return self.leader is not None and self.elapsed < ELECTION_TICKS

    def _reject_stale_message(self, message: Message) -> None:
        """Tell the sender of a message of an older term about the newer one.

        Otherwise: A member was cut off, its term ran ahead, and it is back. It ignores the leader's messages, which
        have an older term. The others refuse its PreVotes, since they hear the leader. It would be stuck for ever.
        """
        if isinstance(message, (Append, Heartbeat, SnapshotChunk)):
            self.send_now(HeartbeatReply, message.sender, round=0)
        elif isinstance(message, PreVote):
            self.send_now(PreVoteReply, message.sender, message.campaign_term, granted=False)
        elif isinstance(message, Vote):
            self.send(VoteReply, message.sender, granted=False)

    # --- Elections --------------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Start an election with a PreVote (dissertation, section 9.6), if this replica may campaign.

        It waits while its disk saves a vote, since an election is under way that may need only this vote.
        """
        if self.role is Role.LEADER or (self.role is Role.CANDIDATE and self._is_persisting_vote):
            return
        if self._may_campaign() and not self._is_persisting_vote:
            self._request_pre_votes()
        else:
            self._become_follower(self.term, None)  # It waits for a leader, and must not claim to hear one.

    @property
    def _is_persisting_vote(self) -> bool:
        """Whether its disk has yet to save its vote in this term."""
        return self.hard_state != self.saved_hard_state and self.hard_state.voted_for is not None

    def _may_campaign(self) -> bool:
        """Return whether its disk is sound and it has a vote. An uncommitted removal does not count.

        Otherwise (dissertation, section 4.2.2): 1 of two members appends its own removal, and crashes before 2 has the
        entry. 2 needs the vote of 1, but 1 cannot give it, since its own log is longer. If 1 did not campaign, neither
        would ever win.
        """
        if self.stalled_ticks >= STALLED_TICKS or self.lost_index:
            return False  # Its vote could not be saved, or should not count.
        for index, configuration in reversed(self.configurations):
            if self.member in configuration.voters:
                return True
            if index <= self.commit_index:
                return False
        return False

    def _become_follower(self, term: int, leader: Member | None) -> None:
        was_leading, self.leading = self.leading, None
        self.role = Role.FOLLOWER
        self.leader, self.led_term = leader, None
        if term > self.term:
            self.set_hard_state(HardState(term, None))
        if was_leading is not None or leader is not None:
            # A newer term alone does not restart the time-out: its candidate may have no chance, and this replica may
            # have one.
            self.elapsed = 0
        self._timeout = self._draw_timeout()
        self._votes.clear()
        self._pre_votes.clear()
        if was_leading is not None:
            self._reads_refused += was_leading.take_reads()
            self._last_round = was_leading.round

    def _step_down(self) -> None:
        self._become_follower(self.term, None)

    def _request_pre_votes(self) -> None:
        """Ask the voters whether they would vote for this replica in the next term.

        A candidate remains one, since the votes of its term still count. The disks of its voters may need longer than
        any time-out to save them.
        """
        assert self.role is not Role.LEADER
        if self.role is not Role.CANDIDATE:
            self.role = Role.PRE_CANDIDATE
        self.leader = None
        # A PreVote costs no vote, so it may be repeated soon. When a whole group restarts, the first replicas ask too
        # early.
        self._timeout = self._draw_short_timeout()
        self._pre_votes = {self.member: True}
        if self.configuration.is_quorum(self._pre_votes):
            self._become_candidate(transfer=False)
            return
        for voter in sorted(self.configuration.voters - {self.member}):
            self.send_now(PreVote, voter, self.term + 1, self.log.last_index, self.log.last_term)

    def _become_candidate(self, *, transfer: bool) -> None:
        assert self.role is not Role.LEADER
        self.role = Role.CANDIDATE
        self.campaigns += 1
        self.leader = None
        self.elapsed = 0
        self._timeout = self._draw_timeout()
        self.set_hard_state(HardState(self.term + 1, self.member))
        self._votes, self._pre_votes = {}, {}
        # Its own vote is a message, too: it counts when it is on disk.
        self.send(VoteReply, self.member, granted=True)
        for voter in sorted(self.configuration.voters - {self.member}):
            self.send(Vote, voter, self.log.last_index, self.log.last_term, transfer)

    def _become_leader(self) -> None:
        assert self.role is Role.CANDIDATE and self.hard_state == self.saved_hard_state
        self.role = Role.LEADER
        self.elections_won += 1
        self.leader, self.led_term = self.member, self.term
        self.elapsed = 0
        self._votes.clear()
        self._pre_votes.clear()
        self.leading = Leadership(self, self._step_down, self._release, self._last_round)

    def _step_pre_vote(self, message: PreVote) -> None:
        granted = (
            message.campaign_term > self.term
            and not self._has_live_leader()
            # The answer would leave together with the vote, which may decide this election.
            and not self._is_persisting_vote
            and not self.lost_index
            and self.log.is_up_to_date(message.last_index, message.last_term)
        )
        self.send_now(PreVoteReply, message.sender, message.campaign_term, granted)

    def _step_pre_vote_reply(self, message: PreVoteReply) -> None:
        if message.term > self.term:  # a refusal by a replica in a newer term
            self._become_follower(message.term, None)
            return
        if not self._pre_votes or message.campaign_term != self.term + 1 or not message.granted:
            return
        self._pre_votes[message.sender] = True
        if self.configuration.is_quorum(self._pre_votes):
            self._become_candidate(transfer=False)

    def _step_vote(self, message: Vote) -> None:
        # The candidate's configuration decides whether this member has a vote, since it may be newer (dissertation,
        # section 4.1). A learner that does not know yet that it has become a voter may be needed for the majority.
        granted = (
            self.leader is None
            and not self.lost_index
            and self.hard_state.voted_for in (None, message.sender)
            and self.log.is_up_to_date(message.last_index, message.last_term)
        )
        if granted:
            self.set_hard_state(HardState(self.term, message.sender))
            self.elapsed = 0
            self._pre_votes.clear()
        self.send(VoteReply, message.sender, granted=granted)

    def _step_vote_reply(self, message: VoteReply) -> None:
        if self.role is not Role.CANDIDATE:
            return
        self._votes[message.sender] = message.granted
        if not message.granted:
            # Another replica may campaign, too. If none of them wins, the next PreVote should follow soon.
            is_decided = self._votes.keys() >= self.configuration.voters
            begins = self.elapsed if is_decided else max(self.elapsed, self._voting_ticks)
            self._timeout = min(self._timeout, begins + self._draw_short_timeout())
        if self.configuration.is_quorum(member for member, granted in self._votes.items() if granted):
            self._become_leader()

    def _step_timeout_now(self, message: TimeoutNow) -> None:
        if self._may_campaign():
            self._become_candidate(transfer=True)

    # --- Replication: the follower's side, see following.py -----------------------------------------------------------

    def _follow(self, leader: Member) -> None:
        """Note a message of this term from its only leader."""
        assert self.role is not Role.LEADER, "two leaders in one term"
        if self.role is not Role.FOLLOWER or self.leader is None:
            self._become_follower(self.term, leader)
        assert self.leader == leader
        self.elapsed = 0

    # --- Snapshots --------------------------------------------------------------------------------------------------

    def snapshot_staged(self, chunk: SnapshotChunk, offset: int) -> None:
        """Ask for more, since the disk has everything before `offset` of the stream that `chunk` belongs to."""
        if chunk.term == self.term:
            self.send(SnapshotReply, chunk.sender, chunk.stream, offset)

    def snapshot_install(self, last_index: int, last_term: int) -> bool:
        """Return whether the disk should switch to a snapshot that is staged completely, or False if it is obsolete.

        Call this when no persist is under way. After True, nothing is handed out to write or to apply until
        `snapshot_installed`, and Appends are dropped as if they were lost. So it is known what the disk keeps of its
        log. Otherwise: The log ends at 90. The disk switches to a snapshot up to 100 and drops its log, and meanwhile
        91 to 110 arrive. Then 101 to 110 would be written after a log that no longer exists, or be regarded as on disk
        already.
        """
        assert self._persisting is None and self._following.installing_index is None
        return self._following.begin_install(last_index, last_term)

    def snapshot_installed(self, last_index: int, configuration: Configuration) -> None:
        """Continue after the disk has switched pairs, sessions, meta and log to a snapshot, in one transaction."""
        self._following.finish_install(last_index, configuration)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self._become_follower(self.term, None)  # It asked for votes with another log and configuration.
        if self.leader is not None and self.leader != self.member:
            self._following.acknowledge(self.leader, last_index)

    # --- Output -----------------------------------------------------------------------------------------------------

    def ready(self, *, takes_entries: bool = True, takes_persist: bool = True) -> Ready:
        """Return what the driver must do now. A second call returns nothing unless something has happened in between.

        Without `takes_entries`, `committed` is empty: the driver still has enough to apply. Without `takes_persist`,
        `persist` is None: the disk is busy with other work, and the next persist may still grow.
        """
        leading = self.leading
        if leading is not None:
            if leading.reads_waiting:
                leading.start_round()
            if leading.progress:
                leading.send_appends(own_disk_is_free=takes_persist and self._persisting is None)
        persist = self._take_persist(takes_persist)
        # Most of these are usually empty. A list is never changed after it was handed over.
        committed = reads = refused = snapshots = chunks = messages = _NOTHING
        if takes_entries and self.applied_index < self.commit_index:
            committed = self.take_committed()
        if self.outbox:
            messages, self.outbox = self.outbox, []
        if self._reads_released:
            reads, self._reads_released = self._reads_released, []
        if self._reads_refused:
            refused, self._reads_refused = self._reads_refused, []
        if leading is not None and leading.snapshots_wanted:
            snapshots, leading.snapshots_wanted = leading.snapshots_wanted, []
        following = self._following
        if following.chunks:
            chunks, following.chunks = following.chunks, []
        return Ready(messages, persist, committed, reads, refused, snapshots, chunks)

    def take_messages(self) -> Sequence[Message]:
        """Remove and return the messages that the next Ready would contain."""
        messages, self.outbox = self.outbox, []
        return messages

    def take_committed(self) -> Sequence[Entry]:
        """Return the next entries to apply: committed ones, in order, up to a limit. A Ready contains the same."""
        if self.applied_index >= self.commit_index or self._following.installing_index is not None:
            return _NOTHING
        committed = self.log.entries(self.applied_index + 1, self.commit_index, self.bounds.apply_bytes)
        self.applied_index = committed[-1].index
        self.log.forget(self.applied_index, self.bounds.tail_bytes_kept)
        return committed

    def _take_persist(self, may_take: bool) -> Persist | None:
        if self._persisting is not None or self._following.installing_index is not None:
            return None
        hard_state = self.hard_state if self.hard_state != self.saved_hard_state else None
        taken = self.log.taken_index
        last = self._last_to_persist if taken < self.log.last_index else taken
        if hard_state is None and taken >= last:
            if self.held:
                self._deliver(self.held)
            return None
        if not may_take:
            return None
        self._persist_number += 1
        self._persisting = Persist(hard_state, tuple(self.log.take_unpersisted(last)), self._persist_number)
        self._awaiting_persist, self.held = self.held, []
        return self._persisting

    def persisted(self, persist: Persist) -> None:
        """Note that the disk holds all of `persist`."""
        assert persist is self._persisting, "persists are done one after another"
        self._persisting = None
        if persist.hard_state is not None:
            self.saved_hard_state = persist.hard_state
            if persist.hard_state.voted_for is not None and self.leader is None:
                # The vote leaves only now. Other voters may have slower disks, and save the term before their votes.
                self.elapsed, self._voting_ticks = 0, 3 * min(self.stalled_ticks, SLOW_TICKS_MAX)
                self._timeout = self._voting_ticks + self._draw_timeout()
        self.note_disk_progress()
        if persist.entries:
            last = persist.entries[-1]
            self.log.persisted(last.index, last.term)
        if self._awaiting_persist:
            self._deliver(self._awaiting_persist)
        if self.leading is not None:
            self.leading.count_acknowledgements()

    def _deliver(self, messages: list[Message]) -> None:
        """Release messages that waited for the disk. Process those to this member itself at once."""
        delivered = messages.copy()
        messages.clear()
        for message in delivered:
            if message.to != self.member:
                self.outbox.append(message)
            elif message.term == self.term:
                self.step(message)


_STEPS: dict[type[Message], Callable[[RaftCore, Any], None]] = {
    PreVote: RaftCore._step_pre_vote,
    PreVoteReply: RaftCore._step_pre_vote_reply,
    Vote: RaftCore._step_vote,
    VoteReply: RaftCore._step_vote_reply,
    TimeoutNow: RaftCore._step_timeout_now,
}
_FROM_LEADER: dict[type[Message], Callable[[Following, Any], None]] = {
    Append: Following.step_append,
    Heartbeat: Following.step_heartbeat,
    SnapshotChunk: Following.step_snapshot_chunk,
}
"""What a leader sends to its followers."""
_REPLIES: dict[type[Message], Callable[[Leadership, Any], Any]] = {
    AppendReply: Leadership.step_append_reply,
    AppendRefusal: Leadership.step_append_refusal,
    HeartbeatReply: Leadership.step_heartbeat_reply,
    SnapshotReply: Leadership.step_snapshot_reply,
}
"""What followers answer to their leader. A replica that does not lead ignores it."""
