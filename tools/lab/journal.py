"""The event list shown on the page, and its milestones (the events worth pausing at)."""

import attrs

from madkv.raft.core import Role
from tools.sim.trace.events import TRAFFIC, Event, Kind, Lane, State, Trace
from tools.sim.world import World

LEADER, CANDIDATE = Role.LEADER.value, Role.CANDIDATE.value


@attrs.frozen
class JournalEntry:
    """An event. `at_ms` is rounded up, so a session that ends at that time includes the event."""

    at_ms: int
    text: str
    is_milestone: bool


class Journal:
    """Filters the trace of a run as it grows."""

    def __init__(self, world: World, trace: Trace) -> None:
        self.entries: list[JournalEntry] = []
        self._world = world
        self._trace = trace
        self._events_seen = self._states_seen = 0
        self._states: dict[Lane, State] = {}

    def add(self, text: str, *, is_milestone: bool = False) -> None:
        """Add an event at the current time."""
        at_ms = round(self._world.now * 1000)
        if at_ms / 1000 < self._world.now:  # The same comparison as in a replay; `ceil` may differ by a rounding error.
            at_ms += 1
        self.entries.append(JournalEntry(at_ms, text, is_milestone))

    def update(self) -> None:
        """Add the trace's new events. Call this after every simulation step."""
        events, states = self._trace.events, self._trace.states
        before = self._states
        self._states = before | {state.lane: state for state in states[self._states_seen :]}
        for event in filter(_is_listed, events[self._events_seen :]):
            if event.lane is None:
                self.add(event.told)
            else:
                is_milestone = _is_milestone(event, before.get(event.lane), self._states[event.lane])
                self.add(f"{event.lane.name} {event.told}", is_milestone=is_milestone)
        self._events_seen, self._states_seen = len(events), len(states)


def _is_listed(event: Event) -> bool:
    """Omit messages, which the page draws, granted PreVotes, and client events, which the laboratory adds itself."""
    is_granted_pre_vote = event.kind is Kind.VOTE and not event.term
    return event.kind not in TRAFFIC and event.kind is not Kind.CALL and not is_granted_pre_vote


def _is_milestone(event: Event, before: State | None, after: State) -> bool:
    """Return whether a replica's event changes the course of the run, given its states around the step."""
    match event.kind:
        case Kind.ROLE:
            return after.role in (CANDIDATE, LEADER) or (before is not None and before.role == LEADER)
        case Kind.WAIT:
            # A rejected vote, a blocked entry or a blocked read counts. A rejected PreVote, which has no term and
            # recurs, does not.
            return bool(event.term or event.entries) or " read" in event.text
        case Kind.ENTRY:
            return before is not None and after.commit_index != before.commit_index
        case _:
            return event.kind in (Kind.LOG, Kind.SNAPSHOT)
