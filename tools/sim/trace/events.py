"""The data model of a trace: lanes, events, messages, replica states and client calls.

All times are nanoseconds since the start of the run. Events reference each other directly; renderers number them.
"""

from collections.abc import Callable
from enum import Enum

import attrs


class Kind(Enum):
    """The kind of an event. The values appear in the page's data."""

    FAULT = "fault"
    ROLE = "role"
    VOTE = "vote"
    MEMBERS = "members"
    SNAPSHOT = "snapshot"
    LOG = "log"
    WAIT = "wait"
    """A replica is blocked, and the text names the rule that blocks it."""
    ENTRY = "entry"
    CALL = "call"
    MESSAGE = "message"
    REQUEST = "request"
    HEARTBEAT = "heartbeat"
    VIOLATION = "violation"


ROUTINE = {Kind.ENTRY, Kind.CALL}
"""Event kinds that are frequent in fault-free operation."""
TRAFFIC = {Kind.MESSAGE, Kind.REQUEST, Kind.HEARTBEAT}


@attrs.frozen(eq=False)
class Lane:
    """The timeline of a replica or a client. Only a replica has a `group`."""

    name: str
    group: str | None = None


@attrs.define(eq=False)
class Event:
    """An event on one lane, or in the network as a whole."""

    at_ns: int
    lane: Lane | None
    kind: Kind
    text: str
    entries: range = range(0)
    """The log indexes that the event concerns."""
    term: int = 0
    """The term of the election that the event concerns; 0 for none."""
    breaks_rule: bool = False
    source: "Arrow | None" = None
    """The message, if the event is its arrival."""

    @property
    def told(self) -> str:
        """The event's text, or for an arrival, the text of the message."""
        if self.source is None:
            return self.text
        sent = self.source.sent
        return f"from {sent.lane.name}: {sent.text}" if sent.lane is not None else sent.text


@attrs.define(eq=False)
class Arrow:
    """A message from an event to a lane, where it arrives once, twice or never."""

    sent: Event
    to: Lane
    arrivals: list[Event] = attrs.Factory(list)


@attrs.frozen
class LogEntry:
    """A log entry as the page displays it."""

    index: int
    term: int
    text: str


@attrs.frozen
class State:
    """The state of a replica from `at_ns` onwards.

    The log is durable up to `stable_index`. `log` holds only the changed entries: it replaces the previous log from its
    first index, or from `last_index` + 1 if it is empty. Entries before `first_index` are compacted. `pairs` holds only
    the changed keys, with None for a deletion. `waits` lists what the replica is blocked on, and why. While it is down,
    its role is "down", and all other fields except `pairs` describe its disk.
    """

    at_ns: int
    lane: Lane
    role: str
    term: int
    voted_for: str
    leader: str
    commit_index: int
    stable_index: int
    first_index: int
    last_index: int
    log: tuple[LogEntry, ...]
    pairs: tuple[tuple[str, str | None], ...]
    waits: tuple[str, ...]
    since: Event | None = None
    """The event with which the state begins, if there is one. It orders the state among the events of the same time."""


@attrs.frozen
class Call:
    """A client's call. If `answered_ns` is None, its outcome is unknown."""

    lane: Lane
    called_ns: int
    answered_ns: int | None
    text: str
    answer: str

    def until(self, ends_ns: int) -> "Call":
        """Return the call as it was known at the given time."""
        is_answered = self.answered_ns is not None and self.answered_ns <= ends_ns
        return self if is_answered else attrs.evolve(self, answered_ns=None)


@attrs.frozen
class Violation:
    """A violated guarantee, the evidence for it, and the chain of events that caused it."""

    guarantee: str
    reasons: list[str]
    chain: list[Event]


@attrs.define
class Trace:
    """The recording of a run so far."""

    now_ns: Callable[[], int]
    """Returns the current simulated time."""
    lanes: list[Lane] = attrs.Factory(list)
    events: list[Event] = attrs.Factory(list)
    arrows: list[Arrow] = attrs.Factory(list)
    states: list[State] = attrs.Factory(list)
    calls: list[Call] = attrs.Factory(list)
    violation: Violation | None = None

    def add(
        self, lane: Lane | None, kind: Kind, text: str, entries: range = range(0), term: int = 0, wrong: str = ""
    ) -> Event:
        """Add an event at the current time. `wrong` names the Raft rule that it breaks, if any."""
        text += f", ALTHOUGH {wrong}" if wrong else ""
        event = Event(self.now_ns(), lane, kind, text, entries, term, bool(wrong))
        self.events.append(event)
        return event

    def move_before(self, event: Event, first: int) -> None:
        """Move the events from position `first` onwards in front of a recent event."""
        moved = self.events[first:]
        del self.events[first:]
        place = len(self.events) - 1
        while self.events[place] is not event:
            place -= 1
        self.events[place:place] = moved

    def log_of(self, lane: Lane, at_ns: int) -> dict[int, LogEntry]:
        """Return a replica's log at the given time, by index."""
        log: dict[int, LogEntry] = {}
        for state in self.states:
            if state.lane is lane and state.at_ns <= at_ns:
                log = {index: entry for index, entry in log.items() if state.first_index <= index <= state.last_index}
                log |= {entry.index: entry for entry in state.log}
        return log

    def end_with(self, last: Event) -> None:
        """Truncate the trace after an event."""
        self.events = self.events[: self.events.index(last) + 1]
        known = set(self.events)
        self.arrows = [arrow for arrow in self.arrows if arrow.sent in known]
        for arrow in self.arrows:
            arrow.arrivals = [event for event in arrow.arrivals if event in known]
        self.states = [state for state in self.states if state.at_ns <= last.at_ns]
        self.calls = [call.until(last.at_ns) for call in self.calls if call.called_ns <= last.at_ns]
