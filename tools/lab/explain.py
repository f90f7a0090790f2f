"""Explains a lack of progress: why there is no leader, an entry is uncommitted, or a request has no response."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import PreVote, Vote, VoteReply
from tools.lab.lab import ClientRequest, Lab, core_of
from tools.lab.quorums import Obstacle, Quorums, Support, fault_between
from tools.sim.group import SimulatedReplica
from tools.sim.trace.describe import count, objection, why_handing_over
from tools.sim.trace.waits import waits_of

NO_QUORUM = "No quorum can be reached, so no new write can commit"
NO_QUORUM_YET = "No new write can commit unless the voters change"
NO_LEADER = "No write can commit until an election is won"


def blockers(lab: Lab) -> list[str]:
    """Return one line for each condition that currently blocks progress. If no write can commit, the first says why."""
    if (violation := lab.trace.violation) is not None:
        return [
            f"The run stopped on a bug in the replicas. Violated guarantee: {violation.guarantee}",
            *(reason.removesuffix(".") for reason in violation.reasons),
            "Press Trace to see the events that led to it",
        ]
    quorums = Quorums(lab)
    can_commit = any(not leader.lacking for leader in quorums.leaders)
    lines = [] if can_commit else [*_why_no_write_commits(lab, quorums)]
    lines += [line for change in lab.changes if (line := change.lapse or change.wait)]
    for leader in quorums.leaders:
        lines += _about_leader(lab, quorums, leader)
    if stalled := [machine for machine in quorums.cores if machine.disk.hangs]:
        has_voter = any(machine.member in lab.configuration.voters for machine in stalled)
        others = ". The other voters are still a quorum" if can_commit and has_voter else ""
        lines.append(f"With a stalled disk, {_listed(stalled)} can store neither entries nor votes{others}")
    for machine, core in quorums.cores.items():
        if core.is_voter and _is_removed(lab, quorums, machine):
            lines.append(f"{machine} lacks the entry that removes it, so it still counts the old voters")
        lines += [f"{machine} {wait.text}" for wait in waits_of(core, lab.group.machines, lab.name)]
        if core.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):  # Its last wait is for votes.
            lines[-1] += _refusals(_voters_by_objection(lab, machine, core, is_pre=core.role is Role.PRE_CANDIDATE))
        lines += _about_queued_writes(machine, core)
    return lines


def _why_no_write_commits(lab: Lab, quorums: Quorums) -> Iterator[str]:
    """Explain a group in which no leader has a quorum: what is lacking, and whether an election will help."""
    electable = [contender.machine for contender in quorums.contenders if not contender.lacking]
    leader = next((each for each in quorums.leaders if each.machine is lab.group.leader), None)
    if electable and leader is None:
        yield from _about_election(lab, quorums, electable)
    elif electable and leader is not None:
        winners = f"{_listed(electable, 'or')} can win it"
        yield f"{NO_LEADER}. {winners}. The leader, {leader.machine}, {_shortfall(lab, leader)}"
    elif leader is not None:
        verdict = NO_QUORUM_YET if any(change.wait for change in lab.changes) else NO_QUORUM
        yield f"{verdict}. The leader, {leader.machine}, {_shortfall(lab, leader)}"
    elif quorums.contenders:
        closest = min(quorums.contenders, key=lambda contender: contender.lacking)
        yield f"{NO_QUORUM}. {closest.machine} comes closest to being elected. It {_shortfall(lab, closest)}"
    else:
        yield f"{NO_QUORUM}. Every voter is down or has a stalled disk, so none can win an election"
    if lab.network.cut:
        yield f"Cut links: {_cut_links(lab)}"


def _about_election(lab: Lab, quorums: Quorums, electable: Sequence[SimulatedReplica]) -> Iterator[str]:
    """Say who can be elected, and whether that needs a new election."""
    cores = quorums.cores
    running = [machine for machine, core in cores.items() if _can_win_its_term(lab, machine, core)]
    running += [machine for machine in electable if cores[machine].role is Role.PRE_CANDIDATE]
    winners = _listed([machine for machine in cores if machine in electable or machine in running], "or")
    when = "" if running else ", and it starts when an election timeout expires"
    yield f"{NO_LEADER}. There is no leader. {winners} can win it{when}"
    term = max(core.term for core in cores.values())
    candidates = _candidates(lab, term)
    if len(candidates) > 1 and not any(candidate in running for candidate in candidates):
        why = "a replica votes only once in a term, so no candidate can get a majority"
        yield f"The vote of term {term} is split: {why}"


def _can_win_its_term(lab: Lab, machine: SimulatedReplica, core: RaftCore) -> bool:
    """Return whether a replica is a candidate that a quorum has voted for, or would."""
    if core.role is not Role.CANDIDATE:
        return False
    own = [core.member] if core._votes.get(core.member) or not machine.disk.hangs else []
    return core.configuration.is_quorum([*own, *(voter.member for voter in _willing(lab, machine, core))])


def _shortfall(lab: Lab, support: Support) -> str:
    """Say how many voters a replica needs, which ones it has, and what keeps the others away."""
    voters = count(len(support.present) + len(support.absent), "voter")
    has = f"only {_listed(map(lab.name, support.present))}" if support.present else "none"
    text = f"needs {support.quorum} of {voters}, but can count on {has}"
    for obstacle in Obstacle:
        if members := support.kept_away_by(obstacle):
            text += f". {obstacle.value}: {_listed(map(lab.name, members))}"
    return text


def _cut_links(lab: Lab) -> str:
    machines, cut = lab.group.machines, lab.network.cut
    isolated = [
        one for one in machines if all((one.number, each.number) in cut for each in machines if each is not one)
    ]
    if len(isolated) == len(machines):
        return "all"
    rest = [machine for machine in machines if machine not in isolated]
    links = [f"{one}–{other}" for one, other in combinations(rest, 2) if (one.number, other.number) in cut]
    return _listed([*links, f"all those of {_listed(isolated)}"] if isolated else links)


def _about_leader(lab: Lab, quorums: Quorums, support: Support) -> Iterator[str]:
    """Explain what hinders a leader, and why it still considers itself one, or is about to stop."""
    machine, core = support.machine, quorums.cores[support.machine]
    newest = max(each.term for each in quorums.cores.values())
    if core.term < newest and (support.lacking or quorums.is_outdated(machine)):
        yield f"{machine} is a stale leader of term {core.term}: it has not heard of term {newest}"
    if support.lacking and machine in quorums.lasting:
        yield f"{machine} does not step down: a majority answers its heartbeats, which need no disk (CheckQuorum)"
    elif support.lacking and core.elapsed >= ELECTION_TICKS and core.peers_may_be_writing:
        why = "its own disk has been slow, so it allows the others as much time to answer, up to 20 s"
        yield f"{machine} does not step down yet: {why} (CheckQuorum)"
    if not support.lacking and (cut_off := support.kept_away_by(Obstacle.CUT_OFF)):
        yield f"{machine} cannot reach {_listed(map(lab.name, cut_off))}. The other voters are still a quorum"
    if not core.is_voter:
        yield f"{machine} is removing itself: it does not count its own copies, and steps down once that is committed"
    if core.leading is not None and core.leading.successor is not None:
        successor = lab.name(core.leading.successor)
        yield f"{machine} accepts no write while it hands its leadership to {successor}{why_handing_over(core)}"


def _is_removed(lab: Lab, quorums: Quorums, machine: SimulatedReplica) -> bool:
    """Return whether the latest leader has removed a replica, with an entry that a running replica still has."""
    is_held = any(core.configuration == lab.configuration for core in quorums.cores.values())
    return is_held and machine.member not in lab.configuration.members


def _about_queued_writes(machine: SimulatedReplica, core: RaftCore) -> Iterator[str]:
    """Explain the writes that a leader has received, but that are not in its log."""
    assert machine.replica is not None
    if (queued := machine.replica._proposals.queued) and core.commit_index < core.log.last_index:
        why = f"it collects writes for one entry until entry {core.log.last_index} is committed (batching)"
        yield f"{machine} does not append {count(len(queued), 'write')} yet: {why}"


def _listed(things: Iterable[object], conjunction: str = "and") -> str:
    *others, last = map(str, things)
    return f"{', '.join(others)} {conjunction} {last}" if others else last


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


def chances(lab: Lab, candidate: SimulatedReplica, core: RaftCore) -> str:
    """Say who would vote for a replica and who would not, in its present election or else in one that it began now."""
    voters = _voters_by_objection(lab, candidate, core, is_pre=False)
    term = core.term if core.role is Role.CANDIDATE else core.term + 1
    rivals = [rival for rival in _candidates(lab, term).items() if rival[0] is not candidate]
    undecided = [each for each in voters[""] if any(each in _willing(lab, *rival) for rival in rivals)]
    certain = [each for each in voters[""] if each not in undecided]
    if undecided:
        names = f"{_listed(certain or ['no one for certain'])}. Undecided until the first request arrives: "
        names += _listed(undecided)
    else:
        names = _listed(certain or ["no one"])
    return f"Would vote for {candidate} in term {term}: {names}{_refusals(voters)}."


def _candidates(lab: Lab, term: int) -> dict[SimulatedReplica, RaftCore]:
    """Return the running candidates of a term."""
    cores = ((machine, core_of(machine)) for machine in lab.group.machines)
    return {machine: core for machine, core in cores if core and core.role is Role.CANDIDATE and core.term == term}


def _willing(lab: Lab, candidate: SimulatedReplica, core: RaftCore) -> list[SimulatedReplica]:
    """Return the other voters that have voted for a candidate, or would if its request arrived now."""
    return _voters_by_objection(lab, candidate, core, is_pre=False)[""]


def _refusals(voters: Mapping[str, Sequence[SimulatedReplica]]) -> str:
    """Return one sentence for each objection."""
    text = ""
    for why, names in voters.items():
        if why:
            reason = re.sub("^it ", "each ", why) if len(names) > 1 else why
            text += f". Not {_listed(names, 'or')}: {reason}"
    return text


def _voters_by_objection(
    lab: Lab, candidate: SimulatedReplica, core: RaftCore, *, is_pre: bool
) -> dict[str, list[SimulatedReplica]]:
    """Group the other voters by why they would refuse the candidate now. The reason is empty if they would not.

    A PreVote needs no disk. What has been granted counts, whatever has happened since.
    """
    voters: dict[str, list[SimulatedReplica]] = defaultdict(list)
    is_candidate = core.role is Role.CANDIDATE
    for machine in lab.group.machines:
        other, log = core_of(machine), core.log
        if machine is candidate or machine.member not in core.configuration.voters:
            continue
        fault = fault_between(lab, candidate, machine)
        if (is_pre and machine.member in core._pre_votes) or (is_candidate and _has_granted(lab, machine, core)):
            why = ""
        elif other is None:
            why = "it is down"
        elif fault is Obstacle.CUT_OFF:
            why = "it is unreachable"
        elif other.role is Role.LEADER:
            why = f"it leads term {other.term}"
        elif fault is Obstacle.STALLED and not is_pre:
            why = "it cannot store a vote on its stalled disk"
        elif is_candidate:
            why = objection(other, Vote(core.member, other.member, core.term, log.last_index, log.last_term), lab.name)
        else:
            request = PreVote(core.member, other.member, core.term, core.term + 1, log.last_index, log.last_term)
            why = objection(other, request, lab.name)
        voters[why].append(machine)
    return voters


def _has_granted(lab: Lab, voter: SimulatedReplica, candidate: RaftCore) -> bool:
    """Return whether a voter's vote has reached a candidate, or is on its way."""
    vote = VoteReply(voter.member, candidate.member, candidate.term, granted=True)
    is_in_flight = any(flight.message == vote and not flight.is_lost for flight in lab.network.flights.values())
    return is_in_flight or candidate._votes.get(voter.member, False)
