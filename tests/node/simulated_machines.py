"""Machines on the simulator's reactor, with real peer links, discovery and address caches. Only the disks are fakes."""

import copy
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol

from madkv.errors import Rejected
from madkv.levels import LATEST
from madkv.limits import CONNECTIONS_MAX
from madkv.manager.manager import Manager
from madkv.model.addresses import Address, show_address
from madkv.model.partitions import MANAGERS, group_name
from madkv.model.settings import Settings
from madkv.node.dependencies import Dependencies
from madkv.node.healer import Healer
from madkv.node.node import Node
from madkv.node.setup import Setup
from madkv.node.snapshot_queue import SnapshotQueue
from madkv.raft.configuration import Configuration
from madkv.replica.disk import InlineDisk
from madkv.replica.interfaces import Tuning
from madkv.rpc.admission import Admission
from madkv.server.clustered import ClusteredServer
from madkv.storage.directory.directory import Identity
from madkv.storage.overlay import OverlaidPairs
from madkv.wire.registration import JoinRequest
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.sim.reactor import Internet, Reactor
from tools.sim.world import LocalClock, World

PORT = 3777


@attrs.define
class NodeDirectory:
    """A node's directory, with real metadata files and a fake store."""

    path: Path
    identity: Identity
    disk: FakeDisk = attrs.field(factory=FakeDisk)

    @property
    def is_new(self) -> bool:
        return self.disk.meta is None

    def join(self, cluster: str) -> None:
        self.identity = attrs.evolve(self.identity, cluster=cluster)


class SimulatedMachine:
    """A simulated host with a data directory. It also acts as the `Process` that hosts its nodes."""

    tls = tls_files = None

    def __init__(self, store: "Store", number: int, ip: str, name: str = "") -> None:
        self.store, self.number, self.ip, self.name = store, number, ip, name
        self.root = store.root / ip
        self.directories: dict[int, NodeDirectory] = {}
        for partition in (0, MANAGERS):
            node = f"{group_name(partition)}.{number}"
            (self.root / node).mkdir(parents=True)
            self.directories[partition] = NodeDirectory(self.root / node, Identity("", node, b"disk %011d" % number))
        self.first: bytes | None = None
        self.previous: Address | None = None
        self.reactor: Reactor | None = None
        self.nodes: list[Any] = []
        self._admissions: dict[Reactor | None, Admission] = {}
        self.exit_message = ""

    @property
    def admission(self) -> Admission:
        """The limits of the current process."""
        return self._admissions.setdefault(self.reactor, Admission(self.reactor, CONNECTIONS_MAX))

    @property
    def address(self) -> Address:
        return self.name or self.ip, PORT

    def start(self, *seeds: Address) -> None:
        internet = self.store.internet
        internet.names[self.name] = self.ip
        internet.dark.discard(self.ip)
        self.reactor = Reactor(internet, self.ip, LocalClock(self.store.world, lambda: None), lambda: None)
        moved_from = None if self.previous == self.address else self.previous
        self.previous, self.exit_message = self.address, ""
        setup = Setup(
            0, self.number, PORT, PORT, address=show_address(self.address), seeds=seeds, moved_from=moved_from
        )
        settings = None if self.number else Settings(1, (self.address,))
        nodes = [
            ClusteredServer(setup, self, [self.address, *seeds], may_begin_serving=None, healer=Healer),
            Manager(
                attrs.evolve(setup, partition=MANAGERS),
                self,
                settings,
                joins=self.first,
                observer=None,
                ca=None,
                healer=Healer,
            ),
        ]
        self.host(nodes)

    def host(self, nodes: list[Any]) -> None:
        """Start these nodes on fake stores."""
        assert self.reactor is not None
        self.snapshots = SnapshotQueue(self.reactor)
        self.nodes = nodes
        self.store.retired += nodes
        for node in nodes:
            self._wire(node)
        reactor = self.reactor  # The first node may end the process.
        for node in nodes:
            reactor.run(self._start, node)

    def _start(self, node: Any) -> None:
        try:
            node.startService()
        except Rejected as error:
            self.fail(error)

    def _wire(self, node: Any) -> None:
        directory = self.directories[node.setup.partition]

        def open_dependencies(first: Configuration) -> Dependencies:
            storage = FakeStorage(directory.disk, first)
            return Dependencies(storage, OverlaidPairs(storage), InlineDisk(), self.store.world.rng.randrange, Tuning())

        node.open_directory, node.open_dependencies = lambda: directory, open_dependencies

    def kill(self) -> None:
        assert self.reactor is not None
        self.reactor.kill()
        self.reactor = None

    def move(self, ip: str) -> None:
        """Change a stopped machine's IP address. Packets to the old address are dropped unless it is reused."""
        if not any(each.reactor and each.ip == self.ip for each in self.store.machines):
            self.store.internet.dark.add(self.ip)
        self.ip = ip

    def clone(self, ip: str) -> "SimulatedMachine":
        """Return a stopped machine with a copy of this one's directory."""
        clone = SimulatedMachine(self.store, self.number, ip)
        shutil.copytree(self.root, clone.root, dirs_exist_ok=True)
        for partition, mine in self.directories.items():
            theirs = clone.directories[partition]
            theirs.identity, theirs.disk = mine.identity, copy.deepcopy(mine.disk)
        clone.first, clone.previous = self.first, self.previous
        return clone

    def fail(self, error: Exception) -> None:
        self.exit_message = str(error) if isinstance(error, Rejected) else f"unexpected: {error!r}"
        if self.reactor is not None:
            self.kill()

    def leave(self, why: str) -> None:
        self.store.world.later(0, self.fail, Rejected(why))

    @property
    def hosts(self) -> list[Any]:
        """The replicas that have started."""
        return [node.serving.host for node in self.nodes if self.reactor is not None and node.has_store]


