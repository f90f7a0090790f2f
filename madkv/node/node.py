"""The lifecycle of a node. Managers and servers subclass it to add the services that run alongside the replica.

A node opens its directory and its ports. If the directory contains a store, the replica starts immediately. With an
empty directory, the node waits for the group's `first` configuration, on which all of the group's stores must agree.
"""

import errno
import random
import socket
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.application.service import Service
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IReactorSocket
from twisted.internet.threads import deferToThread
from twisted.logger import Logger

from madkv.addresses import Address, is_loopback, show_address
from madkv.errors import MadKVError
from madkv.limits import TRANSFER_LAG_ENTRIES_MAX
from madkv.monitor.daemon import NodeInternals
from madkv.node.address_cache import AddressCache
from madkv.node.clones import CloneGuard
from madkv.node.options import Setup
from madkv.node.peer_port import Introduce, PeerFactory
from madkv.node.peers import PeerLinks
from madkv.node.process import STOP_SECONDS_MAX, Process, is_in_background
from madkv.node.replica_host import Dependencies, ReplicaHost
from madkv.os_errors import holder_of_port
from madkv.partitions import MANAGERS
from madkv.raft.bounds import IDLE_HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import RaftCore
from madkv.raft.replacement import next_step
from madkv.replica.disk import DiskThread
from madkv.replica.interfaces import FSM, Tuning
from madkv.rpc.server import RPCServerFactory
from madkv.storage.directory import Directory, new_disk_id
from madkv.storage.durable import DurableStorage
from madkv.storage.overlay import OverlaidPairs
from madkv.tls import ROLES, name_of, roles_of
from madkv.wire.boxes import Box
from madkv.wire.features import JOINT_CONSENSUS_LEVEL
from madkv.wire.writes import Writes

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

ALL_ROLES = frozenset(ROLES)
ANY_IPV4 = "0.0.0.0"
ANY_IPV6 = "::"
LISTEN_BACKLOG = 1024
NO_MEMBERS = Configuration(frozenset())
"""A placeholder for the first configuration when the store already has one."""
SILENT_TICKS = 2 * IDLE_HEARTBEAT_TICKS
"""A learner that has been unresponsive for this long is not promoted, because every later write would then depend on a
second voter.
"""


def _jittered_tuning(draw: Callable[[int], int]) -> Tuning:
    """Return the default tuning with per-replica jitter on the flush thresholds.

    Flushing applied writes to the tables takes 100 ms or more and blocks the log. If all replicas flushed at the same
    index, the whole group would stall.
    """
    percent = 75 + draw(51)
    default = Tuning()
    return attrs.evolve(
        default,
        flush_writes=default.flush_writes * percent // 100,
        flush_bytes=default.flush_bytes * percent // 100,
        flush_rows=default.flush_rows * percent // 100,
        replay_bytes=default.replay_bytes * percent // 100,
    )


