"""Finds which promise a run has broken, and the events that led to it."""

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from pathlib import Path
from traceback import extract_tb

import attrs

from tools.linearizability.checker import Finding, check
from tools.linearizability.explain import in_words, shortest
from tools.linearizability.history import Operation
from tools.trace.calls import LINEARIZABILITY
from tools.trace.describe import OF_SESSION
from tools.trace.events import Event, Kind, Lane, State, Trace, Violation

CHAIN_MAX = 16
"""Events that are shown as what led to a broken promise."""
HIDDEN = {Kind.HEARTBEAT, Kind.REQUEST, Kind.CALL}
LAST_SHOWN = 6
"""The same if a failure names neither an entry nor an election."""


@attrs.frozen
class Promise:
    """A promise of Raft or of the store. `pattern` matches the assertion messages of simulations that break it.

    The pattern's groups `term` and `entry` are the election or entry that the failure concerns. `shown` explains
    messages that are too short.
    """

    pattern: str
    text: str
    shown: str = ""


PROMISES = (
    Promise(r"two leaders in term (?P<term>\d+)", "Election Safety: each term has at most one leader (5.2)"),
    Promise(
        r"leads term (?P<term>\d+) without Entry\(index=(?P<entry>\d+)",
        "Leader Completeness: each new leader has every committed entry (5.4)",
    ),
    Promise(
        r"^(index|entry) (?P<entry>\d+) is",
        "State Machine Safety: all replicas apply the same entry at the same index (5.4.3)",
    ),
    Promise(
        r"two states at index (?P<entry>\d+)",
        "State Machine Safety: replicas that have applied the same entries are in the same state (5.4.3)",
        "Two replicas that have applied the log up to there hold different pairs or sessions.",
    ),
    Promise(
        r"one vote (a|per) term",
        "A replica votes for at most one candidate in a term (5.2)",
        "It has voted for one candidate, and is about to vote for another one. Both could win.",
    ),
    Promise(r"the term never goes back|of a term to come", "The term of a replica never goes back (5.1)"),
    Promise(
        r"commit_index never goes back|applied <= committed|committed entry would be lost",
        "What is committed stays committed (5.3)",
        "A replica takes less of its log for committed than before.",
    ),
    Promise(
        r"match_index never goes back",
        "A leader never forgets what a follower has on its disk (Figure 2)",
        "The leader takes the follower to have less of the log than before.",
    ),
    Promise(r"not linearizable", LINEARIZABILITY),
    Promise(
        r"no progress|for ever|does not catch up|not come",
        "Availability: once a majority works, the group goes on (5.6)",
    ),
    Promise(
        r"a sound disk is taken|last_index",
        "What a replica has acknowledged stays in its log, and what is committed is there (5.3)",
    ),
    Promise(
        r"stable <= taken",
        "A replica acknowledges and counts only entries that are on its disk (persistent state in Figure 2)",
        "A replica takes the newest entries of its log for stored, and has not given them to its disk yet.",
    ),
    Promise(
        r"cuts its log|only flushed entries are compacted",
        "Entries stay in the log until their effects are in the tables on disk (7)",
        "A replica discards log entries whose effects are not on its disk yet.",
    ),
    Promise(r"ran an older version", "The format level is raised only when every replica can read the new one"),
    Promise(r"an older version", "An older version never gets to see data of a newer format level"),
    Promise(r"not its outcome", "A client is told the outcome of its own call (8)"),
    Promise(r"exclude each other", "A transaction is done only if all that it has read still holds"),
    Promise(r"a lease", "A lease lasts as long as its owner renews it in time, and deletes only keys bound to it"),
    Promise(r"a token", "A token is higher than all that were given before"),
    Promise(r"not owned", "A group writes only keys that it owns"),
)
"""In the order in which they are tried. The numbers are sections of the Raft paper."""
OTHERWISE = Promise("", "A replica does not fail by itself")


def judge(trace: Trace, failure: Exception, history: Sequence[Operation]) -> None:
    """Add an explanation of a failure to the end of the story."""
    words = str(failure) if isinstance(failure, AssertionError) and str(failure) else _stopped(failure)
    broken = "; ".join(event.text for event in trace.events if event.breaks_rule)
    found, promise = None, OTHERWISE
    for text, each in product((words, broken), PROMISES):
        if found := re.search(each.pattern, text):
            promise = each
            break
    if "not linearizable" in words:
        reasons, chain = _of_history(trace, check(history))
    else:
        about = found.groupdict() if found is not None else {}
        entry, term = int(about.get("entry") or 0), int(about.get("term") or 0)
        reasons = _whereabouts(trace, entry) + _outcomes(words) or _leaders_of(trace, term)
        if not reasons:
            entry, reasons = _missing(trace)
        reasons += [promise.shown] if promise.shown else []
        chain = _of_raft(trace, entry, term, with_messages=words.startswith("A replica stops"))
        reasons = reasons or [words]
    _end(trace, promise.text, reasons, chain)


def _stopped(failure: Exception) -> str:
    """Return where a replica has failed. This is for errors without an explanation."""
    frames = extract_tb(failure.__traceback__)
    if not frames:
        return str(failure)
    file, line = Path(frames[-1].filename).name, frames[-1].line or ""
    if isinstance(failure, AssertionError):
        return f"A replica stops, since this does not hold ({file}): {line.removeprefix('assert ')}"
    return f"A replica stops with {type(failure).__name__} ({file}): {line}"


