"""Writes a story as lines of text."""

from collections import Counter
from collections.abc import Iterator, Sequence

from tools.trace.describe import count, span
from tools.trace.events import ROUTINE, TRAFFIC, Event, Kind, Trace

ROUTINE_SHOWN = 4
"""How many routine events in a row are printed. The others are summarized."""
SHORT_STORY = 80
"""A story with at most this many events is printed in full."""
LOST = " (lost)"
LEGEND = """\
A line has the seconds since the start, a replica or a client (c), and what happens there.
In each term at most one replica leads. The leader appends entries to its log and sends them to the others.
It commits an entry when a majority has it on disk; then each replica applies it.
Before an election, a replica asks who would vote for it (PreVote); the answers do not bind the others.
A leader answers reads after a majority has confirmed that it still leads (ReadIndex).
PUT and DELETE tell whether the key was found. A line that starts with "…" sums up routine events.
"""


def lines_of(trace: Trace, *, with_messages: bool) -> Iterator[str]:
    """Yield the lines of a story. Without messages, long sequences of routine events are summarized."""
    names = [lane.name for lane in trace.lanes]
    width = max(map(len, names), default=0)
    sent: dict[Event, list[str]] = {}
    for arrow in trace.arrows:
        sent.setdefault(arrow.sent, []).append(_fate(arrow.to.name, [event.at_ns for event in arrow.arrivals]))
    is_short = sum(event.kind not in TRAFFIC for event in trace.events) <= SHORT_STORY
    routine: list[Event] = []
    for event in trace.events:
        if event.source is not None or (event.kind in TRAFFIC and not with_messages):
            continue
        if event.kind in ROUTINE and not with_messages and not is_short:
            routine.append(event)
            continue
        yield from _stretch(routine, width)
        routine.clear()
        yield _line(event, width) + _addressees(sent.get(event, []), with_messages=with_messages)
    yield from _stretch(routine, width)


def _addressees(fates: Sequence[str], *, with_messages: bool) -> str:
    if with_messages:
        return f" → {', '.join(fates)}" if fates else ""
    return " (this answer is lost)" if fates and all(fate.endswith(LOST) for fate in fates) else ""


def ending_of(trace: Trace) -> Iterator[str]:
    """Yield the lines about a broken promise, and the events that led to it."""
    if trace.broken is None:
        return
    yield "\nWhat led there:"
    width = max((len(lane.name) for lane in trace.lanes), default=0)
    yield from (_line(event, width) for event in trace.broken.chain)
    yield "\nWhat shows it:"
    yield from trace.broken.reasons
    yield f"\nBroken promise: {trace.broken.promise}"


def _fate(to: str, arrivals: Sequence[int]) -> str:
    """Return the receiver of a message, and when it arrives."""
    if not arrivals:
        return to + LOST
    return f"{to} ({' and '.join(_seconds(at_ns) for at_ns in arrivals)})"


def _line(event: Event, width: int) -> str:
    name = "" if event.lane is None else event.lane.name
    return f"{_seconds(event.at_ns):>9}  {name:<{width}}  {event.told}"


def _seconds(at_ns: int) -> str:
    return f"{at_ns / 1e9:.4f}"


def _stretch(events: Sequence[Event], width: int) -> Iterator[str]:
    """Yield a sequence of routine events: all of them, or the first ones and a summary of the others."""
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
        parts.append(f"{count(kinds[Kind.CALL], 'call')} answered")
    if not parts:
        parts.append(f"{count(len(rest), 'entry')} appended")
    yield f"{'…':>9}  {'':<{width}}  until {_seconds(rest[-1].at_ns)}: {'; '.join(parts)}"