class Node(Service):
    """The base class of all nodes. Subclasses provide the state machine and manage their own services."""

    log = Logger()
    process: Process
    """The enclosing process, which the node terminates if it cannot continue."""
    clone_guard: CloneGuard

    def __init__(
        self, setup: Setup, service: RPCServerFactory, reactor: Any, introduce: Introduce | None = None
    ) -> None:
        """Prepare the node. `service` serves the client port, and `introduce` handles Introduce on the p2p port."""
        self.setup = setup
        self.display_name = setup.node
        """The node's name in messages."""
        self.reactor = reactor
        self.tls: Credentials | None = None
        self._service = service
        self.client_factory: Any = service
        """The client port's factory: the service, or a Mux over several. None if another node owns that Mux."""
        self.peer_service = PeerFactory(reactor, setup.node, self._current_links, introduce=introduce)
        self._ports: list[IListeningPort] = []
        self._is_warned = False
        self._directory: Any = None
        """A Directory or its in-memory equivalent; None until the node starts."""
        self.address_cache = AddressCache()
        self.arguments = ""
        """The addresses of other nodes on this node's command line."""
        self._host: ReplicaHost | None = None
        self._targets: dict[Member, tuple[int, int]] = {}  # (term, index) per learner; see `_has_caught_up`
        self._wanted = NO_MEMBERS  # the latest target configuration
        self._left: Collection[int] = ()
        self._wanted_term = 0  # the term in which `_wanted` and `_left` were received

    # --- For subclasses -----------------------------------------------------------------------------------------------

    def create_fsm(self, pairs: Any) -> FSM:
        """Return the state machine that the group replicates."""
        raise AssertionError("subclasses return their state machine")

    def attach(self, host: ReplicaHost) -> None:
        """Wire up the replica, which is about to start."""
        raise AssertionError("subclasses use their replica")

    def is_new(self) -> bool:
        """See `LevelPolicy`."""
        raise AssertionError("subclasses know whether their group is empty")

    def must_be_latest(self) -> bool:
        """See `LevelPolicy`."""
        return False

    def following(self, level: int) -> Writes | None:
        """See `LevelPolicy`."""
        return None

    def peer_hello_fields(self) -> bytes:
        """Return additional fields for the PeerHello response."""
        return b""

    def peer_greeted(self, response: Box) -> None:
        """Handle a peer's PeerHello response."""

    def leadership_changed(self) -> None:
        """Handle a change or loss of the group's leader. This runs inside the replica's step."""

    def recognise_former(self, cluster: str, where: str) -> bool:
        """Return whether `cluster`, which has a node running at `where`, is a former cluster of this store."""
        return False

    def known_addresses(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the locally known addresses of the managers and of the servers."""
        return (), ()

    async def close(self) -> None:
        """Transfer leadership, and close the store, the ports and every connection."""
        if self._host is not None:
            await self._host.stop()
        elif self._directory is not None:
            self._directory.close()
        # Close the ports in the same reactor iteration, or a Status request could read the closed store.
        closing = [maybeDeferred(port.stopListening) for port in self._ports]
        self._service.close_connections()
        for port_closed in closing:
            await port_closed

    # In-memory servers and simulations override these.

    def open_directory(self) -> Any:
        """Open and lock the directory. Raises MadKVError."""
        return Directory(self.setup.backer, None, self.setup.node, self.setup.new_disk or new_disk_id())

    def open_dependencies(self, first: Configuration) -> Dependencies:
        """Open the store, or create it with the group's `first` configuration. Raises MadKVError."""
        disk = DiskThread(self.reactor.callFromThread)
        draw = random.SystemRandom().randrange
        unopened = [node for node in self.process.nodes if node.setup.partition != MANAGERS and not node.has_store]
        storage = DurableStorage(self._directory, first, shares=max(1, len(unopened)))
        close_disk = partial(deferToThread, disk.close)
        return Dependencies(storage, OverlaidPairs(storage), disk, draw, _jittered_tuning(draw), close_disk=close_disk)

    # --- Lifecycle ----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Open the directory and the ports. Start the replica if there is a store."""
        super().startService()
        try:
            self._directory = self.open_directory()
        except MadKVError as error:
            self.process.refuse(str(error))
        path, has_moved = self._directory.path, self.setup.moved_from is not None
        self.clone_guard = CloneGuard(path, self._directory.identity, self.process.fail, is_suspect=has_moved)
        if why := self.clone_guard.refusal():
            self.process.refuse(why)
        self.address_cache = AddressCache(path, self.arguments)
        self.tls_files = self.process.tls_files
        self.tls = self._service.credentials = self.process.tls
        if self.tls is not None and self._directory.path is not None:
            self._directory.restrict()
        self._service.admission.connections_max = self.process.connections_max
        self.open_ports()
        if not self._directory.is_new:
            self._start_replica(NO_MEMBERS)

    def stopService(self) -> Deferred[None]:
        """Shut down within STOP_SECONDS_MAX."""
        super().stopService()
        closing: Deferred[None] = Deferred.fromCoroutine(self.close())
        closing.addTimeout(STOP_SECONDS_MAX, self.reactor, self._give_up_closing)
        closing.addErrback(lambda failure: self.log.failure("the shutdown failed", failure))
        return closing

    def _give_up_closing(self, result: object, seconds: float) -> None:
        self.log.warn("the shutdown was not complete after {seconds:g} seconds", seconds=seconds)

    @property
    def has_store(self) -> bool:
        """Return whether this node has opened its store."""
        return self._host is not None

    def _current_links(self) -> PeerLinks | None:
        return self._host.links if self._host is not None and self._host.accepts_peers else None

    def internals(self) -> NodeInternals:
        """Return the components of this node that exist so far."""
        if (host := self._host) is None:
            return NodeInternals(self._service, None, None, None, *self.known_addresses())
        return NodeInternals(self._service, host.replica, host.storage, host.links, *self.known_addresses())

    def learn(self, addresses: Mapping[str, Address], left: Collection[int] = ()) -> None:
        """Record candidate addresses of other nodes, by name. Nodes of our own group are treated as peers from now on.

        During start-up, the addresses are durable when this returns, except for peers that are already cached at
        another address. After start-up, they are written in the background. `left` lists the numbers of removed
        machines, which are forgotten once they are no longer members.
        """
        peers = {name: address for name, address in addresses.items() if name.startswith(f"{self.setup.group}.")}
        self.address_cache.record(
            {name: addresses[name] for name in addresses if name not in peers or name not in self.address_cache}
        )
        if self._host is not None:
            for name, address in peers.items():
                self._host.links.expect(int(name.partition(".")[2]), address)
            members = {member.replica for member in self._host.replica.core.configuration.members}
            for number in set(left) - members:
                self._host.links.forget(number)
                self.address_cache.forget(f"{self.setup.group}.{number}", f"m.{number}")

    def _join(self, cluster: str, first: Configuration) -> None:
        """Join a cluster with an empty directory, and start the replica."""
        assert self._directory.is_new
        try:
            self._directory.join(cluster)
        except Exception as error:
            self.process.fail(error)
        else:
            self._start_replica(first)

    def _start_replica(self, first: Configuration) -> None:
        try:
            host = self._host = ReplicaHost(self, self._directory.identity, self.open_dependencies(first))
            self._service.cluster = self._directory.identity.cluster.encode()
            self.attach(host)
            host.start()
            self.address_cache.run = lambda write: self.reactor.callInThread(
                write
            )  # a slow disk must not block the replica
        except Exception as error:  # any error is fatal: a node is useless without its replica
            self.process.fail(error)

    # --- Ports --------------------------------------------------------------------------------------------------------

    def open_ports(self) -> None:
        """Listen for clients and peers."""
        setup = self.setup
        if self.client_factory is not None:
            self._listen_on(
                setup.port if setup.listen is None else setup.listen[1] + setup.port_offset, self.client_factory
            )
        if setup.p2p_port not in (None, setup.port):  # otherwise a Mux serves both
            self._listen_on(setup.p2p_port, self.peer_service, roles_of([name_of(setup.node)]))
        where = f" of {setup.bind}" if setup.bind else ""
        self.log.info("{node} serves on port {port}{where}", node=setup.node, port=setup.port, where=where)

    def listen(self, address: Address, factory: Any, roles: frozenset[str] | None = ALL_ROLES) -> IListeningPort:
        """Listen at `address`, or exit with a one-line error.

        With TLS, the port accepts only certificates with these `roles`. If `roles` is None, the port never uses TLS;
        the operator has opted in to such a port explicitly.
        """
        host, port = address
        if roles is None:
            pass
        elif self.tls is not None:
            factory = self.tls.listening(factory, self.reactor, roles)
        elif not is_loopback(host):
            self._service.is_exposed = True
            self._warn()
        try:
            listening: IListeningPort = self.reactor.listenTCP(port, factory, LISTEN_BACKLOG, host)
        except CannotListenError as error:
            if is_in_background():
                raise  # a daemonised twistd reports the error to its parent process, and exits with 1
            why: Any = error.socketError
            holder = f" by {holder_of_port(port)}" if why.errno == errno.EADDRINUSE else ""
            self.process.refuse(f"cannot listen on {show_address(address)}: {why.strerror}{holder}")
        return listening

    def _warn(self) -> None:
        if not self._is_warned:
            self._is_warned = True
            self.log.warn(
                "{node} accepts connections from other machines without TLS, so anyone who can reach it has access: "
                "see --tls-ca, --tls-cert and --tls-key",
                node=self.display_name,
            )

    def _listen_on(self, port: int, factory: Any, roles: frozenset[str] = ALL_ROLES) -> None:
        """Listen on the --bind address, or else on all IPv4 addresses and, if available, all IPv6 addresses."""
        listening: Any = self.listen((self.setup.bind or ANY_IPV4, port), factory, roles)
        self._ports.append(listening)
        if self.setup.bind or not IReactorSocket.providedBy(self.reactor):
            return
        # IPv6 gets its own socket. A dual-stack socket would report IPv4 addresses as ::ffff:192.0.2.5, and is not
        # available on every system.
        try:
            ipv6_socket = socket.create_server((ANY_IPV6, port), family=socket.AF_INET6, backlog=LISTEN_BACKLOG)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                self.log.warn(
                    "{node} listens on port {port} over IPv4 only: another process uses that port on IPv6",
                    node=self.display_name,
                    port=port,
                )
            return
        with ipv6_socket:
            ipv6_socket.setblocking(False)
            self._ports.append(self.reactor.adoptStreamPort(ipv6_socket.fileno(), socket.AF_INET6, listening.factory))

    # --- Membership changes -------------------------------------------------------------------------------------------

    def _reconfigure_towards(self, wanted: Configuration, left: Collection[int]) -> bool:
        """As the leader, propose the next membership change towards `wanted`. Return whether there was one.

        `left` lists the numbers of removed machines.
        """
        assert self._host is not None
        self._wanted, self._left = wanted, left
        replica = self._host.replica
        core, joint = replica.core, self._host.fsm.level >= JOINT_CONSENSUS_LEVEL
        self._wanted_term = core.term
        is_outgoing = core.member in wanted.learners or (joint and core.member.replica in left)
        if core.leading is not None and core.is_voter and is_outgoing:
            # This replica is losing its vote. Transfer leadership first, so that no request waits for an election.
            candidates = sorted(core.configuration.voters & wanted.voters)  # Some may be down.
            successor = next((voter for voter in candidates if self._has_caught_up(core, voter)), None)
            if successor is None or core.leading.successor is not None:
                return False
            return replica.transfer_leadership(successor)
        step = next_step(core.configuration, wanted, partial(self._has_caught_up, core), left, joint=joint)
        if step is not None:
            replica.request_members(step)
        return step is not None

    def members_changed(self) -> None:
        """Propose the next membership change immediately, since the group may now have an even number of voters."""
        assert self._host is not None
        # A new leader that completes its predecessor's joint configuration may only know an outdated target.
        if self._wanted_term == self._host.replica.core.term:
            self._reconfigure_towards(self._wanted, self._left)

    @property
    def is_outgoing_voter(self) -> bool:
        """Whether this replica is still a voter that a joint transition must remove. Only meaningful once its machine
        has been removed.
        """
        host = self._host
        return host is not None and host.fsm.level >= JOINT_CONSENSUS_LEVEL and host.replica.core.is_voter

    def _member_readiness(self) -> dict[str, Configuration]:
        """Return the leader's membership report for the managers. A follower returns nothing.

        `ready` lists the voters and, as learners, the standbys that have caught up. It lists no voters during a
        membership change. `silent` lists the unresponsive standbys.
        """
        if self._host is None or not self._host.leads:
            return {}
        core = self._host.replica.core
        standbys = sorted(self._wanted.learners & core.configuration.learners)
        voters = core.configuration.voters if core.has_stable_configuration else frozenset()
        caught_up = frozenset(each for each in standbys if self._has_caught_up(core, each))
        silent = frozenset(each for each in standbys if _is_silent(core, each))
        return {"ready": Configuration(voters, caught_up), "silent": Configuration(frozenset(), silent)}

    def _has_caught_up(self, core: RaftCore, learner: Member) -> bool:
        """Return whether a learner is responsive and has every entry that was committed at the previous check.

        This follows the rounds in section 4.2.1 of the Raft dissertation. Requiring the current commit index would be
        too strict: under sustained writes a learner always lags slightly.
        """
        progress = core.progress.get(learner)
        if progress is None or _is_silent(core, learner):
            return False
        term, target = self._targets.get(learner, (0, 0))
        if term == core.term and progress.match_index >= target:
            # The learner may have been down since that check.
            return core.commit_index - progress.match_index <= TRANSFER_LAG_ENTRIES_MAX
        self._targets[learner] = core.term, core.commit_index
        return progress.match_index >= core.commit_index


def _is_silent(core: RaftCore, member: Member) -> bool:
    """Return whether the leader has not heard from a member recently."""
    progress = core.progress.get(member)
    return progress is not None and core.ticks - progress.heard_tick > SILENT_TICKS
