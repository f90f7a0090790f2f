"""Explains a lack of progress: why there is no leader, an entry is uncommitted, or a request has no response."""

from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import PreVote
from tools.lab.lab import ClientRequest, Lab, core_of
from tools.sim.group import Machine
from tools.sim.trace.describe import objection
from tools.sim.trace.waits import waits_of


def blockers(lab: Lab) -> list[str]:
    """Return one line for each condition that currently blocks progress."""
    if (violation := lab.trace.violation) is not None:
        return [
            f"The run stopped on a bug in the replicas. Violated guarantee: {violation.guarantee}",
            *(reason.removesuffix(".") for reason in violation.reasons),
            "Press Trace to see the events that led to it",
        ]
    running = [(machine, core) for machine in lab.group.machines if (core := core_of(machine)) is not None]
    voters = lab.configuration.voters
    voters_up, quorum = sum(machine.member in voters for machine, _ in running), len(voters) // 2 + 1
    newest = max((core.term for _, core in running), default=0)
    lines = []
    if voters_up < quorum:
        lines.append(f"No quorum: {voters_up} of {len(voters)} voters up, {quorum} needed")
    elif all(core.role is Role.FOLLOWER for _, core in running):
        lines.append("There is no leader. The first replica whose election timeout expires starts an election")
    for machine, core in running:
        if core.role is Role.LEADER and core.term < newest:
            lines.append(f"{machine} is a stale leader of term {core.term}: it has not heard of term {newest}")
        refusals = [f"{name}: {why}" for name, why in vote_objections(lab, machine, core) if why]
        why_not = f". {'; '.join(refusals)}" if core.role is Role.PRE_CANDIDATE and refusals else ""
        lines += [f"{machine} {wait.text}{why_not}" for wait in waits_of(core, lab.name)]
    return lines


def why_pending(lab: Lab, request: ClientRequest) -> str:
    """Return why a request has no response."""
    address = -1 - request.operation.client
    if any(address in (flight.sender, flight.to) for flight in lab.network.flights.values()):
        return "in flight"
    if not request.has_arrived:
        return "no response: the request was lost"
    if request.replica is None:
        return f"no response: {request.machine} was down"
    if request.is_response_sent:
        return "no response: the response was lost"
    if request.replica is not request.machine.replica:
        return f"no response: {request.machine} crashed before it responded"
    return "pending"


def vote_objections(lab: Lab, candidate: Machine, core: RaftCore) -> list[list[str]]:
    """Return each other voter's name and why it would refuse the candidate now. The reason is empty if it would not."""
    objections = []
    for machine in lab.group.machines:
        other, log = core_of(machine), core.log
        if machine is candidate or machine.member not in core.configuration.voters:
            continue
        if other is None:
            why = "it is down"
        elif (candidate.number, machine.number) in lab.network.cut:
            why = "it is unreachable"
        elif other.role is Role.LEADER:
            why = f"it leads term {other.term}"
        else:
            request = PreVote(core.member, other.member, core.term, core.term + 1, log.last_index, log.last_term)
            why = objection(other, request, lab.name)
        objections.append([str(machine), why])
    return objections
