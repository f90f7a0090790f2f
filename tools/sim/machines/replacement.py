"""Ends some runs with the replacement of one machine, while a replica on another one is damaged.

The operator decides as `madkv remove` does, and follows a refusal by joining the new machine first. The store must then
become healthy. Damage is always known before the removal, so the command's comparison of the copies is not simulated.
"""

from collections.abc import Awaitable
from typing import Any

from twisted.internet.defer import Deferred

from madkv.errors import MadKVError
from madkv.machine.peer_queries import Peers
from madkv.model.node_id import NodeId
from madkv.model.partitions import MANAGERS
from madkv.node.replica_host import ReplicaHost
from madkv.status.quorum import leaves_sole_voter, why_needed, why_no_sole_voter
from madkv.status.statuses import Statuses, group_of
from madkv.wire import codec
from tools.sim.machines.damage import DamageSimulation, SpreadDamageSimulation
from tools.sim.machines.damage_checks import Case
from tools.sim.machines.hosts import Host
from tools.sim.machines.simulation import PAUSES_SECONDS, RESTART_SECONDS
from tools.sim.machines.storage import Flaw
from tools.sim.reactor import Reactor
from tools.sim.world import LocalClock

MUST_HAPPEN = tuple(
    f"replacement: {each}"
    for each in (
        *("lost machine", "running machine", "join first", "remove first", "joined beside damage"),
        *("removed beside damage", "sole voter refused", "sole voter left"),
    )
)


