"""Simulated groups and stores whose faults the test scripts."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from madkv.errors import MadKVError
from madkv.machine.data_directory import DataDirectory
from madkv.machine.peer_queries import Peers
from madkv.node.replica_host import ReplicaHost
from madkv.raft.configuration import Configuration
from madkv.replica.interfaces import Tuning
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import Operation
from madkv.wire import codec
from madkv.wire.transactions import Change, ReadSet, decode_verdict
from madkv.wire.two_phase import PreparedTransaction, TransactionId, encode_prepare
from madkv.wire.writes import PREPARE, PUT, single
from tools.fixtures.writes import only
from tools.scenes.scene import Scene, with_settings
from tools.sim.cluster_clients import ClientHost
from tools.sim.group import SimulatedReplica
from tools.sim.machines.hosts import Host
from tools.sim.machines.spread import SpreadSimulation
from tools.sim.reactor import Reactor
from tools.sim.world import LocalClock

SEED = 1
PAIRS = dict.fromkeys((b"a", b"b", b"m", b"n", b"o", b"z"), b"old")
"""Every scene splits them at `m`."""


class LoadedScene(Scene):
    """Three replicas with an elected leader, and a write load."""

    def __init__(self, **tuning: Any) -> None:
        usual = {"applied_per_slice": Tuning().applied_per_slice}
        super().__init__(with_settings(**{**usual, **tuning})(lambda scene: None), seed=1)
        self.group.check_states = lambda: None  # type: ignore[method-assign]  # there are thousands of pairs
        self.answers: Counter[str] = Counter()
        self._written = 0
        for machine in self.machines:
            machine.start()
        self.first = self.elect()
        self.follower = next(each for each in self.machines if each is not self.first)

    @property
    def leader(self) -> SimulatedReplica | None:
        return self.group.leader

    def replica(self, machine: SimulatedReplica) -> Replica:
        assert machine.replica is not None
        return machine.replica

    def until(self, condition: Callable[[], bool], seconds_max: float) -> None:
        assert self.run_for(seconds_max, condition), f"condition not met within {seconds_max} s"

    def put(self, keys: int, size_bytes: int) -> None:
        if (leader := self.leader) is None:
            self.answers["no leader"] += 1
            return
        self._written += 1
        put = single(PUT, b"key%05d" % (self._written % keys), b"x" * size_bytes)
        self.replica(leader).propose(put, self._answered)

    def load(self, per_second: float, keys: int, size_bytes: int) -> None:
        """Write indefinitely, in small bursts."""
        for _ in range(4):
            self.put(keys, size_bytes)
        self.world.later(4 / per_second, self.load, per_second, keys, size_bytes)

    def miss_writes(self, size_bytes: int) -> None:
        """Isolate the follower, and write 100 pairs."""
        self.cut(self.follower)
        for _ in range(100):
            self.put(100, size_bytes)
            self.run_for(0.02)
        self.run_for(2)

    def _answered(self, outcome: Any) -> None:
        self.answers[type(outcome).__name__ if isinstance(outcome, MadKVError) else "done"] += 1


class Store(SpreadSimulation):
    """Simulated machines without random faults, and one client."""

    def __init__(self) -> None:
        super().__init__(SEED)
        self._is_calm = True
        self.site.started.append(self._started)
        self._is_held: Callable[[Any], bool] = lambda operation: False
        self._held: list[Callable[[], None]] = []
        self.on_proposal: Callable[[Any], object] = lambda operation: None
        self.pause = self._run_for

    def begin(self, machines: int, **options: Any) -> None:
        self.join(new=True, **options)
        for _ in range(machines - 1):
            self.join(join=(self.hosts[0].address,))
        self.until(lambda: self._is_formed)
        addresses = [host.address for host in self.hosts]
        self.client_host = ClientHost(self.world, self.internet, 0, addresses, [], print, self.errors, print)
        self.client = self.client_host.client
        reactor = Reactor(self.internet, "10.4.0.1", LocalClock(self.world, lambda: None), lambda: None)
        self._operator = Peers(reactor, None, "")
        self.result(self.client.put_many(PAIRS))

    def join(self, **options: Any) -> None:
        self.hosts.append(host := Host(self.site, f"kv{len(self.hosts)}", self._new_ip(), ""))
        self.restart(host, **options)

    def restart(self, host: Host, **options: Any) -> None:
        assert self._start_by_hand(host, **options) is None

    def _exited(self, host: Host, why: BaseException) -> None:
        self.errors.append(AssertionError(f"{host} has exited: {why}"))

    # --- Waiting ------------------------------------------------------------------------------------------------------

    def until(self, holds: Callable[[], object], seconds: float = 30) -> None:
        self._until(lambda: "" if holds() else "the scene is stuck", seconds)

    def result(self, work: Awaitable[Any]) -> Any:
        async def wait() -> Any:
            return await work

        results: list[Any] = []
        Deferred.fromCoroutine(wait()).addBoth(results.append)
        self.until(lambda: results)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    # --- Proposals ----------------------------------------------------------------------------------------------------

    def _started(self, place: Host, host: ReplicaHost, first: Configuration) -> None:
        replica: Any = host.replica
        propose = replica.propose

        def holding(operation: Operation, *arguments: Any, **options: Any) -> None:
            self.on_proposal(operation)
            if self._is_held(operation):
                self._held.append(lambda: propose(operation, *arguments, **options))
            else:
                propose(operation, *arguments, **options)

        replica.propose = holding

    @contextmanager
    def split_held_at(self, is_held: Callable[[Any], bool]) -> Iterator[None]:
        """Begin the split, and run the block while a leader is about to propose such an operation."""
        with self.holding(is_held):
            self.command(split=b"m")
            self.until(lambda: self._held)
            yield

    @contextmanager
    def holding(self, is_held: Callable[[Any], bool]) -> Iterator[None]:
        """Hold back such proposals until the block ends."""
        self._is_held = is_held
        yield
        self._is_held = lambda operation: False
        while self._held:
            self._held.pop(0)()

    def propose(self, group: str, operation: Any) -> Any:
        return only(self.result(result_of(self.leader(group).replica.propose, operation)))

    def prepare(self, transaction: TransactionId, key: bytes, recovery_seconds: int) -> None:
        """Prepare a write in s0, for a client that then dies."""
        value = encode_prepare(PreparedTransaction(transaction, recovery_seconds, ReadSet(), [Change(key, b"new")]))
        assert decode_verdict(self.propose("s0", single(PREPARE, key, value))).is_done

    # --- The operator -------------------------------------------------------------------------------------------------

    def _leaders(self, group: str) -> list[tuple[Host, ReplicaHost]]:
        return [(host, each) for host in self.hosts for each in host.replicas if each.group == group and each.leads]

    def leader(self, group: str) -> Any:
        self.until(lambda: self._leaders(group))
        return self._leaders(group)[0][1]

    def command(self, **fields: Any) -> None:
        self.leader("m")
        address = self._leaders("m")[0][0].address
        self.result(self._operator.call(address, codec.SPREAD, codec.fields(to="m", **fields), 5))

    def waits(self) -> str:
        """Return what the operator is told that the split or the moves wait for."""
        self.leader("m")
        process = self._leaders("m")[0][0].process
        assert process is not None
        (manager,) = [node for node in process.nodes if node.serving is not None and node.serving.host.group == "m"]
        return ", ".join(manager.serving.service.handlers.spreader.facts(for_operator=True).get("waits", ()))

    @property
    def is_split(self) -> bool:
        return b"m" in self._state.spread.splits

    def finish_split(self, seconds: float = 30) -> None:
        self.until(lambda: self.is_split, seconds)
        self.until(lambda: self.leader(f"s{self._state.owner_of(b'm')}").fsm.ownership.ranges)

    def split(self) -> None:
        self.command(split=b"m")
        self.finish_split()

    def pairs(self) -> dict[bytes, bytes]:
        return dict(self.result(self.client.scan(b"a", b"zz")))

    def holders(self) -> list[int]:
        """Return the numbers of the machines that have a store of s0."""
        return [at for at, host in enumerate(self.hosts) if 0 in DataDirectory(host.root).partitions(with_store=True)]
