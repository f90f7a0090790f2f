"""A running machine, which hosts one replica of every group and keeps its record up to date.

All nodes share one process and one port, unless the store has a port per partition. Each server then runs in a child
process, and only the manager runs here.
"""

from typing import TYPE_CHECKING, Any, NamedTuple

from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Rejected
from madkv.host.local_addresses import LOOPBACK
from madkv.host.os_errors import explain, explain_write
from madkv.machine.children import Child, Children
from madkv.machine.data_directory import DataDirectory, lost_node
from madkv.machine.decision import LEADERLESS_SECONDS_MAX, Action, Request, have_peers_joined
from madkv.machine.join import Joined
from madkv.machine.pipe import Poll, Start
from madkv.machine.readiness import Readiness
from madkv.manager.cluster_state import ClusterState
from madkv.manager.manager import Manager
from madkv.manager.service import LocalCA
from madkv.model.addresses import WILDCARDS, show_address
from madkv.model.partitions import MANAGERS, group_name
from madkv.model.settings import Settings, port_offset, shifted
from madkv.monitor.probes import process_not_ready
from madkv.node.node import Node
from madkv.node.options import Setup
from madkv.node.process import Issuer, Process
from madkv.raft.configuration import Configuration
from madkv.server.clustered import ClusteredServer
from madkv.storage.files import is_disk_full
from madkv.storage.machine_record import RecordFile
from madkv.tls import TLSFiles

if TYPE_CHECKING:  # at run time, the HTTP code is imported only with --http
    from madkv.monitor.starting import StartingPort

POLL_SECONDS, FULL_POLL_SECONDS = 0.02, 1.0
"""The poll intervals while waiting for the nodes to become ready, and for room on the disk."""
QUIET_SECONDS = 10.0
"""How long a new store waits for its --peers before it logs that."""


class OwnCA(NamedTuple):
    """The two sides of a machine's own CA: that of its process, and that of its manager."""

    issuer: Issuer
    keeper: LocalCA