class Store:
    """A store whose machines have all joined and are voters."""

    def __init__(self, root: Path, count: int, *, named: bool = False, seed: int = 0) -> None:
        self.root, self.world = root, World(seed)
        self.internet = Internet(self.world)
        self.retired: list[Node] = []  # garbage-collecting them would run their coroutines
        self.machines = [
            SimulatedMachine(self, each, f"10.0.0.{each + 1}", f"kv{each}" * named) for each in range(count)
        ]
        if not count:
            return
        founder, *others = self.machines
        founder.start()
        self.until(lambda: bool(founder.hosts[1:]) and founder.hosts[0].fsm.ownership.epoch > 0)
        for machine in others:
            self.join(machine, founder)
        if others:
            self.until_healthy()

    def join(self, machine: SimulatedMachine, founder: SimulatedMachine) -> None:
        """Have the founder admit a machine, and start it."""
        self.internet.names[machine.name] = machine.ip
        silent = Reactor(self.internet, machine.ip, LocalClock(self.world, lambda: None), lambda: None)
        silent.listenTCP(PORT, Factory.forProtocol(Protocol))
        join, responses = JoinRequest(machine.directories[0].identity.disk, machine.address, known_level=LATEST), []
        joining = founder.nodes[1].service.handlers.machines.join(join, lambda name: None)
        Deferred.fromCoroutine(joining).addBoth(responses.append)
        self.until(lambda: bool(responses))
        silent.kill()
        machine.first = founder.hosts[1].fsm.first_configurations[MANAGERS].encode()
        machine.start(founder.address)

    def until(self, holds: Callable[[], bool], seconds: float = 30.0) -> None:
        deadline = self.world.now + seconds
        while not holds():
            assert self.world.now < deadline, f"not in time; exits: {[each.exit_message for each in self.machines]}"
            self.run(0.1)

    def run(self, seconds: float) -> None:
        over = self.world.later(seconds, lambda: None)
        while over.active():
            self.world.step()

    def until_healthy(self, *down: SimulatedMachine) -> None:
        """Wait until all machines except `down` are connected voters with a leader and a correct published address."""
        machines = [each for each in self.machines if each not in down]

        def is_healthy(machine: SimulatedMachine) -> bool:
            hosts, peers = machine.hosts, [each.number for each in machines if each is not machine]
            return (
                len(hosts) == 2
                and all(
                    host.replica.core.leader is not None
                    and len(host.replica.core.configuration.voters) == len(self.machines)
                    and all(host.links.connected.get(peer) for peer in peers)
                    for host in hosts
                )
                and all(
                    hosts[1].fsm.addresses.get((partition, each.number)) == each.address
                    for each in machines
                    for partition in (0, MANAGERS)
                )
            )

        self.until(lambda: all(map(is_healthy, machines)))