def _missing(trace: Trace) -> tuple[int, list[str]]:
    """Return an entry that a replica lacks although it has just heard that it is committed, and lines about it.

    If there is none, return 0 and no lines.
    """
    heard = next((event for event in reversed(trace.events) if event.source is not None), None)
    if heard is None or heard.lane is None or heard.lane.group is None:
        return 0, []
    found = re.search(r"committed up to (\d+)", heard.told)
    entry, last = int(found[1]) if found else 0, _state_of(trace, heard.lane).last_index
    if entry <= last:
        return 0, []
    name = heard.lane.name
    told = (each for each in trace.events if each.lane is heard.lane and entry in each.entries)
    acknowledged = any(each.text.startswith("AppendEntries answer") for each in told)
    lines = [f"{name} has told that entry {entry} is on its disk."] if acknowledged else []
    return entry, [*lines, f"{name} hears that entry {entry} is committed, and its log ends with entry {last}."]


def _outcomes(words: str) -> list[str]:
    """Return a line with an entry's outcomes on two replicas, if these differ."""
    found = re.search(r""" (['"])(\[.*\])\1\) on .* (['"])(\[.*\])\3\) elsewhere""", words)
    if found is None or found[2] == found[4]:
        return []
    return [f"Its outcome is {found[2]} on one replica, and {found[4]} on another."]


def _whereabouts(trace: Trace, index: int) -> list[str]:
    """Return lines about a committed entry: its content, the clients that had its answer, and the replicas that have it
    now."""
    commits = [event for event in trace.events if index in event.entries and event.text.startswith("commits")]
    if not index or not commits:
        return []
    leader, at_ns = commits[0].lane, commits[0].at_ns
    committed = trace.log_of(leader, at_ns).get(index) if leader is not None else None
    if committed is None:
        return []
    now = {lane: trace.log_of(lane, trace.now_ns()).get(index) for lane in trace.lanes}
    holders = [lane.name for lane, entry in now.items() if entry == committed]
    call = committed.text.partition(OF_SESSION)[0]
    told = [event for event in trace.events if event.kind is Kind.CALL and event.text.startswith(f"{call} →")]
    lines = [f"Entry {index} of term {committed.term}, {committed.text}, was committed."]
    lines += [f"Client {event.lane.name} had its answer." for event in told if event.lane is not None]
    lines.append(f"It is in the logs of {', '.join(holders)} now." if holders else "No replica has it now.")
    for lane, entry in now.items():
        if entry not in (None, committed) and _state_of(trace, lane).commit_index >= index:
            lines.append(f"{lane.name} has committed {entry.text} of term {entry.term} in its place.")
    return lines


def _state_of(trace: Trace, lane: Lane) -> State:
    """Return the latest state of a replica."""
    return next(state for state in reversed(trace.states) if state.lane is lane)


def _leaders_of(trace: Trace, term: int) -> list[str]:
    """Return lines that name the replicas that were elected in a term."""
    won = [event for event in trace.events if event.term == term > 0 and event.text.startswith("is the leader")]
    return [f"{event.lane.name} {event.text}." for event in won if event.lane is not None]


def explain_rule_violation(trace: Trace) -> None:
    """End the story with the first event that breaks a rule, even if it had no consequences."""
    event = next(event for event in trace.events if event.breaks_rule)
    trace.end_with(event)
    chain = _of_raft(trace, event.entries.stop - 1, event.term, with_messages=True)
    _end(trace, "What Raft's rules forbid has happened", [event.text], chain)


def _end(trace: Trace, promise: str, reasons: list[str], chain: list[Event]) -> None:
    trace.broken = Violation(promise, reasons, chain)
    event = trace.add(None, Kind.BROKEN, f"Broken promise: {promise}")
    event.at_ns = trace.events[-2].at_ns


def _of_raft(trace: Trace, entry: int, term: int, *, with_messages: bool) -> list[Event]:
    """Return the events about a term's election and about an entry, those that break a rule, and the faults in between.

    If there are none, return the last events, with or without messages.
    """

    def is_about(event: Event) -> bool:
        if (term > 0 and event.term == term) or (entry > 0 and entry in event.entries):
            return True
        return event.breaks_rule and not event.entries and not event.term

    if chain := _with_faults(trace.events, is_about):
        return chain
    wrong = [event for event in trace.events if event.breaks_rule]
    hidden = HIDDEN if with_messages else HIDDEN | {Kind.MESSAGE}
    return wrong[-LAST_SHOWN:] or [event for event in trace.events if event.kind not in hidden][-LAST_SHOWN:]


def _of_history(trace: Trace, finding: Finding) -> tuple[list[str], list[Event]]:
    """Return an explanation and the events of the fewest calls whose answers fit no order.

    The story is cut after the last of these answers.
    """
    key, steps = min(finding.broken.items())
    stretch = shortest(key, steps, lambda: False)
    calls = [step.source for step in stretch.shown() if step.source is not None]
    ends = {(f"c{call.client}", call.returned_ns or call.called_ns) for call in calls}

    def is_about(event: Event) -> bool:
        return event.kind is Kind.CALL and event.lane is not None and (event.lane.name, event.at_ns) in ends

    trace.end_with([event for event in trace.events if is_about(event)][-1])
    _, *words = in_words(stretch, 0)
    return ["In ms since the run began:", *words], _with_faults(trace.events, is_about)


def _with_faults(events: Iterable[Event], is_about: Callable[[Event], bool]) -> list[Event]:
    """Return the events that match, with the faults and new leaders between them, but at most the last CHAIN_MAX."""
    chain: list[Event] = []
    between: list[Event] = []
    for event in events:
        if is_about(event):
            chain += [*(between if chain else []), event]
            between = []
        elif event.kind is Kind.FAULT or "is the leader" in event.text:
            between.append(event)
    return chain[-CHAIN_MAX:]
