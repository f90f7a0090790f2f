"""Says why something has not happened: why no replica leads, an entry is not committed, or a client has no answer."""

from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import PreVote
from tools.lab.lab import Call, Lab, core_of
from tools.sim.group import Machine
from tools.trace.waits import waits_of
from tools.trace.wording import objection


def reasons(lab: Lab) -> list[str]:
    """Return a line for each thing that is not so, although one might expect it."""
    if lab.broken is not None:
        return [
            f"This cannot go on, since the code has a mistake: {lab.broken}. Press Story to see which promise it breaks"
        ]
    machines = lab.group.machines
    running = [(machine, core) for machine in machines if (core := core_of(machine)) is not None]
    newest, majority = max((core.term for _, core in running), default=0), len(machines) // 2 + 1
    found = []
    if len(running) < majority:
        found.append(f"No replica can be elected: {len(running)} run, and {majority} are a majority")
    elif all(core.role is Role.FOLLOWER for _, core in running):
        found.append("No replica leads. The first one whose election time-out ends asks the others for their votes")
    for machine, core in running:
        if core.role is Role.LEADER and core.term < newest:
            found.append(f"{machine} still leads term {core.term}: it has not heard that there is a term {newest}")
        refusals = [f"{name}: {why}" for name, why in chances(lab, machine, core) if why]
        why_not = f". {'; '.join(refusals)}" if core.role is Role.PRE_CANDIDATE and refusals else ""
        found += [f"{machine} {wait.text}{why_not}" for wait in waits_of(core, lab.name)]
    return found


def missing(lab: Lab, call: Call) -> str:
    """Return why a client has no answer."""
    place, core = -1 - call.operation.client, core_of(call.machine)
    if any(place in (flight.sender, flight.to) for flight in lab.network.flights.values()):
        return "on its way"
    if core is None or core.role is not Role.LEADER:
        return f"never answered. {call.machine} was down, or has lost the call with its memory"
    return "no answer yet"


def chances(lab: Lab, candidate: Machine, core: RaftCore) -> list[list[str]]:
    """Return for each other replica whether it would vote for this one now: its name, and why not, or nothing."""
    answers = []
    for machine in lab.group.machines:
        other, log = core_of(machine), core.log
        if machine is candidate:
            continue
        if other is None:
            why = "it does not run"
        elif (candidate.number, machine.number) in lab.network.cut:
            why = "it cannot be reached"
        elif other.role is Role.LEADER:
            why = f"it leads term {other.term}"
        else:
            ask = PreVote(core.member, other.member, core.term, core.term + 1, log.last_index, log.last_term)
            why = objection(other, ask, lab.name)
        answers.append([str(machine), why])
    return answers
