"""A change of one voter, from the user's request until it is committed or has lapsed."""

from madkv.raft.configuration import Configuration
from madkv.raft.pending_change import PendingChange
from tools.lab.session import BadSession
from tools.sim.group import Group, SimulatedReplica


class VoterChange:
    """Asks the leader with the highest term to add or remove a voter. Raises BadSession if it cannot begin now."""

    def __init__(self, group: Group, machine: SimulatedReplica, *, is_added: bool) -> None:
        leader = group.leader
        if leader is None or leader.replica is None:
            raise BadSession("a membership change needs a leader")
        core = leader.replica.core
        voters = core.configuration.voters
        if is_added == (machine.member in voters):
            raise BadSession(f"{machine} is {'already' if is_added else 'not'} a voter")
        if voters == {machine.member}:
            raise BadSession(f"{machine} is the last voter")
        is_changing = not core.has_stable_configuration or (core.leading is not None and core.leading.pending_change)
        if is_changing or core.log.term_of(core.commit_index) != core.term:
            raise BadSession(f"{leader} must first commit an entry of its own term and any earlier membership change")
        self._group, self._machine, self._leader = group, machine, leader
        self._core, self._term = core, core.term
        self._voters = voters ^ {machine.member}
        self._is_added = is_added
        self._is_requested = False
        """Whether the leader has been asked for the new voters. A new one must be a committed learner before."""
        self._pending: PendingChange | None = None
        self._index = 0
        """The index of the configuration entry, once the leader has appended it."""
        self.is_over = False
        self.lapse = ""
        """Once the change has lapsed: a sentence that says why."""
        self._request()

    def __str__(self) -> str:
        return f"{'addition' if self._is_added else 'removal'} of {self._machine}"

    @property
    def wait(self) -> str:
        """A sentence that says which replies the leader awaits before it appends the change, or ""."""
        if self.is_over or self._index or self._pending is None:
            return ""
        return f"{self._leader} does not append the {self} yet: it waits for {self._awaited(self._pending)}"

    def update(self) -> None:
        """Note how far the change has come. Call this after every simulation step, until it is over."""
        core = self._core
        if not self._index and core.configuration.voters == self._voters:
            self._index = core.last_configuration_index
        if self._index:
            self._follow_entry()
        elif not self._is_leading:
            self._end(f"{self._leader} ceased to be the leader before it had appended the change")
        elif self._is_requested and (core.leading is None or core.leading.pending_change is None):
            if self._pending is None or self._pending.is_confirmed(core, core.progress):
                self._end(f"{self._leader} was busy with a transfer of its leadership, or with another change")
            else:
                self._end(f"{self._leader} waited in vain for {self._awaited(self._pending)}")

    @property
    def _is_leading(self) -> bool:
        replica = self._leader.replica
        return replica is not None and replica.core.led_term == self._term

    def _request(self) -> None:
        """Ask for the next step. A new voter first becomes a learner, which must be committed."""
        core = self._core
        if not self._is_leading:
            return
        self._is_requested = core.has_stable_configuration and self._voters <= core.configuration.members
        if not self._is_requested:
            self._group.world.later(self._group.tuning.tick_seconds, self._request)
        self._leader.request_members(Configuration(self._voters))
        if self._is_requested and core.leading is not None:
            self._pending = core.leading.pending_change

    def _follow_entry(self) -> None:
        """End the change once its entry is committed, or a later leader's entry has committed in its way."""
        for machine in self._group.machines:
            if machine.replica is not None:
                core = machine.replica.core
                index = min(core.commit_index, self._index)
                if (core.log.term_of(index) or 0) > self._term:
                    self._end(f"its entry, {self._index}, was not committed, and the next leader did not have it")
                self.is_over |= index == self._index

    def _awaited(self, pending: PendingChange) -> str:
        """Say whose replies are missing, and why they are needed."""
        progress = self._core.progress
        peers = [self._group.machines[each.replica] for each in sorted(self._voters & progress.keys())]
        silent = [peer for peer in peers if progress[peer.member].acked_round < pending.round]
        if self._machine in silent:
            return f"a reply from {self._machine}, which a new voter must give"
        return f"replies from a majority of the new voters (none from {', '.join(map(str, silent))})"

    def _end(self, why: str) -> None:
        self.is_over, self.lapse = True, f"The {self} has lapsed: {why}"
