"""The page's view of a run, as JSON data: replicas, messages in flight, client requests and recent events."""

import json
from collections import defaultdict
from typing import Any

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Append, Heartbeat, HeartbeatReply, PreVote, PreVoteReply, Vote, VoteReply
from tools.lab.explain import blockers, chances, why_pending
from tools.lab.lab import Lab, core_of
from tools.lab.network import Flight
from tools.lab.scenarios import SCENARIOS
from tools.lab.session import encode_session
from tools.sim.group import SimulatedReplica
from tools.sim.trace.events import LogEntry, State

EVENTS_SHOWN = 60
TIMEOUT_TICKS_MAX = 2 * ELECTION_TICKS


def view_of(lab: Lab) -> dict[str, Any]:
    """Return the current state of a run. Times are in milliseconds."""
    states: dict[str, State] = {}
    logs: dict[str, dict[int, LogEntry]] = defaultdict(dict)
    pairs: dict[str, dict[str, str | None]] = defaultdict(dict)
    for state in lab.trace.states:
        name = state.lane.name
        states[name] = state
        logs[name] |= {entry.index: entry for entry in state.log}
        pairs[name] |= dict(state.pairs)
    return {
        "now": round(lab.world.now * 1000),
        "replicas": [
            {
                "name": name,
                "role": state.role,
                "isUp": machine.is_up,
                "isVoter": machine.member in lab.configuration.voters,
                "term": state.term,
                "votedFor": state.voted_for,
                "committed": state.commit_index,
                "stable": state.stable_index,
                "first": state.first_index,
                "last": state.last_index,
                "log": [
                    [index, entry.term, entry.text]
                    for index, entry in sorted(logs[name].items())
                    if state.first_index <= index <= state.last_index
                ],
                "pairs": [pair for pair in pairs[name].items() if pair[1] is not None],
                "hangs": machine.disk.hangs,
                **_election_state(lab, machine),
            }
            for machine in lab.group.machines
            for name, state in [(str(machine), states[str(machine)])]
        ],
        "messages": [_message(flight) for flight in lab.network.flights.values()],
        "cut": sorted([one + 1, other + 1] for one, other in lab.network.cut if one < other),
        "calls": [f"{request}: {request.response or why_pending(lab, request)}" for request in lab.requests],
        "events": [[entry.at_ms, entry.text, entry.is_milestone] for entry in lab.journal.entries[-EVENTS_SHOWN:]],
        "reasons": blockers(lab),
        "hasFailed": lab.failure is not None,
        **_guide_state(lab),
    }


def _guide_state(lab: Lab) -> dict[str, Any]:
    """Return whether the run has reached its scenario's goal, and where to go back to if it deviates from the guide."""
    scenario = SCENARIOS.get(lab.session.scenario)
    if scenario is None:
        return {"isGoalReached": False, "wayBack": None}
    way_back = scenario.way_back(lab)
    if way_back is None:
        return {"isGoalReached": scenario.is_goal_reached(lab), "wayBack": None}
    step, session = way_back
    return {"isGoalReached": False, "wayBack": {"step": step, "session": json.loads(encode_session(session))}}


def _election_state(lab: Lab, machine: SimulatedReplica) -> dict[str, Any]:
    """Return a replica's election timer, the votes it has received, and who would vote for it."""
    core = core_of(machine)
    if core is None:
        return {"timer": None, "votes": [], "chances": ""}
    votes = core._votes if core.role is Role.CANDIDATE else core._pre_votes
    return {
        "timer": _timer(lab, machine, core),
        "votes": [[member.replica + 1, granted] for member, granted in sorted(votes.items())],
        "chances": chances(lab, machine, core),
    }


def _timer(lab: Lab, machine: SimulatedReplica, core: RaftCore) -> list[float] | None:
    """Return the election deadline and the maximum election timeout, or None for a leader."""
    if core.role is Role.LEADER or machine.replica is None:
        return None
    ticks, seconds = machine.replica._ticks, lab.group.tuning.tick_seconds
    elapsed = machine.clock.seconds() - ticks._last
    deadline = lab.world.now - elapsed + (core._timeout - core.elapsed) * seconds
    return [_ms(deadline), _ms(TIMEOUT_TICKS_MAX * seconds)]


def _message(flight: Flight) -> dict[str, Any]:
    message = flight.message
    match message:
        case None:
            shape = "client"
        case Heartbeat() | HeartbeatReply():
            shape = "heartbeat"
        case Vote() | PreVote():
            shape = "question"
        case VoteReply() | PreVoteReply():
            shape = "yes" if message.granted else "no"
        case Append() if message.entries:
            shape = "entry"
        case _:
            shape = "answer"
    return {
        "number": flight.number,
        "from": max(0, flight.sender + 1),
        "to": max(0, flight.to + 1),
        "looks": shape,
        "term": 0 if message is None else message.term,
        "text": flight.arrow.sent.text,
        "entry": message.entries[0].index if isinstance(message, Append) and message.entries else 0,
        "since": _ms(flight.since),
        "until": _ms(flight.until),
        "share": round(flight.progress, 3),
        "isLost": flight.is_lost,
    }


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 1)
