"""Records one replica: its state after each step, what changed, and why."""

from collections.abc import Callable, Sequence

import attrs

from madkv.raft.bounds import STALLED_TICKS
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import (
    Append,
    Entry,
    Heartbeat,
    Message,
    SnapshotChunk,
    TimeoutNow,
    Vote,
    VoteReply,
)
from tools.sim.group import SimulatedReplica
from tools.sim.trace.describe import entry_text, shown, span
from tools.sim.trace.events import Event, Kind, Lane, LogEntry, State, Trace
from tools.sim.trace.rules import commit_violation, compaction_violation
from tools.sim.trace.waits import Wait, waits_of

ALL_BYTES = 1 << 40
WAIT_NS = 200_000_000
"""A routine wait is reported only if it lasts longer than this."""


class ReplicaRecorder:
    """Records the replica on one machine, across restarts."""

    def __init__(
        self,
        trace: Trace,
        machines: Sequence[SimulatedReplica],
        machine: SimulatedReplica,
        lane: Lane,
        name: Callable[[Member], str],
    ) -> None:
        self._trace = trace
        self._machines = machines
        self.machine = machine
        self.lane = lane
        self._name = name
        self.cause: Event | None = None
        """The latest fault or message that has reached the running replica in this step."""
        self._core: RaftCore | None = None
        """The core after the last step. A restart creates a new one."""
        self._message: Message | None = None
        """The message that arrived in this step."""
        self._heard_ns = 0
        """When the replica last heard from a leader, was the leader, or started."""
        self._since = ""
        """Which of those events it was; empty if the replica heard from a leader."""
        self._votes: set[Member] = set()
        self._log: list[LogEntry] = []
        self._removed = range(0)
        """Entries removed from the log in the last step."""
        self._first_removed: LogEntry | None = None
        """The first removed entry."""
        self._state: State | None = None
        self._pairs: dict[bytes, bytes] = {}
        """The pairs after the last step."""
        self._applied: int | None = None
        """The applied index of these pairs; None if the replica has restarted since."""
        self._waits_since: dict[str, int] = {}
        """When each current wait started."""
        self._waits: list[Wait] = []
        """The current waits that are worth reporting."""
        self._waits_reported: set[str] = set()
        self._is_compaction_reported = False
        """Whether an invalid log compaction has already been reported."""

    @property
    def core(self) -> RaftCore | None:
        """The running Raft core, or None if the replica is down."""
        return None if self.machine.replica is None else self.machine.replica.core

    @property
    def has_restarted(self) -> bool:
        """Whether the replica has stopped or restarted since the last step."""
        return self.core is not self._core

    def note_message(self, message: Message) -> None:
        """Note a message that the replica is about to handle."""
        self._message = message
        core = self.core
        if isinstance(message, Append | Heartbeat | SnapshotChunk) and core is not None and message.term >= core.term:
            self._heard_ns, self._since = self._trace.now_ns(), ""
        if isinstance(message, VoteReply) and message.granted:
            self._votes.add(message.sender)

    def record_changes(self) -> None:
        """Diff the replica against its previous state, and add events for the changes."""
        before, core = self._state, self.core
        if core is None:
            self._note_state(self._state_on_disk())
            if self._removed:
                self._emit(Kind.LOG, f"loses {_span(self._removed)}: not yet on its disk", self._removed)
        elif core is not self._core:
            self._heard_ns, self._since = self._trace.now_ns(), "started"
            self._waits_since.clear()
            self._waits_reported.clear()
            self._note_state(self._state_of(core))
            assert self._state is not None
            self._emit_start(core, self._state)
        else:
            self._note_state(self._state_of(core))
            assert before is not None and self._state is not None
            if self._state is not before:
                self._emit_role_change(core, before, self._state)
                self._emit_log_changes(core, before, self._state)
            self._emit_waits()
        if core is not None and core.role is Role.LEADER:
            self._heard_ns, self._since = self._trace.now_ns(), "was the leader"
        self._core = core
        self._message = None
        if (wrong := compaction_violation(self.machine)) and not self._is_compaction_reported:
            self._is_compaction_reported = True
            assert self.machine.disk_image.meta is not None
            self._emit(
                Kind.LOG, f"compacts its log up to entry {self.machine.disk_image.meta.snapshot_index}", wrong=wrong
            )

    # --- State ------------------------------------------------------------------------------------------------------

    def _note_state(self, state: State) -> None:
        if self._state is None or state.log or state.pairs or _without_changes(state) != _without_changes(self._state):
            self._state = state
            self._trace.states.append(state)

    def _state_of(self, core: RaftCore) -> State:
        log = core.log
        self._note_waits(core)
        voted_for = core.hard_state.voted_for
        return State(
            self._trace.now_ns(),
            self.lane,
            core.role.value,
            core.term,
            "" if voted_for is None else self._name(voted_for),
            "" if core.leader is None else self._name(core.leader),
            core.commit_index,
            log.stable_index,
            log.first_index,
            log.last_index,
            self._changed_log(
                log.first_index, log.last_index, log.term_of, lambda at, to: log.entries(at, to, ALL_BYTES)
            ),
            self._changed_pairs(),
            tuple(wait.text for wait in self._waits),
        )

    def _note_waits(self, core: RaftCore) -> None:
        now_ns, waits = self._trace.now_ns(), list(waits_of(core, self._machines, self._name))
        since = self._waits_since = {wait.about: self._waits_since.get(wait.about, now_ns) for wait in waits}
        self._waits = [wait for wait in waits if not wait.is_usual or now_ns - since[wait.about] > WAIT_NS]

    def _changed_pairs(self) -> tuple[tuple[str, str | None], ...]:
        """Return the keys whose values changed since the last step in which the replica was running."""
        fsm = self.machine
        applied = None if fsm.replica is None else fsm.replica.state_machine.last_applied
        if applied == self._applied:
            return ()
        self._applied = applied
        if fsm.pairs is None:
            return ()
        written = getattr(fsm.replica and fsm.replica.state_machine, "pairs", fsm.pairs)  # without their versions
        known, self._pairs = self._pairs, dict(written.pairs())
        pairs = self._pairs
        changed = sorted(key for key in {*known, *pairs} if known.get(key) != pairs.get(key))
        return tuple((shown(key), shown(pairs[key]) if key in pairs else None) for key in changed)

    def _state_on_disk(self) -> State:
        """Return the state that the replica would recover if it started now."""
        disk_image = self.machine.disk_image
        first = disk_image.meta.snapshot_index + 1 if disk_image.meta else 1
        last = first + len(disk_image.log) - 1
        applied = disk_image.meta.applied_index if disk_image.meta else 0
        entries = disk_image.log

        def term_of(index: int) -> int | None:
            return entries[index - first].term if first <= index <= last else None

        voted_for = disk_image.hard_state.voted_for
        return State(
            self._trace.now_ns(),
            self.lane,
            "down",
            disk_image.hard_state.term,
            "" if voted_for is None else self._name(voted_for),
            "",
            applied,
            last,
            first,
            last,
            self._changed_log(first, last, term_of, lambda at, to: entries[at - first : to - first + 1]),
            self._changed_pairs(),
            (),
        )

    def _changed_log(
        self,
        first: int,
        last: int,
        term_of: Callable[[int], int | None],
        read: Callable[[int, int], list[Entry]],
    ) -> tuple[LogEntry, ...]:
        """Return the entries added since the last step, and note the removed ones.

        By the Log Matching property, logs with the same term at an index are identical up to it.
        """
        known = self._log
        self._removed = range(0)
        end = known[-1].index + 1 if known else 0
        while known and (
            known[-1].index > last or (known[-1].index >= first and term_of(known[-1].index) != known[-1].term)
        ):
            self._first_removed = known.pop()
            self._removed = range(self._first_removed.index, end)
        begin = max(first, known[-1].index + 1 if known else 0)
        if begin > last:
            return ()
        new: list[LogEntry] = []
        while begin <= last:
            new += [LogEntry(each.index, each.term, entry_text(each, self._name)) for each in read(begin, last)]
            begin = new[-1].index + 1
        known += new
        return tuple(new)

    # --- Events -----------------------------------------------------------------------------------------------------

    def _emit(self, kind: Kind, text: str, entries: range = range(0), term: int = 0, wrong: str = "") -> None:
        self._trace.add(self.lane, kind, text, entries, term, wrong)

    def _emit_start(self, core: RaftCore, state: State) -> None:
        log = f"a log up to entry {state.last_index}" if state.last_index else "an empty log"
        vote = f"a vote for {state.voted_for}" if state.voted_for else "no vote"
        has = f"its disk holds term {core.term}, {vote} and {log}"
        self._emit(Kind.ROLE, f"starts; {has if core.term else 'its disk is empty'}")

    def _emit_log_changes(self, core: RaftCore, before: State, after: State) -> None:
        """Add events for removed entries, and on a leader also for appended and committed ones."""
        if self._removed:
            message, removed = self._message, self._first_removed
            why, wrong = "after a snapshot", ""
            if isinstance(message, Append):
                assert removed is not None
                is_conflict = any(each.index == removed.index and each.term != removed.term for each in message.entries)
                why = "in conflict with the leader's" if is_conflict else "on AppendEntries"
                wrong = "" if is_conflict else "the message has no conflicting entry"
            if self._removed.start <= before.commit_index:
                wrong = "it had already committed that far"
            self._emit(Kind.LOG, f"removes {_span(self._removed)}, {why}", self._removed, wrong=wrong)
        if after.commit_index < before.commit_index:
            gone = range(after.commit_index + 1, before.commit_index + 1)
            self._emit(Kind.ENTRY, f"treats {_span(gone)} as uncommitted again", gone, wrong="commits are final")
        if core.role is not Role.LEADER:
            return
        for entry in after.log:
            if entry.term == core.term:
                first = before.commit_index + 1
                is_first = entry.text == "no-op" and first < entry.index
                why = f": committing it also commits the earlier entries from {first} on" if is_first else ""
                new = range(entry.index, entry.index + 1)
                self._emit(Kind.ENTRY, f"appends entry {entry.index}, {entry.text}{why}", new)
        if after.commit_index > before.commit_index:
            first, last = before.commit_index + 1, after.commit_index
            voters = core.configuration.voters
            holders = [
                member for member in voters if member in core.progress and core.progress[member].match_index >= last
            ]
            if core.is_voter and core.log.stable_index >= last:
                holders.append(core.member)
            names = ", ".join(map(self._name, sorted(holders))) or "none"
            text = f"commits {span(first, last)}: on the disks of {names}, {len(holders)} of {len(voters)} voters"
            wrong = commit_violation(self._machines, core, last)
            self._emit(Kind.ENTRY, text, range(first, last + 1), wrong=wrong)

    def _emit_waits(self) -> None:
        for wait in self._waits:
            if wait.about not in self._waits_reported:
                self._waits_reported.add(wait.about)
                self._emit(Kind.WAIT, wait.text, wait.entries)

    def _emit_role_change(self, core: RaftCore, before: State, after: State) -> None:
        if before.role == after.role and (before.term == after.term or core.role is not Role.CANDIDATE):
            return
        match core.role:
            case Role.PRE_CANDIDATE:
                text = f"{self._silence()} and sends PreVote for term {core.term + 1}"
            case Role.CANDIDATE:
                why = self._why_candidate()
                text = f"becomes a candidate in term {core.term} and votes for itself: {why}"
                self._votes.clear()
            case Role.LEADER:
                votes = ", ".join(map(self._name, sorted({*self._votes, core.member})))
                text = f"is the leader of term {core.term}, with the votes of {votes}; {self._voters(core)}"
            case Role.FOLLOWER:
                text = self._why_follower(core, before)
        self._emit(Kind.ROLE, text, term=core.term)

    def _silence(self) -> str:
        seconds = f"{(self._trace.now_ns() - self._heard_ns) / 1e9:.2f} s"
        period = f"since it {self._since} {seconds} ago" if self._since else f"for {seconds}"
        return f"has not heard from a leader {period}"

    def _voters(self, core: RaftCore) -> str:
        count = len(core.configuration.voters)
        return f"{count // 2 + 1} of {count} are a majority" if count > 1 else "it is the only voter"

    def _why_candidate(self) -> str:
        if isinstance(self._message, TimeoutNow):
            return f"{self._name(self._message.sender)} transfers leadership to it"
        return "a majority granted its PreVote"

    def _why_follower(self, core: RaftCore, before: State) -> str:
        message = self._message
        if before.role != Role.LEADER.value:
            if core.leader is not None:
                return f"follows {self._name(core.leader)}, the leader of term {core.term}"
            campaign = "PreVote" if before.role == Role.PRE_CANDIDATE.value else "election"
            return f"abandons its {campaign}: term {core.term} has started"
        if core.term > before.term and message is not None:
            sender = self._name(message.sender)
            does = (
                f"requests votes in term {message.term}" if isinstance(message, Vote) else f"is in term {message.term}"
            )
            return f"steps down: {sender} {does}"
        if not core.is_voter:
            return "steps down: its own removal is committed"
        if core.stalled_ticks >= STALLED_TICKS:
            return "steps down: its disk is stalled"
        return "steps down: it has not heard from a majority for an election timeout"


def _span(entries: range) -> str:
    return span(entries.start, entries.stop - 1)


def _without_changes(state: State) -> State:
    return attrs.evolve(state, at_ns=0, log=(), pairs=())
