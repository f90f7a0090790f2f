"""A cluster server: a durable replica, its registration with the managers, and the client service.

With an empty directory, a server registers until the managers return its group's initial configuration, and creates its
store from that. Otherwise it rejoins its group immediately, even without managers. Either way, it re-registers every
few seconds. Each response names the ranges that its group should own and the disks that should be members, and the
group's leader reconciles both.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from twisted.internet.threads import deferToThread

from madkv.addresses import Address, show_address
from madkv.client.api import ReactorDriver
from madkv.errors import Busy, Interrupted, NotLeader, ProtocolError, Rejected, Removed
from madkv.node.node import NO_MEMBERS, Node
from madkv.node.options import Setup
from madkv.node.replica_host import ReplicaHost
from madkv.partitions import group_name
from madkv.raft.configuration import Configuration, Member
from madkv.ranges import NOTHING, Ownership
from madkv.replica.interfaces import FSM, TICK_SECONDS
from madkv.rights import OPEN
from madkv.server.backups import Backups
from madkv.server.balancer import LeaderBalancer
from madkv.server.reachability import ReachabilityCheck
from madkv.server.registration import AGAIN_SECONDS, Assignment, Claim, Registration
from madkv.server.service import ServerFactory
from madkv.server.txn.recovery import OtherPartitions, Recovery
from madkv.state.operations import Own
from madkv.state.state_machine import StateMachine
from madkv.storage.overlay import OverlaidPairs
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.features import LEASE_LEVEL, RIGHTS_LEVEL
from madkv.wire.transactions import encode_number, token_at
from madkv.wire.writes import RAISE_TOKEN, Writes, single

HANDOVER_SECONDS_MAX = 10.0
"""How long a removed machine keeps running, so that its groups have time to replace it as a voter."""


class _Starting:
    """A placeholder for the replica until it has started.

    It responds with NotLeader rather than Busy, which would make clients wait for this server while another may be the
    leader.
    """

    last_applied = 0
    leads = False
    state_machine = SimpleNamespace(rights=OPEN)

    def not_leader(self) -> NotLeader:
        """Return the error for any request."""
        return NotLeader("this server is starting")

    def read(self, what: Any, answered: Callable[[Any], None], reader: object = None) -> None:
        """Reject the read or operation."""
        answered(self.not_leader())

    peek = propose = read


class ClusteredServer(Node):
    """A server that belongs to a cluster."""

    _service: ServerFactory

    def __init__(self, setup: Setup, managers: list[Address], reactor: Any) -> None:
        service = ServerFactory(
            reactor, _Starting(), setup.node.encode(), b"", status=self._status, ownership=self._owned
        )
        super().__init__(setup, service, reactor)
        self._managers = managers
        service.managers, service.partition = self.known_addresses()[0], setup.partition
        self._registration: Registration | None = None
        self._assignment: Assignment | None = None
        self._lacks_vote = False  # whether its disk was not yet a voter at the last check
        self._recovery: Recovery | None = None
        self._balancer: LeaderBalancer | None = None
        self._reachability = ReachabilityCheck(
            reactor, setup.node, self._transfer_leader, lambda: len(service.connections)
        )
        self._reported = NO_MEMBERS
        self._accepted_at = 0.0  # when a manager last accepted its registration
        service.may_announce_map = self._may_announce_map
        self._removed_at: float | None = None  # when it learnt that its machine was removed
        self._is_known = False  # whether a manager has accepted this server since the process started
        self.may_begin_serving: Callable[[Configuration], bool] = lambda ready: True
        """Whether a new group may take its first ranges, given its voters and its caught-up standbys."""

    # --- Lifecycle ----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Start the node and its registration."""
        super().startService()
        setup, identity = self.setup, self._directory.identity
        peers, rf = ",".join(map(show_address, setup.peers.values())), len(setup.peers) + 1
        self._registration = Registration(
            self.reactor,
            [*dict.fromkeys(filter(None, (setup.listen, *self._known_managers())))],
            Claim(
                setup.partition, setup.number, identity.disk, setup.port, setup.p2p_port or 0, peers, rf, setup.address
            ),
            identity.cluster or setup.cluster,
            self._has_vote,
            lambda: self._host is not None and self._host.leads and self._reachability.wants_probe(),
            self._accepted,
            self._rejected,
            self.tls,
            self._report,
        )
        self._registration.start()

    async def close(self) -> None:
        """Stop the registration and all backups, then close the node."""
        if self._registration is not None:
            await self._registration.stop()
        self._reachability.stop()
        if self._balancer is not None:
            self._balancer.stop()
        self._service.expirer.stop()
        if self._recovery is not None:
            await self._recovery.stop()
        if self._service.backups is not None:
            await self._service.backups.close()
        self._service.lock_waits.resolver.propose()
        await super().close()

    def create_fsm(self, pairs: OverlaidPairs) -> FSM:
        """Return a state machine that owns no keys until the managers assign some."""
        return StateMachine(pairs, first_ownership=NOTHING)

    def attach(self, host: ReplicaHost) -> None:
        """Serve clients from this replica."""
        self._service.replica, self._service.level = host.replica, host.level
        self._service.lock_waits.attach(host.fsm)
        self._service.expirer.attach(host.replica)
        self._service.watches.attach(host.replica, self._service.cluster, self.setup.group.encode())
        self._service.since_leader_contact = lambda: host.replica.core.elapsed * TICK_SECONDS
        assert isinstance(host.fsm, StateMachine)
        others = OtherPartitions(self.driver(), self._known_managers)
        self._recovery = Recovery(self.reactor, host.replica, self._service.lock_waits, self.setup.partition, others)
        self._service.backups = Backups(self.reactor, host, self._owned, self._service.lock_waits, deferToThread)
        self._balancer = LeaderBalancer(self.reactor, host, self._service.backups)
        self._service.transfer_leader, self._service.sync_rights = self._balancer.transfer_and_pin, self._sync_rights
        self._service.raise_level = host.level.raise_to

    def is_new(self) -> bool:
        """Return whether the group has never owned a range."""
        return not self._owned().epoch

    def must_be_latest(self) -> bool:
        """Return whether the store has a rights table. Below RIGHTS_LEVEL, the group would be open to every program."""
        return self._assignment is not None and self._assignment.rights is not None

    def driver(self) -> ReactorDriver:
        """Return the driver for requests to other partitions."""
        return ReactorDriver(self.reactor, self.tls_files)

    def following(self, level: int) -> Writes | None:
        """Return the write that raises the fencing token counter above any token issued by the cluster that the backup
        came from.

        The restore itself cannot do this if the group is below the required level. The entry that raises the level
        cannot do it either, because group time starts when the group is created, whereas the new token derives from
        Unix time.
        """
        owned = self._owned().ranges
        if level < LEASE_LEVEL or not owned:  # The managers may not have assigned ranges to a new group yet.
            return None
        return single(RAISE_TOKEN, owned[0].start or b"\0", encode_number(token_at(time.time())))

    def known_addresses(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the managers' addresses. The managers know the other servers."""
        return tuple(map(show_address, self._known_managers())), ()

    def _known_managers(self) -> list[Address]:
        return [*dict.fromkeys((*self._managers, *self.address_cache.of("m")))]

    def peer_hello_fields(self) -> bytes:
        """Tell peers the managers' addresses."""
        return self._service.hello_fields()

    def peer_greeted(self, answer: Box) -> None:
        """Note the managers that a peer knows."""
        assert self._registration is not None
        with suppress(ProtocolError):  # a malformed hint is no reason to drop the connection
            self._registration.heard_of.update(dict.fromkeys(codec.take_managers(answer)))

    # --- Responses from the managers ----------------------------------------------------------------------------------

    def _accepted(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self.learn(assignment.addresses, assignment.left)
        self._service.set_managers(self.known_addresses()[0])
        if self._directory.is_new and assignment.first is not None:
            self._join(assignment.cluster, assignment.first)
            self._lacks_vote = Member(self.setup.number, self._directory.identity.disk) not in assignment.first.voters
        self._is_known = True
        self._service.epoch, self._accepted_at = assignment.ownership.epoch, self.reactor.seconds()
        self._update_group()

    def _report(self) -> dict[str, Configuration | int]:
        """Return `_member_readiness`, the balancer's report and the rights table's version. Remember the first."""
        members = self._member_readiness()
        self._reported = members.get("ready", NO_MEMBERS)
        balancing = self._balancer.report() if members and self._balancer is not None else {}
        return {**members, **balancing, "rights": self._service.table().version}

    def _may_announce_map(self) -> bool:
        is_recent = self.reactor.seconds() - self._accepted_at < 2 * AGAIN_SECONDS
        return is_recent and self._host is not None and self._host.leads

    def _has_vote(self) -> bool:
        """Return whether this disk is a voter of its group in a stable configuration.

        The managers may then remove another voter, which a joint configuration could still need.
        """
        core = None if self._host is None else self._host.replica.core
        if core is None or not core.has_stable_configuration:
            return False
        if core.is_voter and self._lacks_vote:
            self.log.info("{node} has caught up, and has a vote on its new disk", node=self.display_name)
        self._lacks_vote = not core.is_voter
        return core.is_voter

    def _rejected(self, why: Exception, by_wrong_nodes: bool) -> None:
        if isinstance(why, Removed) and not self._is_handing_over():
            self.process.leave(str(why))
        elif not self._is_known:
            self.process.fail(Rejected(str(why)))
        elif self._host is not None and self._host.leads and not by_wrong_nodes:
            # This server's machine was removed, or its disk was declared lost while it was unreachable. Step down,
            # because only a leader that the managers accept can replace this replica.
            self._reachability.step_down(tuple(sorted(self._host.links.replicas)))

    def _is_handing_over(self) -> bool:
        """Return whether this removed machine should keep voting, so that its groups survive a failure meanwhile."""
        if self._removed_at is None:
            self._removed_at = self.reactor.seconds()
        is_recent = self.reactor.seconds() - self._removed_at < HANDOVER_SECONDS_MAX
        return self._is_known and is_recent and any(node.is_outgoing_voter for node in self.process.nodes)

    def leadership_changed(self) -> None:
        """Wake waiting watches. Schedule an ownership update, which must not run within the replica's current step."""
        self._service.watches.wake_all()
        self._service.expirer.wake()
        self.reactor.callLater(0, self._update_ownership)
        self.reactor.callLater(0, self._publish_leader)  # after the replica's own messages: there may be many clients
        self._reachability.reset()
        if self._recovery is not None:
            self._recovery.wake()
        if self._host is not None and self._host.leads and self._registration is not None:
            self._registration.wake()

    def _publish_leader(self) -> None:
        if self._host is not None and (leader := self._host.replica.core.leader) is not None:
            self._service.leader_news.publish(self._host.replica.core.term, leader.replica)

    async def _transfer_leader(self, replica: int) -> int:
        assert self._host is not None
        return await self._host.transfer_leader(replica)

    def _update_ownership(self, is_current: bool = False) -> None:
        """As the leader, propose the group's rights table and ranges. A stale assignment is harmless: versions and
        epochs only increase.
        """
        host, assignment = self._host, self._assignment
        if host is None or assignment is None or not host.leads:
            return
        self._update_rights(assignment)
        if assignment.ownership.epoch <= self._owned().epoch:
            return
        if not self._owned().epoch and not is_current:
            # A leader that has just restarted owns nothing until it has applied its log. If it mistook its group for a
            # new one, it would raise the format level without `finish-upgrade`, and without raising the fencing token
            # counter.
            def on_read(result: object) -> None:
                if not isinstance(result, (NotLeader, Interrupted)):
                    self._update_ownership(is_current=True)

            host.replica.read(b"", on_read)
        elif self._owned().epoch or (
            host.level.is_initialised(self._update_ownership)
            and self._update_rights(assignment)  # without its table, a new group would be open to every program
            and self.may_begin_serving(self._reported)
        ):
            host.replica.propose(Own(assignment.ownership), lambda outcome: None)

    def _update_rights(self, assignment: Assignment) -> bool:
        """As the leader, propose a newer rights table. Return whether the group has it, or is too old for one."""
        table, machine = assignment.rights, self._machine
        assert machine is not None
        if table is None or table.version <= machine.rights.version or machine.level < RIGHTS_LEVEL:
            return True
        self._service.barrier.propose(table, self._update_ownership)
        return False

    async def _sync_rights(self, version: int) -> int:
        """As the leader, return the version of the group's rights table. If it is lower, fetch it, and raise Busy."""
        assert self._host is not None and self._registration is not None
        if not self._host.leads:
            raise self._host.replica.not_leader()
        await self._host.level.require(RIGHTS_LEVEL, "access control")
        if (applied := self._service.table().version) < version:
            self._registration.wake()
            raise Busy(f"its rights table has version {applied}, not {version}")
        return applied

    def _update_group(self) -> None:
        """As the leader, take one step towards the ranges and membership that the managers have just assigned.

        Call this only with a fresh assignment. An older one, such as the last that this server received as a follower,
        may name a disk that has since been declared lost.
        """
        assert self._registration is not None
        self._registration.hurry = False
        self._update_ownership()
        host, assignment = self._host, self._assignment
        if host is None or assignment is None or not host.leads:
            return
        self._reachability.answered(assignment.missed, assignment.found)
        stepped = self._reconfigure_towards(assignment.wanted, assignment.left)
        assert self._balancer is not None
        self._balancer.answered(() if stepped else assignment.preferred)
        # Poll frequently while a learner awaits promotion, or while the managers do not yet know that it has caught up
        # or been promoted. The learner then falls only slightly behind between polls.
        is_known = host.replica.core.configuration == self._reported
        is_held = not self._owned().epoch and not self.may_begin_serving(self._reported)
        self._registration.hurry = bool(stepped or assignment.missed) or not is_known or is_held

    # --- Status -------------------------------------------------------------------------------------------------------

    @property
    def _machine(self) -> StateMachine | None:
        machine = None if self._host is None else self._host.fsm
        assert machine is None or isinstance(machine, StateMachine)
        return machine

    def _owned(self) -> Ownership:
        return NOTHING if self._machine is None else self._machine.ownership

    def _status(self) -> dict[str, Any]:
        facts: dict[str, Any] = {"role": "starting", "cluster": self._service.cluster.decode()}
        facts["managers"] = self.known_addresses()[0]
        if self._host is not None and self._machine is not None:
            facts |= self._host.status()
            if self._assignment is not None and self._host.member in self._assignment.wanted.learners:
                facts["standby"] = True
            facts["leases"] = len(self._machine.leases)
            facts["expiring_keys"] = self._machine.expiring_keys
            facts["expiring_keys_max"] = self._machine.expiring_keys_max
            facts |= self._service.watches.counted
            facts["transactions"] = len(self._machine.prepared.transactions) + len(
                self._machine.prepared.commit_records
            )
            if self._recovery is not None:
                facts["transaction_seconds"] = int(self._recovery.oldest_seconds)
                facts["transaction_groups"] = ", ".join(map(group_name, self._recovery.awaited))
            facts["transaction_waits"] = len(self._service.lock_waits)
            owned = self._owned()
            facts["epoch"] = owned.epoch
            facts["ranges"] = [[each.start.decode("latin-1"), None if each.end is None else each.end.decode("latin-1")]
                               for each in owned.ranges]  # fmt: skip
        return facts
