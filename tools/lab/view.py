"""What the page of the laboratory shows: the state of all replicas, messages and calls, as data for JSON."""

from collections import defaultdict
from typing import Any

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Append, Heartbeat, HeartbeatReply, PreVote, PreVoteReply, Vote, VoteReply
from tools.lab.lab import Lab, core_of
from tools.lab.network import Flight
from tools.lab.reasons import chances, missing, reasons
from tools.sim.group import Machine
from tools.trace.events import Kind, LogEntry, State
from tools.trace.wording import call_text

SILENT = {Kind.HEARTBEAT, Kind.REQUEST, Kind.MESSAGE}
"""Events that the page does not list, because it draws the messages."""
EXPECTED = "would vote for"
"""Begins the texts of events that only a refusal would make worth listing."""
EVENTS_SHOWN = 60
CALLS_SHOWN = 8
TIMEOUT_TICKS_MAX = 2 * ELECTION_TICKS


def view_of(lab: Lab) -> dict[str, Any]:
    """Return the state of a laboratory. Times are in milliseconds."""
    states: dict[str, State] = {}
    logs: dict[str, dict[int, LogEntry]] = defaultdict(dict)
    pairs: dict[str, dict[str, str | None]] = defaultdict(dict)
    for state in lab.story.states:
        name = state.lane.name
        kept = {at: entry for at, entry in logs[name].items() if state.first_index <= at <= state.last_index}
        states[name], logs[name] = state, kept | {entry.index: entry for entry in state.log}
        pairs[name] |= dict(state.pairs)
    told = [event for event in lab.story.events if event.kind not in SILENT and not event.text.startswith(EXPECTED)]
    return {
        "now": round(lab.world.now * 1000),
        "replicas": [
            {
                "name": name,
                "role": state.role,
                "isUp": machine.is_up,
                "term": state.term,
                "votedFor": state.voted_for,
                "committed": state.commit_index,
                "stable": state.stable_index,
                "first": state.first_index,
                "last": state.last_index,
                "log": [[entry.index, entry.term, entry.text] for entry in logs[name].values()],
                "pairs": [pair for pair in pairs[name].items() if pair[1] is not None],
                "hangs": machine.disk.hangs,
                **_candidate(lab, machine),
            }
            for machine in lab.group.machines
            for name, state in [(str(machine), states[str(machine)])]
        ],
        "messages": [_message(flight) for flight in lab.network.flights.values()],
        "cut": sorted([one + 1, other + 1] for one, other in lab.network.cut if one < other),
        "calls": [
            f"{call_text(call.operation)} at {call.machine}: {call.told or missing(lab, call)}"
            for call in lab.calls[-CALLS_SHOWN:]
        ],
        "events": [
            [_ms(event.at_ns / 1e9), f"{event.lane.name} {event.told}" if event.lane else event.told]
            for event in told[-EVENTS_SHOWN:]
        ],
        "reasons": reasons(lab),
    }


def _candidate(lab: Lab, machine: Machine) -> dict[str, Any]:
    """Return what decides whether a replica becomes the leader."""
    core = core_of(machine)
    if core is None:
        return {"timer": None, "votes": [], "chances": []}
    votes = core._votes if core.role is Role.CANDIDATE else core._pre_votes
    return {
        "timer": _timer(lab, machine, core),
        "votes": [[member.replica + 1, granted] for member, granted in sorted(votes.items())],
        "chances": chances(lab, machine, core),
    }


def _timer(lab: Lab, machine: Machine, core: RaftCore) -> list[float] | None:
    """Return when the election time-out ends, and how long the longest one takes. A leader has none."""
    if core.role is Role.LEADER or machine.replica is None:
        return None
    ticks, seconds = machine.replica._ticks, lab.group.tuning.tick_seconds
    passed = machine.clock.seconds() - ticks._last
    ends = lab.world.now - passed + (core._timeout - core.elapsed) * seconds
    return [_ms(ends), _ms(TIMEOUT_TICKS_MAX * seconds)]


def _message(flight: Flight) -> dict[str, Any]:
    message = flight.message
    match message:
        case None:
            looks = "client"
        case Heartbeat() | HeartbeatReply():
            looks = "heartbeat"
        case Vote() | PreVote():
            looks = "question"
        case VoteReply() | PreVoteReply():
            looks = "yes" if message.granted else "no"
        case Append() if message.entries:
            looks = "entry"
        case _:
            looks = "answer"
    return {
        "number": flight.number,
        "from": max(0, flight.sender + 1),
        "to": max(0, flight.to + 1),
        "looks": looks,
        "term": 0 if message is None else message.term,
        "text": flight.arrow.sent.text,
        "entry": message.entries[0].index if isinstance(message, Append) and message.entries else 0,
        "since": _ms(flight.since),
        "until": _ms(flight.until),
        "share": round(flight.share, 3),
        "isLost": flight.is_lost,
    }


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 1)
