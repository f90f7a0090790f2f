"""The parts of a recorded run: lanes, their events, messages between them, states of replicas, and clients' calls.

All times are nanoseconds since the run began. Events refer to each other as objects. The writers number them.
"""

from collections.abc import Callable
from enum import Enum

import attrs


class Kind(Enum):
    """The kind of an event. The values are the words that the page shows."""

    FAULT = "fault"
    ROLE = "role"
    VOTE = "vote"
    MEMBERS = "members"
    SNAPSHOT = "snapshot"
    LOG = "log"
    WAIT = "wait"
    """A replica does not do something, and the text names the rule that forbids it."""
    ENTRY = "entry"
    CALL = "call"
    MESSAGE = "message"
    REQUEST = "request"
    HEARTBEAT = "heartbeat"
    BROKEN = "broken promise"


ROUTINE = {Kind.ENTRY, Kind.CALL}
"""Kinds of events that are frequent while there are no faults."""
TRAFFIC = {Kind.MESSAGE, Kind.REQUEST, Kind.HEARTBEAT}


@attrs.frozen(eq=False)
class Lane:
    """A replica or a client. A replica belongs to a `group`."""

    name: str
    group: str | None = None


@attrs.define(eq=False)
class Event:
    """Something that happened at one time, on one lane or in the whole network."""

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
    """If the event is the arrival of a message, this message."""

    @property
    def told(self) -> str:
        """Return the text of the event. For the arrival of a message, this is the text of the message."""
        if self.source is None:
            return self.text
        sent = self.source.sent
        return f"from {sent.lane.name}: {sent.text}" if sent.lane is not None else sent.text


@attrs.define(eq=False)
class Arrow:
    """A message on its way from an event to a lane, where it arrives once, twice or never."""

    sent: Event
    to: Lane
    arrivals: list[Event] = attrs.Factory(list)


@attrs.frozen
class LogEntry:
    """An entry as the page shows it."""

    index: int
    term: int
    text: str


@attrs.frozen
class State:
    """The state of a replica from a time on.

    The log up to `stable_index` is on its disk. `log` has only the entries that changed: it replaces the earlier log
    from the index of its first entry on, or from `last_index` + 1 if it is empty. Entries before `first_index` were
    compacted. `pairs` has only the keys whose values changed, with None for a removed one. `waits` tells what the
    replica does not do at this time, and why. While it is down, its role is "down", and the rest is on its disk, but
    for the pairs.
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


@attrs.frozen
class Call:
    """A client's call. If `answered_ns` is None, its outcome is unknown."""

    lane: Lane
    called_ns: int
    answered_ns: int | None
    text: str
    answer: str

    def until(self, ends_ns: int) -> "Call":
        """Return the call as it was known at a time."""
        is_answered = self.answered_ns is not None and self.answered_ns <= ends_ns
        return self if is_answered else attrs.evolve(self, answered_ns=None)


@attrs.frozen
class Violation:
    """A broken promise, the reasons that show it, and the chain of events that led to it."""

    promise: str
    reasons: list[str]
    chain: list[Event]


@attrs.define
class Trace:
    """A run, as far as it has been recorded."""

    now_ns: Callable[[], int]
    """The time in the run."""
    lanes: list[Lane] = attrs.Factory(list)
    events: list[Event] = attrs.Factory(list)
    arrows: list[Arrow] = attrs.Factory(list)
    states: list[State] = attrs.Factory(list)
    calls: list[Call] = attrs.Factory(list)
    broken: Violation | None = None

    def add(
        self, lane: Lane | None, kind: Kind, text: str, entries: range = range(0), term: int = 0, wrong: str = ""
    ) -> Event:
        """Add an event that happens now. `wrong` says which of Raft's rules it breaks."""
        text += f", ALTHOUGH {wrong}" if wrong else ""
        event = Event(self.now_ns(), lane, kind, text, entries, term, bool(wrong))
        self.events.append(event)
        return event

    def move_before(self, event: Event, first: int) -> None:
        """Move the events from the place `first` on before an event, which is one of the latest."""
        moved = self.events[first:]
        del self.events[first:]
        place = len(self.events) - 1
        while self.events[place] is not event:
            place -= 1
        self.events[place:place] = moved

    def log_of(self, lane: Lane, at_ns: int) -> dict[int, LogEntry]:
        """Return the log of a replica at a time, by index."""
        log: dict[int, LogEntry] = {}
        for state in self.states:
            if state.lane is lane and state.at_ns <= at_ns:
                log = {index: entry for index, entry in log.items() if state.first_index <= index <= state.last_index}
                log |= {entry.index: entry for entry in state.log}
        return log

    def end_with(self, last: Event) -> None:
        """Remove everything that came after an event."""
        self.events = self.events[: self.events.index(last) + 1]
        known = set(self.events)
        self.arrows = [arrow for arrow in self.arrows if arrow.sent in known]
        for arrow in self.arrows:
            arrow.arrivals = [event for event in arrow.arrivals if event in known]
        self.states = [state for state in self.states if state.at_ns <= last.at_ns]
        self.calls = [call.until(last.at_ns) for call in self.calls if call.called_ns <= last.at_ns]
