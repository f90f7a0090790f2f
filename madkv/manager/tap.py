"""`twistd madkv-manager`: the manager's options and node.

With an empty directory, a manager first discovers its peers (`bootstrap`), and creates its store with the configuration
that they agree on. Otherwise it rejoins its group immediately. The leader initialises the cluster with its command-line
settings, and from then on every manager checks its own settings against those. The leader also reconfigures the
managers' group when a disk is replaced.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.application.service import IService
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionClosed
from twisted.internet.interfaces import IDelayedCall
from twisted.python import usage

from madkv.addresses import Address, parse_addresses, show_address
from madkv.errors import MadKVError, Rejected, UnknownCommand, shown
from madkv.limits import REPLICAS_MAX
from madkv.manager.address_order import SLOW, Place
from madkv.manager.bootstrap import Bootstrap, IntroduceRequest, IntroduceResponse
from madkv.manager.cluster_state import VOTERS_MAX, ClusterState, cluster_id
from madkv.manager.former_clusters import FormerClusters
from madkv.manager.initial_ranges import initial_ranges
from madkv.manager.logged_state import LoggedState
from madkv.manager.placement import ClusterFSM
from madkv.manager.registrar import Registrar, new_cluster_advice
from madkv.manager.rights_keeper import RightsKeeper
from madkv.manager.service import LocalCA, ManagerFactory
from madkv.node.daemon import daemon
from madkv.node.node import Node
from madkv.node.options import COMMON_OPTIONS, NodeOptions, Setup, usage_errors
from madkv.node.reactor import installed_reactor
from madkv.node.replica_host import ReplicaHost
from madkv.node_id import parse_node
from madkv.partitions import MANAGERS
from madkv.raft.configuration import Configuration, Member
from madkv.replica.interfaces import FSM
from madkv.rights import OPEN
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.settings import Settings, check_group_size
from madkv.state.operations import FillManager, Found, Operation
from madkv.storage.overlay import OverlaidPairs
from madkv.wire import codec
from madkv.wire.boxes import Box

POLL_SECONDS = 0.3
"""The reconciliation interval while the settings or the managers' configuration may still change."""
QUIET_POLL_SECONDS = 3.0
"""The interval once the cluster is bootstrapped and the managers' group has its target configuration."""
PROBE_SECONDS_MAX = 0.5
"""How long a probed server may take to accept a connection, and again to identify itself. Another server's registration
waits for the probe.
"""


class Options(NodeOptions):
    """The manager's command-line options."""

    program = "madkv-manager"

    synopsis = "[options]"
    longdesc = (
        "A MadKV cluster manager: servers register with it, and clients fetch the partition map from it. With "
        "--replica it is one of several, all of which are needed to bootstrap; afterwards a majority is enough. "
        "--server-rf, --splits and the number of --servers cannot change after the first start."
    )
    optParameters = [
        ["servers", "s", None, "HOST:PORT of each server, as clients reach them, separated by commas: the replicas of "
                               "partition 0 in the order of their numbers, then those of partition 1, and so on."],
        ["server-rf", "f", "1", "Replicas per partition: 1, 3, 5, 7 or 9."],
        ["splits", None, None, "Keys at which partitions 1, 2, ... start, separated by commas; by default each gets "
                               "an equal share of each family of common keys."],
        ["man-port", "m", "3666", "Port for servers and clients."],
        ["replica", "r", None, "This manager's number, starting at 0; omit it for a single manager."],
        ["p2p-port", None, None, "Port for the other managers, if it is not --man-port."],
        ["peers", None, "none", "HOST:P2P_PORT of the managers in the order of their numbers, with or without this "
                                "one, or none."],
        *COMMON_OPTIONS,
    ]  # fmt: skip

    def postOptions(self) -> None:
        """Validate all values, so that a usage error is reported in one line."""
        super().postOptions()
        for name, what in (("servers", "the addresses of the servers"), ("backer", "the data directory")):
            if not self[name]:
                raise usage.UsageError(f"--{name} is required: {what}")
        rf = self.number("server-rf", 1, REPLICAS_MAX)
        with usage_errors("server-rf"):
            check_group_size(rf)
        setup = self["setup"] = self.setup(MANAGERS, "man-port")
        with usage_errors("peers"):
            check_group_size(len(setup.peers) + 1)
        with usage_errors("servers"):
            servers = tuple(parse_addresses(self["servers"]))
            Settings(rf, servers)
        with usage_errors("splits"):
            splits = () if self["splits"] is None else self["splits"].encode(errors="surrogateescape").split(b",")
            self["settings"] = Settings(rf, servers, tuple(splits))