class ReplacementSimulation(DamageSimulation):
    """A run of `DamageSimulation` that may go on with a replacement."""

    replacement_chance = 0.5
    _is_replacing = False
    _has_sole_voter = False
    _damaged: Case | None = None
    _leaving: Host | None = None
    """The machine to be replaced, unless it is lost. It keeps its supervisor until it is removed."""

    def _finish(self) -> None:
        super()._finish()
        if self.world.rng.random() < self.replacement_chance and self._calm_group(lambda each: each.group == "m"):
            self._replace_machine()
            super()._finish()

    def _replace_machine(self) -> None:
        rng = self.world.rng
        (old, leaving), (host, replica), *_ = self._some_group()
        number = leaving.member.replica
        reactor = Reactor(self.internet, "10.4.0.2", LocalClock(self.world, lambda: None), lambda: None)
        self._admin = Peers(reactor, None, "")
        self._is_replacing = True
        self._has_peers = False
        self._by_hand[old] = None
        self._call(2)
        if rng.random() < 0.6:
            self._step("lost machine", old)
            old.kill()
            self._run_for(rng.choice(PAUSES_SECONDS))
            flaw = Flaw.SCRUBBED  # A replica that stops would cost the group its majority.
        else:
            self._step("running machine", old)
            self._leaving = old
            flaw = rng.choice((Flaw.SCRUBBED, Flaw.UNOPENABLE, Flaw.CRASHED))
        self._damaged = self._damage(host, replica, flaw)
        self._run_for(rng.choice((*PAUSES_SECONDS, 4, 4)))
        if rng.random() < 0.7 and not self._try_to_remove(number):
            self._step("remove first", old)
            self._join_after_removal(number)
        else:
            self._step("join first", old)
            self._join_new_machine()
            self._until(lambda: self._try_to_remove(number))
        self._leaving = None
        self._until(lambda: f"the removed {old} is still running" if old.process else "")
        self.hosts.remove(old)
        self._publish_addresses()

    def _exited(self, host: Host, why: BaseException) -> None:
        super()._exited(host, why)
        if host is self._leaving and "killed by signal" in str(why):  # The damaged replica's group may need it.
            self.world.later(RESTART_SECONDS, self._restart_leaving)

    def _restart_leaving(self) -> None:
        if self._leaving is not None and self._leaving.process is None:
            self._leaving.start(0, **self._options(self._leaving))

    def _step(self, kind: str, text: object) -> None:
        self.world.note(f"replacement: {kind}", lambda: str(text))

    def _join_after_removal(self, number: int) -> None:
        self._join_new_machine()

    def _join_new_machine(self) -> None:
        self._run_for(self.world.rng.choice(PAUSES_SECONDS))
        new = Host(self.site, "new", self._new_ip(), "new" * self._has_names)
        self.hosts.append(new)
        self._publish_addresses()
        self._start(new)
        self._until(lambda: "" if new.has_served else f"the new machine has not joined. {self._why_damaged()}")
        if self._cases:
            self._step("joined beside damage", self._cases[0])

    def _try_to_remove(self, number: int) -> str:
        """Remove a machine as `madkv remove` does, or return why that is not possible now."""
        leaders = [(host, each) for host in self.hosts for each in host.replicas if each.group == "m" and each.leads]
        if not leaders:
            return "no manager leads"
        host, manager = leaders[-1]
        state: Any = manager.fsm
        statuses = self._survey(state)
        if (MANAGERS, number) not in state.slots:  # The response to an earlier attempt was lost.
            return ""
        gone = [node for node in statuses if node.replica == number]
        if len(gone) > 1 and state.spread and 0 < state.spread.copies < state.group_size(MANAGERS):
            self._answer(self._admin.call(host.address, codec.SPREAD, codec.fields(to="m", drain=number), 2))
            return f"machine {number} is not drained. {self._why_damaged()}"
        for node in gone:
            if why := why_needed(node, group_of(statuses, node.group)):
                return f"{node} is needed: {why}"
        if why := why_no_sole_voter(statuses, gone):
            self._step("sole voter refused", why)
            return why
        self._has_sole_voter |= leaves_sole_voter(statuses, gone)
        fields = codec.fields(to="m", disk=state.slots[MANAGERS, number].disk)
        if self._answer(self._admin.call(host.address, codec.REMOVE, fields, 2)) is None:
            return f"the managers do not remove machine {number}"
        if leaves_sole_voter(statuses, gone):
            self._step("sole voter left", "")
        if self._cases:
            self._step("removed beside damage", self._cases[0])
        return ""

    def _survey(self, state: Any) -> Statuses:
        """Poll all nodes at once."""
        polls = {}
        for (group, number), address in sorted(state.addresses.items()):
            node = NodeId(None if group == MANAGERS else group, number)
            polls[node] = self._ask(self._admin.status(address, node.group))
        self._until(lambda: "" if all(polls.values()) else "a poll neither ends nor times out")
        return {node: answers[0] for node, answers in polls.items()}

    def _ask(self, request: Awaitable[Any]) -> list[Any]:
        """Return a list that will get the response to a request, or None if that fails."""
        answers: list[Any] = []

        async def wait() -> None:
            try:
                answers.append(await request)
            except MadKVError:
                answers.append(None)

        Deferred.fromCoroutine(wait())
        return answers

    def _answer(self, request: Awaitable[Any]) -> Any:
        answers = self._ask(request)
        self._until(lambda: "" if answers else "a request neither ends nor times out")
        return answers[0]


class SpreadReplacementSimulation(ReplacementSimulation, SpreadDamageSimulation):
    """A run of `SpreadDamageSimulation` that may go on with a replacement."""

    replacement_chance = 1.0
    """Many of these stores cannot spare a machine, because they are too small or have lost one."""

    def _operate(self, operator: Peers) -> None:
        if not self._is_replacing:  # It would remove the drained machine without asking whether it is needed.
            super()._operate(operator)

    def _join_after_removal(self, number: int) -> None:
        # The new machine may get this number. A group that has not exchanged the old voter yet then drops it as it
        # drops a lost disk, before it promotes the standby.
        for replica in [each for host in self.hosts for each in host.replicas]:
            voters = replica.replica.core.configuration.voters
            self._checks.damaged |= {(replica.group, voter) for voter in voters if voter.replica == number}
        super()._join_after_removal(number)

    def _check_leader(self, replica: ReplicaHost) -> None:
        # If a rebuild and the removal overlap, the third replica may be the sole voter until the others have caught up.
        case = self._damaged
        members = replica.replica.core.configuration.members
        is_retired = case is not None and case.group == replica.group and case.member not in members
        self._check_group(replica, may_shrink=replica.group == "m" or self._has_sole_voter or is_retired)
