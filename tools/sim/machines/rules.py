"""Asserts the rules of `tools.sim.rules` on the replicas of simulated machines, and aims faults at their messages."""

from collections.abc import Callable, Sequence
from random import Random
from weakref import WeakKeyDictionary

from madkv.node.replica_host import ReplicaHost
from madkv.raft.configuration import Configuration
from madkv.raft.messages import Message
from tools.sim.faults.aim import Aim
from tools.sim.machines.hosts import Host
from tools.sim.machines.storage import MachineStore
from tools.sim.rules.driver import Requests
from tools.sim.rules.referee import Referee


class Referees:
    """One referee for each group of a store."""

    def __init__(self, rng: Random, strike: Callable[[str, Host], None]) -> None:
        """`strike` is called with an awaited occasion, and the host whose message offers it."""
        self.aim = Aim(rng)
        self._strike = strike
        self._cluster = ""
        # By name and first configuration, because a cancelled split's target and its successor have the same name.
        self._groups: dict[tuple[str, Configuration], Referee] = {}
        self._replicas = WeakKeyDictionary[ReplicaHost, Referee]()

    def observe(self, host: Host, replica: ReplicaHost, first: Configuration) -> None:
        """Follow a replica that is about to start. `first` is its group's first configuration."""
        self._cluster = self._cluster or replica.links.cluster
        if host.is_clone or replica.links.cluster != self._cluster:
            # A clone cannot keep its original's later promises. A forced cluster has changed its members by itself.
            return
        referee = self._groups.setdefault((replica.group, first), Referee(replica.group))
        self._replicas[replica] = referee
        core, send, store = replica.replica.core, replica.links.send, replica.storage
        assert isinstance(store, MachineStore)
        referee.started(core, store.disk)
        Requests(f"{host} in {replica.group}", replica.replica, referee)

        def sending(messages: Sequence[Message]) -> None:
            for message in messages:
                referee.sent(core, message)
                if occasion := self.aim.take(message):
                    self._strike(occasion, host)
            send(messages)

        replica.links.send = sending  # type: ignore[method-assign]

    def check(self, replica: ReplicaHost) -> None:
        """Check a replica after a step of its process."""
        if replica in self._replicas and replica.replica.is_running:
            self._replicas[replica].check(replica.replica.core)