class Manager(Node):
    """One manager."""

    _service: ManagerFactory

    def __init__(self, setup: Setup, settings: Settings | None, reactor: Any, joins: bytes | None = None) -> None:
        """Set up the manager. `settings` is None on a machine that joined an existing cluster.

        If the directory of such a machine is empty, the manager joins the group whose encoded initial configuration is
        `joins`.
        """
        service = ManagerFactory(reactor, setup.node.encode(), self._status)
        super().__init__(setup, service, reactor, self._introduce)
        self._settings = settings
        self._fsm = ClusterFSM()
        service.table = lambda: self._fsm.rights
        self._logged: LoggedState | None = None
        self._former = FormerClusters(reactor, self._fsm, self._probe)
        self._bootstrap: Bootstrap | None = None
        self._joins = joins
        self._has_warned = False  # about addresses in --servers that differ from the cluster's
        self._next_reconcile: IDelayedCall | None = None
        self.observe_state: Callable[[ClusterState], None] = lambda state: None
        """Called with the cluster state at each reconciliation."""

    def serve_ca(self, ca: LocalCA) -> None:
        """Serve the requests for this machine's CA, and tell it of each rights table."""
        self._service.ca, self._fsm.rights_changed = ca, ca.table_changed

    # --- Lifecycle ----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Start the node. With an empty directory, start bootstrapping."""
        super().startService()
        if self._directory.is_new and self._joins is not None:
            self._decided(Configuration.decode(self._joins))
        elif self._directory.is_new:
            assert self._settings is not None
            member = Member(self.setup.number, self._directory.identity.disk)
            bootstrap = self._bootstrap = Bootstrap(
                self.reactor,
                member,
                self._settings,
                self.setup.ports,
                self._send_introduce,
                self._decided,
                self._refused,
            )
            bootstrap.start()

    async def close(self) -> None:
        """Stop this manager's background tasks, then close the node."""
        if self._bootstrap is not None:
            self._bootstrap.stop()
        if self._next_reconcile is not None and self._next_reconcile.active():
            self._next_reconcile.cancel()
        self._former.stop()
        await super().close()

    def recognise_former(self, cluster: str, where: str) -> bool:
        """Return whether this is the id of a former cluster. Unlike other nodes, a manager keeps track of them."""
        return self._former.recognise(cluster, where)

    @property
    def former_clusters(self) -> frozenset[str]:
        """See `ClusterState.former`."""
        return frozenset(self._fsm.former)

    def known_addresses(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the servers' addresses. Servers know the managers' client addresses, but a manager does so only on a
        machine.
        """
        if self.setup.address is not None:
            return (self.setup.address, *map(show_address, self.address_cache.of("m"))), ()
        return (), () if self._settings is None else tuple(map(show_address, self._settings.servers))

    def create_fsm(self, pairs: OverlaidPairs) -> FSM:
        """Return the cluster state machine, which stores no key-value pairs."""
        return self._fsm

    def attach(self, host: ReplicaHost) -> None:
        """Serve requests from this replica, and start periodic reconciliation."""
        self._service.transfer_leader, self._service.raise_level = host.transfer_leader, host.level.raise_to
        self._logged = LoggedState(host, self._fsm)
        self._service.why_unavailable = self._logged.why_unavailable
        has_tls, has_own_ca = self.tls is not None, self.tls is not None and self.tls.enrol_factory is not None
        inherited = OPEN if self.tls is None else self.tls.trust.table
        self._service.keeper = RightsKeeper(host.replica, self._fsm, host.level.require, has_tls, has_own_ca, inherited)
        self._service.registrar = Registrar(
            host.replica,
            self._fsm,
            host.member,
            self._settings,
            self.setup.ports,
            self._first,
            self._probe,
            host.level.require,
            self.setup.backer,
            self._reconcile_soon,
            self._settings.servers[0] if self._settings and self.client_factory is None else None,
            self.clone_guard.exit,
        )
        self._next_reconcile = self.reactor.callLater(0, self._reconcile)

    def is_new(self) -> bool:
        """Return whether the cluster has not been bootstrapped yet."""
        return self._fsm.founded is None

    def _decided(self, first: Configuration) -> None:
        self._bootstrap = None
        self._join(cluster_id(first), first)

    def _refused(self, why: str) -> None:
        self.process.fail(Rejected(why))

    def _first(self) -> Configuration:
        """Return the managers' first configuration.

        Until `Found` is applied, this is the configuration at the start of the log, which cannot have changed yet.
        """
        assert self._host is not None
        return self._fsm.first_configurations.get(MANAGERS) or self._host.storage.configurations[0][1]

    def _probe(self, address: Address) -> Deferred[Place | str]:
        """Identify the node at an address; see `address_order.Probe`."""
        accepted: list[Address] = []
        probe = Deferred.fromCoroutine(self._node_at(address, accepted))
        return probe.addTimeout(
            2 * PROBE_SECONDS_MAX, self.reactor, lambda result, seconds: SLOW if accepted else "no answer in time"
        )

    async def _node_at(self, address: Address, accepted: list[Address]) -> Place | str:
        """Probe an address, without a timeout on the TLS handshake. Append the address to `accepted` once connected."""

        def build() -> RPCClientProtocol:
            accepted.append(address)
            return RPCClientProtocol(self.reactor, PROBE_SECONDS_MAX)

        try:
            with await dial(self.reactor, address, build, tls=self.tls, seconds=PROBE_SECONDS_MAX) as connection:
                try:
                    hello = await connection.call(codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION))
                except ConnectionClosed:
                    if connection.is_overdue:
                        return SLOW
                    raise
            node = parse_node(hello.get(b"node", b"").decode("ascii", "replace"))
        except (*CONNECTION_ERRORS, MadKVError) as error:
            return str(error).rstrip(".")
        cluster = hello.get(b"cluster", b"")
        self._former.recognise(shown(cluster), show_address(address))
        if hello.get(b"role") == b"solo" or cluster not in (b"", self._service.cluster):
            return f"{shown(hello[b'node'])} of another cluster answers there"
        return MANAGERS if node.partition is None else node.partition, node.replica or 0

    # --- Bootstrap ----------------------------------------------------------------------------------------------------

    def _send_introduce(self, peer: int, request: IntroduceRequest) -> Deferred[IntroduceResponse]:
        return Deferred.fromCoroutine(self._send_introduce_to(peer, self.setup.peers[peer], request))

    async def _send_introduce_to(self, peer: int, address: Address, request: IntroduceRequest) -> IntroduceResponse:
        build, node = partial(RPCClientProtocol, self.reactor), f"{self.setup.group}.{peer}"
        try:
            with await dial(self.reactor, address, build, tls=self.tls, node=node) as connection:
                return IntroduceResponse.read(await connection.call(codec.INTRODUCE, request.fields()))
        except UnknownCommand:
            raise MadKVError(f"{show_address(address)} is not the p2p port of a manager; see --peers") from None

    async def _introduce(self, box: Box) -> bytes:
        request = IntroduceRequest.read(box)
        if self._bootstrap is not None:
            return self._bootstrap.respond(request).fields()
        registrar = self._service.registrar
        assert registrar is not None
        return (await registrar.introduce(request)).fields()

    # --- Reconciliation -----------------------------------------------------------------------------------------------

    def leadership_changed(self) -> None:
        """Reconcile soon, but outside the replica's current step."""
        if self._next_reconcile is not None and self._next_reconcile.active():
            self._next_reconcile.reset(0)

    def _reconcile_soon(self) -> None:
        """Reconcile soon, even on a sole manager that has stopped reconciling."""
        self.observe_state(self._fsm)  # A new machine is recorded before it learns of its admission.
        if self._next_reconcile is not None and self._next_reconcile.active():
            self._next_reconcile.cancel()
        self._next_reconcile = self.reactor.callLater(0, self._reconcile)

    def _reconcile(self) -> None:
        """Check this manager's settings. As the leader, also initialise the cluster and reconfigure the managers."""
        host, settings, state = self._host, self._settings, self._fsm
        assert host is not None
        managers, known = len(self.setup.ports), len(self._first().voters)
        self._next_reconcile = self.reactor.callLater(
            POLL_SECONDS if state.founded is None else QUIET_POLL_SECONDS, self._reconcile
        )
        here = MANAGERS, host.member.replica
        others = {place: at for place, at in state.addresses.items() if place[0] == MANAGERS and place != here}
        managers_known = {f"m.{number}": address for (_, number), address in others.items()}
        self.observe_state(state)
        self.learn(managers_known, state.numbers_left(MANAGERS))
        if managers != known and settings is not None:
            self._refused(f"this manager was started with --peers for {managers} managers, not {known} as at first")
        if state.founded is not None and settings is not None:
            difference = settings.difference(state.settings, may_have_moved=True)
            if difference is None:
                self._warn_of_other_addresses(settings)
            else:
                self._refused(
                    f"this manager was started with {difference} as when the cluster was bootstrapped. "
                    f"Start it with the original options. {new_cluster_advice(self.setup.backer)}"
                )
        if host.leads:  # A new leader may not have applied all committed entries yet; the read waits for them.
            host.replica.read(b"", self._update_cluster)

    def _warn_of_other_addresses(self, settings: Settings) -> None:
        """Log once if an address in --servers differs from the one published to clients."""
        if self._has_warned:
            return
        state = self._fsm
        for place, given in settings.addresses.items():
            if state.addresses.get(place, given) != given:
                self._has_warned = True
                line = (
                    "--servers has {given} for {node}, but the cluster knows it at {known}. Clients get the new "
                    "address once {node} answers there"
                )
                known, node = show_address(state.addresses[place]), state.name_of(*place)
                self.log.info(line, given=show_address(given), node=node, known=known)
                return

    def _update_cluster(self, released: Any) -> None:
        """Propose `Found` or, after that, take one step towards the managers' target configuration."""
        host, settings = self._host, self._settings
        assert host is not None
        if isinstance(released, MadKVError):
            return
        if self._fsm.founded is None:
            if settings is not None and host.level.is_initialised(self.leadership_changed):
                assert self._service.keeper is not None
                if (closing := self._service.keeper.initial()) is not None:
                    host.replica.propose(closing, self._closed)
                else:
                    self._propose(Found(settings, self._first(), initial_ranges(settings.partitions, settings.splits)))
            return
        self._former.start_polling()
        core, wanted = host.replica.core, self._fsm.wanted(MANAGERS)
        if self._next_reconcile is not None and self._next_reconcile.active():
            is_odd, may_grow = len(wanted.voters) % 2 == 1, len(wanted.learners) > 1 and len(wanted.voters) < VOTERS_MAX
            if core.configuration != wanted or may_grow or not is_odd:
                self._next_reconcile.reset(POLL_SECONDS)
            elif len(wanted.members) == 1:
                self._next_reconcile.cancel()  # Nothing changes for a sole manager until a machine joins.
        if self._reconfigure_towards(wanted, self._fsm.numbers_left(MANAGERS)):
            return
        if core.has_stable_configuration:
            for member in sorted(core.configuration.voters):
                slot = self._fsm.slots.get((MANAGERS, member.replica))
                if slot is not None and slot.is_catching_up and slot.disk == member.disk:
                    self._propose(FillManager(*member, has_vote=True))
        if members := self._member_readiness():
            change = self._fsm.to_change(MANAGERS, members["ready"].learners, members["silent"].learners)
            if change is not None:
                self._propose(change)

    def _closed(self, outcome: object) -> None:
        """Propose `Found` as soon as the first rights table is applied."""
        if outcome is True:
            self.leadership_changed()

    def _propose(self, operation: Operation) -> None:
        """Propose an operation and ignore its outcome: the next reconciliation retries it if it is still needed."""
        assert self._host is not None
        self._host.replica.propose(operation, lambda outcome: None)

    # --- Status -------------------------------------------------------------------------------------------------------

    def _status(self) -> dict[str, Any]:
        state, host = self._fsm if self._logged is None else self._logged.latest(), self._host
        facts: dict[str, Any] = {"role": "starting", "cluster": self._service.cluster.decode()}
        if host is not None:
            facts |= host.status()
            if host.member in state.wanted(MANAGERS).learners:
                facts["standby"] = True
        if self.setup.address is not None:
            facts["machine"] = True
        if state.founded is None:
            return facts | {"waiting": "for the other managers" if host is None else "for the cluster to be founded"}
        registrar = self._service.registrar
        addresses = state.addresses if registrar is None or state is not self._fsm else registrar.addresses()
        waiting = "for its log to be committed" if self._fsm.founded is None else state.waiting_message() or ""
        facts |= {"epoch": self._fsm.epoch, "server_rf": state.settings.rf, "waiting": waiting}
        if state.settings.port_per_partition:
            facts["partition_ports"] = state.settings.partitions
        if state.former:
            facts |= {"former": sorted(state.former), "former_running": ", ".join(self._former.running)}
        facts["nodes"] = {
            state.name_of(partition, replica): {
                "disk": slot.disk.hex(),
                "state": slot.state,
                "address": show_address(address) if (address := addresses.get((partition, replica))) else "",
            }
            for (partition, replica), slot in sorted(state.slots.items())
        }
        return facts


def makeService(options: Options) -> IService:
    """Return the manager process that the options describe, without opening any file or port."""
    return daemon(Manager(options["setup"], options["settings"], installed_reactor()), options)
