"""Records one replica: its state after each step, and what has changed and why."""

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
from tools.sim.group import Machine
from tools.trace.describe import entry_text, shown, span
from tools.trace.events import Kind, Lane, LogEntry, State, Trace
from tools.trace.rules import commit_violation, compaction_violation
from tools.trace.waits import Wait, waits_of

ALL_BYTES = 1 << 40
WAIT_NS = 200_000_000
"""A usual wait is told if it lasts for longer than this."""


class Observed:
    """Records the replica of one machine, and its restarts."""

    def __init__(
        self, trace: Trace, machines: Sequence[Machine], machine: Machine, lane: Lane, name: Callable[[Member], str]
    ) -> None:
        self._trace = trace
        self._machines = machines
        self.machine = machine
        self.lane = lane
        self._name = name
        self._core: RaftCore | None = None
        """The core after the last step. When a replica restarts, it gets a new one."""
        self._message: Message | None = None
        """The message that arrived in this step."""
        self._heard_ns = 0
        """The time when the replica last heard from a leader, led itself, or started."""
        self._since = ""
        """Which of these it was; empty if it heard from a leader."""
        self._votes: set[Member] = set()
        self._log: list[LogEntry] = []
        self._removed = range(0)
        """The entries that were removed from the log in the last step."""
        self._first_removed: LogEntry | None = None
        """The first one of the removed entries."""
        self._state: State | None = None
        self._pairs: dict[bytes, bytes] = {}
        """The pairs after the last step."""
        self._applied: int | None = None
        """The last entry that is in these pairs; None if the replica has restarted since."""
        self._waits_since: dict[str, int] = {}
        """What the replica does not do now, with the time when that began."""
        self._waits: list[Wait] = []
        """Those of them that are worth telling."""
        self._waits_told: set[str] = set()
        self._is_cut_told = False
        """Whether the story already has an event about a compaction of the log that breaks a rule."""

    @property
    def core(self) -> RaftCore | None:
        """Return the Raft core that runs now; None if the replica is down."""
        return None if self.machine.replica is None else self.machine.replica.core

    @property
    def has_restarted(self) -> bool:
        """Return whether the replica has stopped or restarted since the last step."""
        return self.core is not self._core

    def hears(self, message: Message) -> None:
        """Note a message that the replica is about to handle."""
        self._message = message
        core = self.core
        if isinstance(message, Append | Heartbeat | SnapshotChunk) and core is not None and message.term >= core.term:
            self._heard_ns, self._since = self._trace.now_ns(), ""
        if isinstance(message, VoteReply) and message.granted:
            self._votes.add(message.sender)

    def look(self) -> None:
        """Compare the replica with its last state, and add events for the changes."""
        before, core = self._state, self.core
        if core is None:
            self._note_state(self._state_on_disk())
            if self._removed:
                self._tell(Kind.LOG, f"has lost {_span(self._removed)}: not on its disk yet", self._removed)
        elif core is not self._core:
            self._heard_ns, self._since = self._trace.now_ns(), "started"
            self._waits_since.clear()
            self._waits_told.clear()
            self._note_state(self._state_of(core))
            assert self._state is not None
            self._tell_start(core, self._state)
        else:
            self._note_state(self._state_of(core))
            assert before is not None and self._state is not None
            if self._state is not before:
                self._tell_role(core, before, self._state)
                self._tell_log(core, before, self._state)
            self._tell_waits()
        if core is not None and core.role is Role.LEADER:
            self._heard_ns, self._since = self._trace.now_ns(), "led"
        self._core = core
        self._message = None
        if (wrong := compaction_violation(self.machine)) and not self._is_cut_told:
            self._is_cut_told = True
            assert self.machine.disk_image.meta is not None
            self._tell(Kind.LOG, f"cuts its log up to entry {self.machine.disk_image.meta.snapshot_index}", wrong=wrong)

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
        now_ns, waits = self._trace.now_ns(), list(waits_of(core, self._name))
        since = self._waits_since = {wait.about: self._waits_since.get(wait.about, now_ns) for wait in waits}
        self._waits = [wait for wait in waits if not wait.is_usual or now_ns - since[wait.about] > WAIT_NS]

    def _changed_pairs(self) -> tuple[tuple[str, str | None], ...]:
        """Return the keys whose values have changed since the last step in which the replica ran."""
        machine = self.machine
        applied = None if machine.replica is None else machine.replica.state_machine.last_applied
        if applied == self._applied:
            return ()
        self._applied = applied
        if machine.pairs is None:
            return ()
        known, self._pairs = self._pairs, dict(machine.pairs.pairs())
        pairs = self._pairs
        changed = sorted(key for key in {*known, *pairs} if known.get(key) != pairs.get(key))
        return tuple((shown(key), shown(pairs[key]) if key in pairs else None) for key in changed)

    def _state_on_disk(self) -> State:
        """Return the state that the replica would have if it started now."""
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
        """Return the entries that are new since the last step, and note the removed ones.

        If the terms at an index are equal, the logs are equal up to this index.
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

    # --- What has changed -------------------------------------------------------------------------------------------

    def _tell(self, kind: Kind, text: str, entries: range = range(0), term: int = 0, wrong: str = "") -> None:
        self._trace.add(self.lane, kind, text, entries, term, wrong)

    def _tell_start(self, core: RaftCore, state: State) -> None:
        log = f"a log up to entry {state.last_index}" if state.last_index else "an empty log"
        has = f"its disk holds term {core.term} and {log}"
        self._tell(Kind.ROLE, f"starts; {has if core.term else 'its disk is blank'}")

    def _tell_log(self, core: RaftCore, before: State, after: State) -> None:
        """Add events for removed entries. For a leader, also add events for new and committed entries."""
        if self._removed:
            message, removed = self._message, self._first_removed
            why, wrong = "after a snapshot", ""
            if isinstance(message, Append):
                assert removed is not None
                is_conflict = any(each.index == removed.index and each.term != removed.term for each in message.entries)
                why = "in conflict with the leader's" if is_conflict else "on a message"
                wrong = "" if is_conflict else "the message has no other entry in its place"
            if self._removed.start <= before.commit_index:
                wrong = "it had committed that"
            self._tell(Kind.LOG, f"removes {_span(self._removed)}, {why}", self._removed, wrong=wrong)
        if after.commit_index < before.commit_index:
            gone = range(after.commit_index + 1, before.commit_index + 1)
            self._tell(Kind.ENTRY, f"takes back that {_span(gone)} is committed", gone, wrong="that is for ever")
        if core.role is not Role.LEADER:
            return
        for entry in after.log:
            if entry.term == core.term:
                first = before.commit_index + 1
                is_first = entry.text == "no-op" and first < entry.index
                why = f": once this is committed, so is what precedes it, from entry {first} on" if is_first else ""
                new = range(entry.index, entry.index + 1)
                self._tell(Kind.ENTRY, f"appends entry {entry.index}, {entry.text}{why}", new)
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
            self._tell(Kind.ENTRY, text, range(first, last + 1), wrong=wrong)

    def _tell_waits(self) -> None:
        for wait in self._waits:
            if wait.about not in self._waits_told:
                self._waits_told.add(wait.about)
                self._tell(Kind.WAIT, wait.text, wait.entries)

    def _tell_role(self, core: RaftCore, before: State, after: State) -> None:
        if before.role == after.role and (before.term == after.term or core.role is not Role.CANDIDATE):
            return
        match core.role:
            case Role.PRE_CANDIDATE:
                text = f"{self._silence()} and asks who would vote for it in term {core.term + 1}"
            case Role.CANDIDATE:
                why = self._why_candidate()
                text = f"stands for election in term {core.term} and votes for itself: {why}"
                self._votes.clear()
            case Role.LEADER:
                votes = ", ".join(map(self._name, sorted({*self._votes, core.member})))
                text = f"is the leader of term {core.term}, with the votes of {votes}; {self._voters(core)}"
            case Role.FOLLOWER:
                text = self._why_follower(core, before)
        self._tell(Kind.ROLE, text, term=core.term)

    def _silence(self) -> str:
        seconds = f"{(self._trace.now_ns() - self._heard_ns) / 1e9:.2f} s"
        return f"has heard no leader {f'since it {self._since} {seconds} ago' if self._since else f'for {seconds}'}"

    def _voters(self, core: RaftCore) -> str:
        count = len(core.configuration.voters)
        return f"{count // 2 + 1} of {count} are a majority" if count > 1 else "it is the only voter"

    def _why_candidate(self) -> str:
        if isinstance(self._message, TimeoutNow):
            return f"{self._name(self._message.sender)} hands the leadership over"
        return "a majority would vote for it"

    def _why_follower(self, core: RaftCore, before: State) -> str:
        message = self._message
        if before.role != Role.LEADER.value:
            if core.leader is not None:
                return f"follows {self._name(core.leader)}, the leader of term {core.term}"
            stands = "asks" if before.role == Role.PRE_CANDIDATE.value else "stands"
            return f"{stands} no more: term {core.term} has begun"
        if core.term > before.term and message is not None:
            sender = self._name(message.sender)
            does = (
                f"asks for votes in term {message.term}" if isinstance(message, Vote) else f"is in term {message.term}"
            )
            return f"no longer leads: {sender} {does}"
        if not core.is_voter:
            return "no longer leads: its own removal is committed"
        if core.stalled_ticks >= STALLED_TICKS:
            return "no longer leads: its disk does nothing"
        return "no longer leads: it has not heard from a majority for a while"


def _span(entries: range) -> str:
    return span(entries.start, entries.stop - 1)


def _without_changes(state: State) -> State:
    return attrs.evolve(state, at_ns=0, log=(), pairs=())