class Machine:
    """The nodes of one machine."""

    log = Logger()

    def __init__(
        self,
        process: Process,
        directory: DataDirectory,
        file: RecordFile,
        *,
        request: Request,
        action: Action,
        files: TLSFiles | None,
        joined: Joined | None,
        ca: OwnCA | None,
    ) -> None:
        """Create the nodes, without opening any file or port.

        `action` is the outcome of the start-up decision. `ca` is None unless the machine issues its own certificates.
        """
        self._issuer = None if ca is None else ca.issuer
        self.file, self.request, self.action, self.files = file, request, action, files
        self._process = process
        self._directory = directory
        self._disk = directory.joining_disk() or b""
        record = file.record
        # A machine whose join was interrupted may not have cached any peer's address, so it also tries the addresses
        # through which it joined.
        joined_through = (*(record.join or ()), *request.peers) if self._disk else ()
        # Another store may have taken one of these addresses since then. So the servers register only with the cluster
        # that has admitted the manager.
        self._joining_cluster = directory.cluster_of(f"m.{record.number}") if self._disk else ""
        managers = list(dict.fromkeys((request.advertised, *request.join, *joined_through)))
        self._seeds = tuple(dict.fromkeys((*managers[1:], *request.peers, *record.peers.values())))
        setups = [self._setup(each) for each in range(record.partitions)]
        self.servers = [
            ClusteredServer(each, process, managers, may_begin_serving=self._may_begin_serving)
            for each in ([] if record.port_per_partition else setups)
        ]
        """The servers in this process."""
        settings = None
        if record.is_founder:
            settings = Settings.of_machine(request.advertised, record.partition_ports or 1, record.splits)
        self.manager = Manager(
            self._setup(MANAGERS),
            process,
            settings,
            joins=None if joined is None else joined.first,
            observer=self._state_observed,
            ca=None if ca is None else ca.keeper,
        )
        self.children: Children | None = None
        if record.port_per_partition:
            starts = [Start(each, managers, files, len(request.peers)) for each in setups]
            children = [Child(process, each, self._poll, former_seen=self.manager.recognise_former) for each in starts]
            self.children = Children(children, [request.log_format, *filter(None, [request.log_level])])
        self.nodes: list[Node[Any]] = [*self.servers, self.manager]
        """The nodes in start order. A server is first, as the port must be open before the manager bootstraps."""

    def _setup(self, partition: int) -> Setup:
        request, number, before = self.request, self.file.record.number, self.file.record.address
        offset = port_offset(partition) * self.file.record.port_per_partition
        _, port = address = shifted(request.advertised, offset)
        # Behind NAT, or before DNS has published its name, a machine cannot reach itself at its advertised address.
        is_indirect = request.listen is not None or request.peers or request.address[0] in WILDCARDS
        return Setup(
            partition,
            number,
            port,
            port,
            backer=self._directory.root.absolute() / f"{group_name(partition)}.{number}",
            bind=request.bind,
            address=show_address(address),
            new_disk=self._disk,
            cluster=self._joining_cluster,
            seeds=tuple(shifted(seed, offset) for seed in self._seeds if seed != request.advertised),
            moved_from=None if before == request.address else shifted(before, offset),
            listen=(request.bind or LOOPBACK, request.port) if is_indirect else None,
            port_offset=offset,
        )

    def start(self, http: "StartingPort | None") -> None:
        """Start the nodes, and take over the HTTP port. Raises MadKVError and OSError."""
        # If an earlier run found this directory to be a clone, a child would see its marker file and exit. But the
        # manager would run until then, so check for the marker first.
        if self.children is not None and (why := self._directory.why_a_copy()):
            raise Rejected(why)
        self._process.host(self.nodes, self.files, issuer=self._issuer, children=self.children)
        if http is not None and not self._process.is_stopping:
            from madkv.monitor.service import MonitorService

            MonitorService(self.nodes[0], http, self.children, Readiness(self.manager)).setServiceParent(self._process)
        if self.children is not None and not self._process.is_stopping:
            self.children.setServiceParent(self._process)

    @property
    def cluster(self) -> str:
        """The cluster's id; empty until the first node has a store."""
        return self.nodes[0].service.cluster.decode()

    async def until_serving(self) -> bool:
        """Wait until all servers are ready, and complete the record. Return False if the process shuts down first.

        Raises OSError, or Rejected if a join with --prepare has stalled. A service keeps waiting instead, because its
        vote may be needed.
        """
        progressed_at = self._process.reactor.seconds()
        warn_at, is_full = progressed_at + QUIET_SECONDS, False
        while self._process.running:  # The stores may be closed once the process stops.
            if not process_not_ready([node.internals() for node in self.nodes], self.children):
                try:
                    self._complete_record()
                    return True
                except OSError as error:
                    # A joining machine may have filled its disk while it caught up. It keeps running and retries,
                    # because its groups may already need its vote.
                    if not (self._disk and is_disk_full(error)):
                        raise
                    if not is_full:
                        self.log.warn(
                            "waiting to finish the join: {why}", why=explain_write(error, self._directory.root)
                        )
                    is_full = True
            elif self.request.peers and self.file.record.is_founder and self._process.reactor.seconds() >= warn_at:
                warn_at = float("inf")
                self.log.warn("waiting for all --peers to join and for a majority to be running")
            if self.request.prepare and self._disk:
                if not (why := self._why_stalled()):
                    progressed_at = self._process.reactor.seconds()
                elif self._process.reactor.seconds() - progressed_at >= LEADERLESS_SECONDS_MAX:
                    raise Rejected(
                        f"the machine in {self._directory.root} has not finished joining: {why}. Start it without "
                        "--prepare to keep waiting, or choose an empty --dir to join another store"
                    )
            await deferLater(self._process.reactor, FULL_POLL_SECONDS if is_full else POLL_SECONDS)
        return False

    def _why_stalled(self) -> str:
        """Return why a join cannot progress; empty if it may be catching up, or is waiting for disk space."""
        replica = self.manager.internals().replica
        if replica is None or replica.space.is_waiting:
            return ""
        if replica.core.leader is None:
            return "no leader of its store responds"
        is_registered = self._directory.cluster_of(f"s0.{self.file.record.number}")
        return "" if is_registered else "the managers have not accepted its server"

    def _complete_record(self) -> None:
        request = self.request
        self._directory.copy_address(request.address)
        self.file.update(cluster=self.cluster, address=request.address, listen=request.listen, names=request.names)
        self._directory.end_join()

    @property
    def _manager_voters(self) -> int:
        replica = self.manager.internals().replica
        return len(replica.core.configuration.voters) if replica and replica.core.has_stable_configuration else 0

    def _may_begin_serving(self, ready: Configuration) -> bool:
        listed = len(self.request.peers)
        return not listed or have_peers_joined(listed, self._manager_voters, ready)

    def _poll(self) -> Poll:
        assert self.children is not None
        manager = self.manager
        return Poll(
            self._manager_voters,
            manager.is_outgoing_voter or any(child.report.is_outgoing_voter for child in self.children.all),
            manager.former_clusters,
            bool(self.file.record.peers),
            manager.client_port.http,
        )

    def _state_observed(self, state: ClusterState) -> None:
        """Record the peers' addresses. They change rarely, so a blocking write is acceptable."""
        record = self.file.record
        peers = {number: at for (group, number), at in state.addresses.items() if group == MANAGERS}
        if peers.pop(record.number, None) is None:
            return  # This replica has not applied its own admission yet, or the machine has never had a peer.
        try:
            self.file.update(peers=peers, partitions=state.settings.partitions)
        except OSError as error:
            # A full disk is not fatal, or one join could stop every machine of a full store. The next call retries the
            # write.
            if not is_disk_full(error):
                self._process.fail(Rejected(explain(error)))
        if record.partitions < state.settings.partitions:  # Release 846bc90 did not record the partition count.
            self._process.fail(lost_node(self._directory.root, f"s{record.partitions}.{record.number}"))
