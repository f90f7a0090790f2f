"""Simulates a playbook: `remove`, joins, `copies` and `split` run at the same time, among faults and lost machines.

Whenever the store has settled, each group must survive as many losses as its machines and copies allow. The next
permanent loss relies on that.
"""

from collections.abc import Callable, Coroutine
from typing import Any

from twisted.internet.defer import Deferred

from madkv.errors import MadKVError
from madkv.limits import VOTERS_MAX
from madkv.machine.peer_queries import Peers
from madkv.model.partitions import MANAGERS
from madkv.model.spread import REPAIR_SECONDS_MIN
from madkv.node.replica_host import ReplicaHost
from madkv.wire import codec
from tools.sim.machines.hosts import Host
from tools.sim.machines.simulation import Faults
from tools.sim.machines.spread import CUTS, SETTLED_SECONDS_MAX, SpreadSimulation

HOSTS_MAX, STAYING_MIN = 7, 3
RETRY_SECONDS = 0.2
MUST_HAPPEN = tuple(
    f"machines: {each}" for each in ("overlapping removals", "lost in a playbook", "returned", "disk full")
)


class PlaybookSimulation(SpreadSimulation):
    """A run of `SpreadSimulation` in which each command has an operator of its own."""

    founding_counts = (3, 4, 5, 5, 5, 6)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._commands: list[str] = []  # those that are running
        self._leaving: set[Host] = set()
        self._lost: set[Host] = set()  # they are members until they are removed
        self._may_spread = self.world.rng.random() < 0.8

    def _operate(self, operator: Peers) -> None:
        self._operator = operator

    def _grow(self) -> None:
        rng = self.world.rng
        commands: Faults = {self._remove: 5, self._join: 3}
        commands |= {self._copies: 2, self._split: 2} if self._may_spread else {}
        faults: Faults = {self._crash: 3, self._crash_all: 1, self._cut_off: 3, self._heal: 2, self._fill_disk: 3}
        if self._may_spread and rng.random() < 0.6:
            self._copies()
        for _ in range(rng.choice((1, 2, 2))):
            self._is_calm = False
            self._call(10**6)
            for _ in range(rng.choice((2, 3, 4))):
                self._inject(commands)
                if rng.random() < 0.25:
                    self._inject(faults)
                self._run_for(rng.choice((0, 0.01, 0.05, 0.3, 1)))
            self._call(1)
            if self._lost or rng.random() < 0.4:
                self._lose_machines()

    # --- Commands -----------------------------------------------------------------------------------------------------

    def _begin(self, name: str, command: Coroutine[Any, Any, Any]) -> None:
        self._note("command", name)
        self._commands.append(name)
        Deferred.fromCoroutine(command).addCallbacks(lambda _: self._commands.remove(name), self._failed)

    async def _pause(self) -> None:
        over = Deferred[None]()
        self.world.later(RETRY_SECONDS, over.callback, None)
        await over

    async def _send(self, command: bytes, is_needed: Callable[[], bool] = lambda: True, **fields: Any) -> None:
        """Repeat a request until the managers accept it, or until it is no longer needed."""
        while is_needed():
            if leaders := [host for host in self.hosts for each in host.replicas if each.group == "m" and each.leads]:
                try:
                    await self._operator.call(leaders[-1].address, command, codec.fields(to="m", **fields), 2)
                    return
                except MadKVError as error:
                    self._note("refused", error)
            await self._pause()

    def _join(self) -> None:
        if len(self.hosts) < HOSTS_MAX:
            self._add_host()

    def _split(self) -> None:
        if len(self._cuts) < 2 and not self._lost:  # The new partition may need that machine.
            self._cuts.append(key := self.world.rng.choice([each for each in CUTS if each not in self._cuts]))
            self._begin(f"split {key!r}", self._send(codec.SPREAD, split=key))

    def _copies(self) -> None:
        copies = self.world.rng.choice((3, 3, 5))
        self._begin(f"copies {copies}", self._send(codec.SPREAD, copies=copies, repair_seconds=REPAIR_SECONDS_MIN))

    def _remove(self) -> None:
        """Remove running machines. Beside a lost one, `madkv remove` would first check that they can be spared."""
        staying = [host for host in self._live if host.has_served and host not in self._leaving]
        if len(staying) > STAYING_MIN and not self._lost:
            if any(name.startswith("remove") for name in self._commands):
                self._note("overlapping removals", "")
            self._leaving.add(host := self.world.rng.choice(staying))
            self._begin(f"remove {host}", self._drain_and_remove(host))
            if self.world.rng.random() < 0.6:
                self._remove()

    async def _drain_and_remove(self, host: Host) -> None:
        number, self._may_shrink = self._number_of(host), True
        disk = self._state.slots[MANAGERS, number].disk

        def needs_drain() -> bool:
            state = self._state
            if host in self._lost and state.spread is not None and len(self._live) < state.spread.copies:
                return False  # The removal of a machine that is down does not wait for moves that are held up.
            is_used = any(group < state.partitions and each == number for group, each in state.slots)
            return is_used and state.spread is not None and 0 < state.spread.copies < state.group_size(MANAGERS)

        await self._send(codec.SPREAD, needs_drain, drain=number)
        while needs_drain():
            if number not in self._state.spread.draining:  # Another command has ended the drain, so this one fails.
                self._leaving.discard(host)
                return
            await self._pause()
        await self._send(codec.REMOVE, disk=disk)
        self._lost.discard(host)

    def _others(self, host: Host) -> tuple[Any, ...]:
        return tuple(each.address for each in self._live if each is not host and each not in self._leaving)

    # --- Losses -------------------------------------------------------------------------------------------------------

    def _settle(self) -> None:
        self._calm_down()
        self._until(self._why_unsettled, SETTLED_SECONDS_MAX)

    def _lose_machines(self) -> None:
        """Lose machines one after the other. A store that repairs itself within the run gets no command."""
        rng = self.world.rng
        for _ in range(rng.choice((1, 2))):
            self._settle()
            if len(self._live) < STAYING_MIN:
                return
            self._fault("lost in a playbook", host := rng.choice(self._live))
            self._gone.add(host)
            self._lost.add(host)
            self._by_hand[host] = None
            host.kill()
            if not (self._state.spread and self._state.spread.copies) or rng.random() < 0.2:
                self._join()
                self._begin(f"remove {host}", self._drain_and_remove(host))
            elif rng.random() < 0.3:
                self._run_for(REPAIR_SECONDS_MIN + rng.uniform(0, 4))
                self._fault("returned", host)
                self._gone.remove(host)
                self._lost.remove(host)
                del self._by_hand[host]
                self._start(host)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _check_leader(self, replica: ReplicaHost) -> None:
        self._check_group(replica, may_shrink=replica.group == "m" or self._may_shrink)

    def _why_unsettled(self) -> str:
        state, live = self._state, self._live
        if self._commands or self._leaving - self._gone:
            return f"{self._commands or 'a removed machine'} still runs"
        if not all(host.process and host.process.is_serving for host in live):
            return "a machine still waits"
        spread = state.spread
        if spread and (spread.splitting or set(spread.splits) != set(self._cuts)):
            return f"the store is at {spread}"
        groups = self._servers() | {"m": [each for host in live for each in host.replicas if each.group == "m"]}
        if len(groups) != state.partitions + 1:
            return f"the machines hold {sorted(groups)}"
        for name, replicas in groups.items():
            copies = spread.copies if spread and spread.copies and name != "m" else VOTERS_MAX
            members, allowed = {each.member for each in replicas}, (min(copies, len(live)) - 1) // 2
            for core in (each.replica.core for each in replicas):
                voters = core.configuration.voters
                spare = len(voters & members) - len(voters) // 2 - 1
                if spare < allowed or not core.has_stable_configuration or not members <= core.configuration.members:
                    return f"{name} survives {spare} losses, not {allowed}: it has {core.configuration} on {members}"
                wanted = state.wanted(MANAGERS if name == "m" else int(name[1:])).voters
                # With an even number, or a standby that was lost before its promotion, the group waits for a machine.
                if voters != wanted and len(wanted) % 2 and wanted - voters <= members:
                    return f"{name} has not followed the managers: it has {core.configuration}"
        return ""
