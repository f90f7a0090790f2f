"""Identifies the guarantee that a failed run violated, and the events that caused it."""

import re
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from itertools import product
from pathlib import Path
from traceback import extract_tb

import attrs

from tools.linearizability.checker import Finding, check
from tools.linearizability.explain import describe_violation, shortest
from tools.linearizability.history import Operation
from tools.sim.rules.rule import Rule, RuleViolation
from tools.sim.trace.calls import LINEARIZABILITY
from tools.sim.trace.describe import OF_SESSION
from tools.sim.trace.events import Event, Kind, Lane, State, Trace, Violation

CHAIN_MAX = 16
"""Maximum number of events shown as the cause of a violation."""
HIDDEN = {Kind.HEARTBEAT, Kind.REQUEST, Kind.CALL}
LAST_SHOWN = 6
"""Number of trailing events shown if a failure names neither an entry nor an election."""


@attrs.frozen
class Guarantee:
    """A guarantee of Raft or of the store. `pattern` matches the assertion messages raised when it is violated.

    The pattern's groups `term` and `entry` capture the election or entry concerned. `shown` expands on terse messages.
    """

    pattern: str
    text: str
    shown: str = ""


GUARANTEES = (
    Guarantee(r"two leaders in term (?P<term>\d+)", "Election Safety: each term has at most one leader (5.2)"),
    Guarantee(
        r"leads term (?P<term>\d+) without Entry\(index=(?P<entry>\d+)",
        "Leader Completeness: each new leader has every committed entry (5.4)",
    ),
    Guarantee(
        r"^(index|entry) (?P<entry>\d+) is",
        "State Machine Safety: all replicas apply the same entry at the same index (5.4.3)",
    ),
    Guarantee(
        r"two states at index (?P<entry>\d+)",
        "State Machine Safety: replicas that have applied the same entries are in the same state (5.4.3)",
        "Two replicas that have applied the log up to that index hold different pairs or sessions.",
    ),
    Guarantee(
        r"one vote per term",
        "A replica votes for at most one candidate in a term (5.2)",
        "It has voted for one candidate, and is about to vote for another one. Both could win.",
    ),
    Guarantee(r"the term never decreases|from a future term", "A replica's term never decreases (5.1)"),
    Guarantee(
        r"commit_index never decreases|applied <= committed|committed entry would be lost",
        "Committed entries stay committed (5.3)",
        "A replica's commit index has decreased.",
    ),
    Guarantee(
        r"match_index never decreases",
        "A follower's match index increases monotonically (Figure 2)",
        "The leader has lowered a follower's match index.",
    ),
    Guarantee(r"is never answered", Rule.ONE_ANSWER.value),
    Guarantee(r"a call starves", "On a healthy store, each call finishes within a bound, whatever other clients do"),
    Guarantee(
        r"was reported as|went back from|a copy of \w+ has|of a live copy|a watcher's copy",
        "A watch reports each change once and in order, or restarts",
    ),
    Guarantee(r"not linearizable", LINEARIZABILITY),
    Guarantee(
        r"no progress|forever|does not catch up|not converge|not rejoin",
        "Availability: the group makes progress while a majority is up and connected (5.6)",
    ),
    Guarantee(
        r"an intact disk|last_index|not contain all applied",
        "A replica's log keeps the entries that it has acknowledged or committed (5.3)",
    ),
    Guarantee(
        r"stable <= taken",
        "A replica acknowledges and counts only entries that are on its disk (persistent state in Figure 2)",
        "A replica treats its newest entries as durable before it has written them.",
    ),
    Guarantee(
        r"compacts its log|entries are compacted",
        "Entries stay in the log until their effects are in the tables on disk (7)",
        "A replica discards log entries whose effects are not on its disk yet.",
    ),
    Guarantee(r"not its outcome", "A client receives the result of its own request (8)"),
    Guarantee(r"exclude each other", "A transaction commits only if its read set is unchanged"),
    Guarantee(r"a lease", "A lease lasts while it is renewed in time, and deletes only the keys attached to it"),
    Guarantee(r"a fencing token", "Fencing tokens increase strictly"),
    Guarantee(r"not owned", "A group writes only keys that it owns"),
)
"""In matching order. The numbers are sections of the Raft paper."""
OTHERWISE = Guarantee("", "A replica never fails on an internal error")


def guarantee_of(failure: Exception, broken: str = "") -> tuple[Guarantee, dict[str, str]]:
    """Return the guarantee that a failure violates, and the `entry` and `term` that it concerns, if they are known.

    `broken` describes earlier events that broke a rule.
    """
    if isinstance(failure, RuleViolation):
        entry = re.search(r"entry (?P<entry>\d+)", str(failure))
        found = entry or re.search(r"term (?P<term>\d+)", str(failure))
        return Guarantee("", failure.rule.value), found.groupdict() if found else {}
    for text, each in product((_words_of(failure), broken), GUARANTEES):
        if found := re.search(each.pattern, text):
            return each, found.groupdict()
    return OTHERWISE, {}


def _words_of(failure: Exception) -> str:
    return str(failure) if isinstance(failure, AssertionError) and str(failure) else _stopped(failure)


