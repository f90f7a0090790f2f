"""Prepared scenarios. Each script drives the replicas to just before a decisive moment, and the user takes over.

A script performs only steps that the page offers, so its result is an ordinary session, which can be rewound and saved.
Each scenario also needs its final state in `tests/simulation/test_lab_page.py`.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from itertools import pairwise

import attrs

from madkv.raft.core import Role
from madkv.raft.messages import Append, PreVote, Vote
from tools.lab.journal import LEADER
from tools.lab.lab import Lab
from tools.lab.script import Script
from tools.lab.session import BadSession, Session
from tools.sim.trace.events import Kind


@attrs.frozen
class Scenario:
    """A script, its goal, and the guide that the page shows."""

    name: str
    title: str
    replicas: int
    script: Callable[[Script], None]
    goal: Callable[[Lab], bool]
    """Whether all that the lesson says has happened. It examines the history, so it stays true as the run continues."""
    situation: str
    instructions: tuple[str, ...]
    """Each [name] stands for one click on the replica or button of that name; `[name] ×2` for two."""
    lesson: str
    """Shown once the goal is reached."""
    compaction: bool = False

    @property
    def guide(self) -> dict[str, object]:
        """The guide text shown on the page."""
        return {name: getattr(self, name) for name in ("title", "situation", "instructions", "lesson")}

    def prepare(self) -> Session:
        """Run the script. Raises BadSession if modified replica code prevents the situation."""
        return _prepared(self).lab.session

    def is_goal_reached(self, lab: Lab) -> bool:
        """Return whether a run has reached the goal from the prepared situation, which the lesson presupposes."""
        checkpoints = _checkpoints(self)
        return bool(checkpoints) and lab.session.continues(checkpoints[0]) and self.goal(lab)

    def way_back(self, lab: Lab) -> tuple[int, Session] | None:
        """Return the number of the instruction at which a run deviated from the guide, and the session just before it.

        Return None if the run follows the guide so far, or has reached the goal in another way.
        """
        checkpoints, session = _checkpoints(self), lab.session
        if not checkpoints or self.is_goal_reached(lab):
            return None
        if session.continues(checkpoints[0]) and checkpoints[-1].continues(session):
            return None
        completed = sum(session.continues(checkpoint) for checkpoint in checkpoints[1:-1])
        return completed + 1, checkpoints[completed]


def clicks_of(instruction: str) -> list[str]:
    """Return the names of the replicas and buttons that an instruction says to click on."""
    return [name for name, count in re.findall(r"\[(.+?)\](?: ×(\d))?", instruction) for _ in range(int(count or 1))]


def _prepared(scenario: Scenario) -> Script:
    script = Script(Session(1, scenario.replicas, (), 0, scenario.compaction, scenario.name))
    scenario.script(script)
    return script


@cache
def _checkpoints(scenario: Scenario) -> list[Session]:
    """Follow the guide exactly. Return the prepared session, and the session after each instruction."""
    checkpoints = []
    with suppress(BadSession):  # Modified replicas may not get that far, but their sessions must still be shown.
        script = _prepared(scenario)
        checkpoints.append(script.lab.session)
        for instruction in scenario.instructions:
            for name in clicks_of(instruction):
                script.click(name)
            checkpoints.append(script.lab.session)
    return checkpoints


def _has_happened(lab: Lab, replica: str, kind: Kind, index: int) -> bool:
    """Return whether the replica has logged an event of this kind for a log index."""
    events = lab.trace.events
    return any(
        each.kind is kind and index in each.entries and each.lane and each.lane.name == replica for each in events
    )


# --- Split vote -----------------------------------------------------------------------------------------------------


def _split_vote(script: Script) -> None:
    script.do("lose power", 1)
    script.do("time out", 2)
    script.do("time out", 5)
    script.run_until(lambda: script.in_flight(2, 4, Vote) and script.in_flight(5, 3, Vote))
    for number in script.in_flight(2, 4, Vote) | script.in_flight(5, 3, Vote):
        script.do("delay", number)


def _is_split_vote_resolved(lab: Lab) -> bool:
    """Return whether term 1 had no leader, and a later term got one without the user expiring a timeout."""
    candidates = {state.voted_for for state in lab.trace.states if state.term == 1 and state.voted_for}
    first = next((state for state in lab.trace.states if state.role == LEADER), None)
    if len(candidates) < 2 or first is None or first.term == 1:
        return False
    return not any(step.action == "time out" and 0 < step.at_ms * 1_000_000 < first.at_ns for step in lab.session.steps)


SPLIT_VOTE = Scenario(
    "split-vote",
    "Split vote",
    5,
    _split_vote,
    _is_split_vote_resolved,
    "S1 is down. S2 and S5 timed out together and are both candidates in term 1. S3 will hear from S2 first, and S4 "
    "from S5. A candidate needs a quorum: a majority, here 3 of the 5 voters.",
    (
        "Press [Next milestone] ×4. Each replica votes once per term, so each candidate is stuck at two votes.",
        "Press [Next milestone] ×2. Watch whose election timeout, the grey arc, expires first.",
    ),
    "Term 1 ended without a leader. Randomized election timeouts broke the tie: one replica started the next election "
    "before the others (section 5.2).",
)


# --- Lost entry -----------------------------------------------------------------------------------------------------


def _lost_entry(script: Script) -> None:
    script.elect(1, 2, 3)
    script.links("cut", 1, 2, 3)
    script.do("write", 1)
    _replace_isolated_leader(script)
    script.write(2)
    script.run_until(lambda: script.lab.requests[0].response)


def _replace_isolated_leader(script: Script) -> None:
    """Elect S2 immediately. S3 must time out too: it refuses PreVotes while it believes that S1 is alive."""
    script.do("time out", 3)
    script.run_until(lambda: script.in_flight(3, 2, PreVote))
    script.do("drop", *script.in_flight(3, 2, PreVote))
    script.elect(2)


LOST_ENTRY = Scenario(
    "lost-entry",
    "Lost entry",
    3,
    _lost_entry,
    lambda lab: _has_happened(lab, "S1", Kind.LOG, 2),
    "S1 was the leader when a network partition isolated it. It appended x = 1 as entry 2, but could not replicate it. "
    "Meanwhile S2 became the leader of term 2 and committed x = 2.",
    (
        "Compare entry 2 in the three logs. Then select [S1] and press [Reconnect].",
        "Press [Next milestone] and watch the log of S1.",
    ),
    "S1 truncated its log: the leader's entries replace conflicting ones (section 5.3). No acknowledged write was "
    "lost, because x = 1 was never committed, and its client was told that the outcome is unknown.",
)


# --- Stale leader ---------------------------------------------------------------------------------------------------


def _stale_leader(script: Script) -> None:
    script.elect(1, 2, 3)
    script.write(1)
    script.converge(1, 2, 3)
    script.links("cut", 1, 2, 3)
    _replace_isolated_leader(script)
    script.write(2)


def _is_stale_read_prevented(lab: Lab) -> bool:
    """Return whether S1 stepped down by itself and refused an earlier read, and another read returned the new value."""
    states = [state for state in lab.trace.states if state.lane.name == "S1"]
    deposed = next((new for old, new in pairwise(states) if old.role == LEADER != new.role), None)
    if deposed is None or (deposed.role, deposed.term) != (Role.FOLLOWER.value, 1):
        return False
    reads = [request for request in lab.requests if request.operation.value is None]
    return any(
        read.is_refused and read.machine.number == 0 and read.operation.called_ns < deposed.at_ns for read in reads
    ) and any(read.operation.result == b"2" for read in reads)


STALE_LEADER = Scenario(
    "stale-leader",
    "Stale leader and a read",
    3,
    _stale_leader,
    _is_stale_read_prevented,
    "Two replicas consider themselves leader. S1 is isolated in term 1 and still has x = 1. S2 leads term 2 and has "
    "acknowledged x = 2, so a read that returned 1 now would violate linearizability.",
    (
        "Select [S1] and press [Client reads].",
        "Press [Next milestone]. S1 has a value, but does not respond. See “Why nothing happens”.",
        "Press [Next milestone] ×2. S1 steps down and refuses the read.",
        "Select [S2], press [Client reads], then [Next milestone].",
    ),
    "The stale value was never returned. Before it serves a read, a leader confirms its leadership with a round of "
    "heartbeats to a quorum (ReadIndex, section 8). S1 could not, and stepped down (CheckQuorum).",
)


# --- Figure 8 -------------------------------------------------------------------------------------------------------


def _figure_8(script: Script) -> None:
    # (a) S1 replicates entry 2 to S2 only.
    script.elect(1, 2, 3, 4, 5)
    script.links("cut", 1, 3, 4, 5)
    script.do("write", 1)
    script.run_until(lambda: script.core(2).log.stable_index == 2)
    script.do("lose power", 1)
    script.do("lose power", 2)
    script.links("mend", 1, 3, 4, 5)

    # (b) S5 wins term 2 and stores a different entry 2. Dropping its rivals' PreVotes keeps them out.
    def has_s5_won() -> bool:
        for rival in (3, 4):
            for number in script.in_flight(rival, 5, PreVote):
                script.do("drop", number)
        return script.core(5).leading is not None

    script.run_until(has_s5_won)
    script.links("cut", 5, 1, 3, 4)
    script.run_until(lambda: script.core(5).log.stable_index == 2)
    script.do("lose power", 5)
    script.links("mend", 5, 1, 3, 4)

    # (c) S1 wins term 3 and replicates entry 2 to a majority. Its no-op, entry 3, reaches no follower.
    script.do("restart", 1)
    leader = script.core(1)

    def has_majority_acknowledged() -> bool:
        for follower in (3, 4):
            if script.core(follower).log.last_index == 2:
                for number in script.in_flight(1, follower, Append):
                    script.do("drop", number)
        return sum(progress.match_index == 2 for progress in leader.progress.values()) == 2

    script.run_until(has_majority_acknowledged)


FIGURE_8 = Scenario(
    "figure-8",
    "Figure 8",
    5,
    _figure_8,
    lambda lab: all(_has_happened(lab, replica, Kind.LOG, 2) for replica in ("S3", "S4")),
    "This is step (c) of Figure 8 in the Raft paper. S1 leads term 3 and has replicated entry 2, from term 1, to a "
    "majority, yet does not commit it. S5 is down and holds a different entry 2, from term 2.",
    (
        "Select [S1] and press [Cut power].",
        "Select [S5] and press [Restart].",
        "Press [Next milestone] ×2. S5 wins, because its last entry has a higher term than those of S3 and S4.",
        "Press [Next milestone] ×2 and watch entry 2.",
    ),
    "An entry stored on a majority was overwritten, as in step (d). That is why a leader commits only entries of its "
    "own term by counting replicas (section 5.4.2). For step (e), choose “Figure 8, step (e)” in the menu.",
)


def _has_entry_2_survived(lab: Lab) -> bool:
    """Return whether S1 committed the no-op of term 3, and S5 gave up its own entry 2."""
    states = lab.trace.states
    is_committed = any(state.role == LEADER and state.term == 3 and state.commit_index >= 3 for state in states)
    return is_committed and _has_happened(lab, "S5", Kind.LOG, 2)


FIGURE_8_E = attrs.evolve(
    FIGURE_8,
    name="figure-8-e",
    title="Figure 8, step (e)",
    goal=_has_entry_2_survived,
    instructions=(
        "Press [Next milestone]. S1 commits entry 3, from its own term, and with it entry 2.",
        "Select [S1] and press [Cut power]. Select [S5] and press [Restart].",
        "Press [Next milestone] ×2. S3 and S4 refuse S5, because their last entry has a higher term.",
        "Press [Next milestone] and watch entry 2 of S5.",
    ),
    lesson="Entry 2 of term 1 survived, as in step (e). Once a majority stored entry 3, from the leader's own term, S5 "
    "could no longer win an election. So committing entry 3 made the entries before it safe too (section 5.4.2).",
)


# --- Snapshot -------------------------------------------------------------------------------------------------------


def _snapshot(script: Script) -> None:
    script.elect(1, 2, 3)
    script.do("lose power", 3)
    for _ in range(7):
        script.write(1)
    script.converge(1, 2)


def _has_installed_snapshot(lab: Lab) -> bool:
    return any(each.kind is Kind.SNAPSHOT and each.lane and each.lane.name == "S3" for each in lab.trace.events)


SNAPSHOT = Scenario(
    "snapshot",
    "Catch-up by snapshot",
    3,
    _snapshot,
    _has_installed_snapshot,
    "S3 went down after entry 1. The others kept committing writes and compacted their logs: they discarded old "
    "entries and kept only the resulting state, a snapshot. The entries that S3 needs next no longer exist.",
    (
        "Select [S3] and press [Restart].",
        "Press [Next milestone]. The leader cannot send entry 2, so it sends InstallSnapshot.",
        "Press [Next milestone] and watch the log of S3 and its value of x.",
    ),
    "S3 got the value of x without the writes that led to it. It replaced its log and state with the snapshot, "
    "and ordinary replication resumes from there (section 7).",
    compaction=True,
)


# --- Membership change ----------------------------------------------------------------------------------------------


def _membership(script: Script) -> None:
    script.elect(1, 2, 3, 4, 5)
    script.do("lose power", 4)
    script.do("lose power", 5)
    script.do("remove voter", 5)
    script.run_until(lambda: len(script.lab.configuration.voters) == 4)
    script.converge(1, 2, 3)


def _has_minority_committed(lab: Lab) -> bool:
    """Return whether a write was sent and acknowledged while at most two of the five machines were up."""
    for request in lab.requests:
        write = request.operation
        if write.value is not None and write.returned_ns is not None:
            before = {state.lane: state for state in lab.trace.states if state.at_ns <= write.called_ns}
            during = [state for state in lab.trace.states if write.called_ns < state.at_ns <= write.returned_ns]
            if len({state.lane for state in (*before.values(), *during) if state.role != "down"}) <= 2:
                return True
    return False


MEMBERSHIP = Scenario(
    "membership",
    "Membership change",
    5,
    _membership,
    _has_minority_committed,
    "S4 and S5 have failed permanently. Entry 2 removed S5 from the voters, but the quorum of the remaining four is "
    "still 3, so one more failure would stop the group.",
    (
        "Select [S4] and press [Remove voter]. The leader sends heartbeats, to see that a quorum responds.",
        "Press [Next milestone]. The change is appended, and commits under the new configuration: 2 of 3 voters.",
        "Select [S3] and press [Cut power].",
        "Select [S1], press [Client writes], then [Next milestone] ×2.",
    ),
    "A minority of the original five replicas committed a write. Membership changes one voter at a time, so every "
    "quorum of the old configuration overlaps every quorum of the new one (Ongaro's dissertation, section 4.1).",
)

SCENARIOS = {
    each.name: each for each in (SPLIT_VOTE, LOST_ENTRY, STALE_LEADER, FIGURE_8, FIGURE_8_E, SNAPSHOT, MEMBERSHIP)
}
