"""Renders a trace as lines of text."""

from collections import Counter
from collections.abc import Iterator, Sequence

from tools.sim.trace.describe import count, span
from tools.sim.trace.events import ROUTINE, TRAFFIC, Event, Kind, Trace

ROUTINE_SHOWN = 4
"""Number of consecutive routine events printed before the rest are summarised."""
SHORT_TRACE = 80
"""A trace with at most this many events is printed in full."""
LOST = " (lost)"
LEGEND = """\
Each line shows the seconds since the start, a replica or a client (c), and an event.
Each term has at most one leader. It appends entries to its log and replicates them to the followers.
It commits an entry when a majority has it on disk; then each replica applies it.
Before an election, a replica asks who would vote for it (PreVote); the replies are not binding.
A leader serves a read once a majority has confirmed its leadership (ReadIndex).
PUT and DELETE return whether the key was found. A line that starts with "…" summarises routine events.
"""


def lines_of(trace: Trace, *, with_messages: bool) -> Iterator[str]:
    """Yield the lines of a trace. Without messages, long runs of routine events are summarised."""
    names = [lane.name for lane in trace.lanes]
    width = max(map(len, names), default=0)
    sent: dict[Event, list[str]] = {}
    for arrow in trace.arrows:
        sent.setdefault(arrow.sent, []).append(_delivery(arrow.to.name, [event.at_ns for event in arrow.arrivals]))
    is_short = sum(event.kind not in TRAFFIC for event in trace.events) <= SHORT_TRACE
    routine: list[Event] = []
    for event in trace.events:
        if event.source is not None or (event.kind in TRAFFIC and not with_messages):
            continue
        if event.kind in ROUTINE and not with_messages and not is_short:
            routine.append(event)
            continue
        yield from _summarise(routine, width)
        routine.clear()
        yield _line(event, width) + _addressees(sent.get(event, []), with_messages=with_messages)
    yield from _summarise(routine, width)


def _addressees(deliveries: Sequence[str], *, with_messages: bool) -> str:
    if with_messages:
        return f" → {', '.join(deliveries)}" if deliveries else ""
    return " (this reply is lost)" if deliveries and all(delivery.endswith(LOST) for delivery in deliveries) else ""


def ending_of(trace: Trace) -> Iterator[str]:
    """Yield the lines that describe a violation and the events that caused it."""
    if trace.violation is None:
        return
    yield "\nEvents leading up to the violation:"
    width = max((len(lane.name) for lane in trace.lanes), default=0)
    yield from (_line(event, width) for event in trace.violation.chain)
    yield "\nEvidence:"
    yield from trace.violation.reasons
    yield f"\nViolated guarantee: {trace.violation.guarantee}"


def _delivery(to: str, arrivals: Sequence[int]) -> str:
    """Return a message's receiver and its arrival times."""
    if not arrivals:
        return to + LOST
    return f"{to} ({' and '.join(_seconds(at_ns) for at_ns in arrivals)})"


def _line(event: Event, width: int) -> str:
    name = "" if event.lane is None else event.lane.name
    return f"{_seconds(event.at_ns):>9}  {name:<{width}}  {event.told}"


def _seconds(at_ns: int) -> str:
    return f"{at_ns / 1e9:.4f}"


def _summarise(events: Sequence[Event], width: int) -> Iterator[str]:
    """Yield a run of routine events: all of them, or the first few and a summary."""
    if len(events) <= ROUTINE_SHOWN + 1:
        yield from (_line(event, width) for event in events)
        return
    yield from (_line(event, width) for event in events[:ROUTINE_SHOWN])
    rest = events[ROUTINE_SHOWN:]
    kinds = Counter(event.kind for event in rest)
    committed = [event.entries for event in rest if event.text.startswith("commits")]
    parts = []
    if committed:
        parts.append(f"{span(committed[0].start, committed[-1].stop - 1)} committed")
    if kinds[Kind.CALL]:
        parts.append(f"{count(kinds[Kind.CALL], 'call')} completed")
    if not parts:
        parts.append(f"{count(len(rest), 'entry')} appended")
    yield f"{'…':>9}  {'':<{width}}  until {_seconds(rest[-1].at_ns)}: {'; '.join(parts)}"