def judge(trace: Trace, failure: Exception, history: Sequence[Operation]) -> None:
    """Append an explanation of a failure to the trace."""
    words = _words_of(failure)
    guarantee, about = guarantee_of(failure, "; ".join(event.text for event in trace.events if event.breaks_rule))
    if "not linearizable" in words and "TTLs" not in words:  # the history of TTLs has its own checker
        reasons, chain = _of_history(trace, check(history))
    else:
        entry, term = int(about.get("entry") or 0), int(about.get("term") or 0)
        part = _of_named_group(trace, words)
        reasons = _whereabouts(part, entry) + _outcomes(words) + _leaders_of(part, term, entry)
        if not reasons and not isinstance(failure, RuleViolation):
            entry, reasons = _missing(part)
        reasons += [guarantee.shown] if guarantee.shown else []
        chain = _of_raft(
            part, entry, term, with_messages=words.startswith("A replica stops") or isinstance(failure, RuleViolation)
        )
        reasons = [words, *reasons] if isinstance(failure, RuleViolation) else reasons or [words]
    _append_violation(trace, guarantee.text, reasons, chain)


def _of_named_group(trace: Trace, words: str) -> Trace:
    """Leave out the other groups, if a failure begins with the name of one. They use the same indexes and terms."""
    if (named := re.match(r"(?:in )?(m|s\d+)[,.]", words)) is None:
        return trace
    part = copy(trace)
    part.lanes = [lane for lane in trace.lanes if lane.group in (named[1], None)]
    part.events = [event for event in trace.events if event.lane is None or event.lane in part.lanes]
    return part


def _stopped(failure: Exception) -> str:
    """Describe where a replica failed, for errors without a message."""
    frames = extract_tb(failure.__traceback__)
    if not frames:
        return str(failure)
    file, line = Path(frames[-1].filename).name, frames[-1].line or ""
    if isinstance(failure, AssertionError):
        return f"A replica stops on a failed assertion ({file}): {line.removeprefix('assert ')}"
    return f"A replica stops with {type(failure).__name__} ({file}): {line}"


def _missing(trace: Trace) -> tuple[int, list[str]]:
    """Return the index of an entry that a replica lacks although it was just told it is committed, with evidence.

    Return 0 and no lines if there is none.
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
    acknowledged = any(each.text.startswith("AppendEntries reply") for each in told)
    lines = [f"{name} has acknowledged that entry {entry} is on its disk."] if acknowledged else []
    return entry, [*lines, f"{name} learns that entry {entry} is committed, but its log ends at entry {last}."]


def _outcomes(words: str) -> list[str]:
    """Return a line with an entry's results on two replicas, if they differ."""
    found = re.search(r""" (['"])(\[.*\])\1\) on .* (['"])(\[.*\])\3\) elsewhere""", words)
    if found is None or found[2] == found[4]:
        return []
    return [f"Its outcome is {found[2]} on one replica, and {found[4]} on another."]


def _whereabouts(trace: Trace, index: int) -> list[str]:
    """Describe a committed entry: its content, the clients it was acknowledged to, and the replicas that hold it."""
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
    lines += [f"Client {event.lane.name} received its response." for event in told if event.lane is not None]
    lines.append(f"It is in the logs of {', '.join(holders)} now." if holders else "No replica has it now.")
    for lane, entry in now.items():
        if entry not in (None, committed) and _state_of(trace, lane).commit_index >= index:
            lines.append(f"{lane.name} has committed {entry.text} of term {entry.term} in its place.")
    return lines


def _state_of(trace: Trace, lane: Lane) -> State:
    """Return the latest state of a replica."""
    return next(state for state in reversed(trace.states) if state.lane is lane)


def _leaders_of(trace: Trace, term: int, missing: int) -> list[str]:
    """Return lines that name the replicas that were elected in a term, and the committed entry they lack, if any."""
    won = [event for event in trace.events if event.term == term > 0 and event.text.startswith("is the leader")]
    lacks = f" It does not have the committed entry {missing}." if missing else ""
    return [f"{event.lane.name} {event.text}.{lacks}" for event in won if event.lane is not None]


def explain_rule_violation(trace: Trace) -> None:
    """Truncate the trace at the first event that breaks a rule, even if it had no consequences."""
    event = next(event for event in trace.events if event.breaks_rule)
    trace.end_with(event)
    chain = _of_raft(trace, event.entries.stop - 1, event.term, with_messages=True)
    _append_violation(trace, "Replicas follow Raft's rules", [event.text], chain)


def _append_violation(trace: Trace, guarantee: str, reasons: list[str], chain: list[Event]) -> None:
    trace.violation = Violation(guarantee, reasons, chain)
    event = trace.add(None, Kind.VIOLATION, f"Violated guarantee: {guarantee}")
    event.at_ns = trace.events[-2].at_ns


def _of_raft(trace: Trace, entry: int, term: int, *, with_messages: bool) -> list[Event]:
    """Return the events that concern an election or an entry or that break a rule, and the faults between them.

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
    """Return an explanation and the events of the smallest non-linearizable set of calls.

    The trace is truncated after the last of their responses.
    """
    key, steps = min(finding.broken.items())
    counterexample = shortest(key, steps, lambda: False)
    calls = [step.source for step in counterexample.shown() if step.source is not None]
    ends = {(f"c{call.client}", call.returned_ns or call.called_ns) for call in calls}

    def is_about(event: Event) -> bool:
        return event.kind is Kind.CALL and event.lane is not None and (event.lane.name, event.at_ns) in ends

    trace.end_with([event for event in trace.events if is_about(event)][-1])
    _, *words = describe_violation(counterexample, 0)
    return ["In ms since the run started:", *words], _with_faults(trace.events, is_about)


def _with_faults(events: Iterable[Event], is_about: Callable[[Event], bool]) -> list[Event]:
    """Return the matching events with the faults and elections between them, limited to the last CHAIN_MAX."""
    chain: list[Event] = []
    between: list[Event] = []
    for event in events:
        if is_about(event):
            chain += [*(between if chain else []), event]
            between = []
        elif event.kind is Kind.FAULT or "is the leader" in event.text:
            between.append(event)
    return chain[-CHAIN_MAX:]
