"""Works out whether a leader can commit or a replica can be elected, if the faults stay as they are.

No replica knows this. It follows from the whole laboratory: every process, link, disk and log.
"""

from enum import Enum

import attrs

from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from tools.lab.lab import Lab
from tools.sim.group import SimulatedReplica


class Obstacle(Enum):
    """Why a replica cannot count on a voter. The value heads a list of such voters."""

    DOWN = "Down"
    CUT_OFF = "Cut off from it"
    STALLED = "With a stalled disk"
    NEWER_TERM = "In a newer term"
    NEWER_LOG = "With a more up-to-date log"
    HAS_LEADER = "Content with the present leader"


@attrs.frozen
class Support:
    """The voters that a replica can count on, and those that it cannot. They are the voters in its own log."""

    machine: SimulatedReplica
    present: list[Member]
    absent: dict[Member, Obstacle]

    @property
    def quorum(self) -> int:
        """How many voters are a majority."""
        return (len(self.present) + len(self.absent)) // 2 + 1

    @property
    def lacking(self) -> int:
        """How many more voters it would need."""
        return max(0, self.quorum - len(self.present))

    def kept_away_by(self, obstacle: Obstacle) -> list[Member]:
        """Return the voters that are absent for this reason."""
        return [member for member, why in self.absent.items() if why is obstacle]


class Quorums:
    """The support that each running replica has at one moment."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.cores = {each: each.replica.core for each in lab.group.machines if each.replica is not None}
        """The running replicas."""
        self.leaders = [self._for_writes(machine) for machine, core in self.cores.items() if core.leading]
        """The voters that would store a new entry of each replica that considers itself the leader."""
        self.lasting = [each.machine for each in self.leaders if self._stays_in_office(each.machine)]
        """The leaders that CheckQuorum will not depose."""
        self.contenders = [self._for_election(machine) for machine in self.cores if self._may_run(machine)]
        """The voters that would elect each replica that can start an election."""

    def is_outdated(self, leader: SimulatedReplica) -> bool:
        """Return whether a reply to its heartbeats will tell a leader of a newer term."""
        return any(self.cores[each].term > self.cores[leader].term for each in self._answering(leader))

    def _for_writes(self, leader: SimulatedReplica) -> Support:
        term = self.cores[leader].term
        return self._support(leader, {each: Obstacle.NEWER_TERM for each, c in self.cores.items() if c.term > term})

    def _for_election(self, contender: SimulatedReplica) -> Support:
        log = self.cores[contender].log
        refusals = {each: Obstacle.HAS_LEADER for leader in self.lasting for each in self._answering(leader)}
        for machine, core in self.cores.items():
            if not core.log.is_up_to_date(log.last_index, log.last_term):
                refusals[machine] = Obstacle.NEWER_LOG
        return self._support(contender, refusals)

    def _support(self, machine: SimulatedReplica, refusals: dict[SimulatedReplica, Obstacle]) -> Support:
        present, absent = [], {}
        for member in sorted(self.cores[machine].configuration.voters):
            voter = self._lab.group.machines[member.replica]
            if obstacle := fault_between(self._lab, machine, voter) or refusals.get(voter):
                absent[member] = obstacle
            else:
                present.append(member)
        return Support(machine, present, absent)

    def _may_run(self, machine: SimulatedReplica) -> bool:
        """A replica must store its own vote, and waits for as long as it hears from a leader."""
        core = self.cores[machine]
        has_leader = any(machine in self._answering(leader) for leader in self.lasting)
        return not machine.disk.hangs and not has_leader and (core.is_voter or core._may_campaign())

    def _stays_in_office(self, leader: SimulatedReplica) -> bool:
        answering = [each.member for each in self._answering(leader)]
        return self.cores[leader].configuration.is_quorum(answering) and not self.is_outdated(leader)

    def _answering(self, leader: SimulatedReplica) -> list[SimulatedReplica]:
        """Return a leader, and the members that answer its heartbeats."""
        leading = self.cores[leader]
        return [
            machine
            for machine, core in self.cores.items()
            if machine is leader or machine.member in leading.progress
            if (leader.number, machine.number) not in self._lab.network.cut
            if not machine.disk.hangs or _has_stored_term(core, leading.term)
        ]


def fault_between(lab: Lab, machine: SimulatedReplica, voter: SimulatedReplica) -> Obstacle | None:
    """Return the fault that keeps a voter from storing a vote for a machine, or its entries."""
    if not voter.is_up:
        return Obstacle.DOWN
    if (machine.number, voter.number) in lab.network.cut:
        return Obstacle.CUT_OFF
    return Obstacle.STALLED if voter.disk.hangs else None


def _has_stored_term(core: RaftCore, term: int) -> bool:
    """Return whether a replica can answer a message of this term without writing to its disk first."""
    return core.term >= term and core.hard_state == core.saved_hard_state
