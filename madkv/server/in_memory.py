"""The standalone server, without managers: a single-member group that keeps its pairs in memory."""

import os
import random
import time
from typing import Any

from madkv.addresses import Address, show_address
from madkv.limits import KIB
from madkv.monitor.daemon import NodeInternals
from madkv.node.node import Node
from madkv.node.options import Setup
from madkv.node.replica_host import Dependencies, ReplicaHost
from madkv.raft.bounds import Bounds
from madkv.raft.configuration import DISK_ID_BYTES, Configuration, Member
from madkv.replica.disk import InlineDisk
from madkv.replica.interfaces import FSM, Tuning
from madkv.server.service import ServerFactory
from madkv.state.state_machine import StateMachine
from madkv.storage.directory import Identity
from madkv.storage.memory import MemoryStore
from madkv.storage.volatile import VolatileStorage
from madkv.wire.transactions import encode_number, token_at
from madkv.wire.writes import RAISE_TOKEN, single

TAIL_BYTES_KEPT = 64 * KIB
"""The number of bytes of applied entries kept in memory. No peer needs them, but discarding them one by one would be
slower.
"""


def parts_in_memory(member: Member, store: MemoryStore) -> Dependencies:
    """Return the dependencies of a new group's only replica, which keeps its pairs only in `store`."""
    tuning = Tuning(bounds=Bounds(tail_bytes_kept=TAIL_BYTES_KEPT))
    return Dependencies(VolatileStorage(member), store, InlineDisk(), random.SystemRandom().randrange, tuning)


class _NoDirectory:
    """A stand-in for the Directory. As with an empty disk, each start creates a new member."""

    is_new = False
    path = None

    def __init__(self, node: str) -> None:
        self.identity = Identity("", node, os.urandom(DISK_ID_BYTES))

    def close(self) -> None:
        """Do nothing: there is no lock to release."""


class ServerInMemory(Node):
    """The standalone server."""

    _service: ServerFactory

    def __init__(self, listen: Address, reactor: Any) -> None:
        setup = Setup(0, None, listen[1], bind=listen[0])
        replica: Any = None  # `attach` sets it before the first connection
        super().__init__(setup, ServerFactory(reactor, replica, setup.node.encode(), b"", self._status), reactor)
        self.display_name = "this server"

    def open_directory(self) -> _NoDirectory:
        """Return a stand-in for the data directory."""
        return _NoDirectory(self.setup.node)

    def open_ports(self) -> None:
        """Listen for clients."""
        self._listen_on(self.setup.port, self._service)
        where: Any = self._ports[0].getHost()
        self.log.info("serving clients on {address}", address=show_address((where.host, where.port)))

    def open_dependencies(self, first: Configuration) -> Dependencies:
        """Return in-memory dependencies for the replica."""
        return parts_in_memory(Member(0, self._directory.identity.disk), MemoryStore())

    def create_fsm(self, pairs: MemoryStore) -> FSM:
        """Return a state machine that owns all keys."""
        return StateMachine(pairs)

    def attach(self, host: ReplicaHost) -> None:
        """Serve clients from this replica."""
        boot = host.member.disk
        self._service.replica, self._service.boot = host.replica, boot.hex().encode()
        self._service.lock_waits.attach(host.fsm)
        self._service.watches.attach(host.replica, boot)
        self._service.expirer.attach(host.replica)

    async def close(self) -> None:
        """Stop expiring keys, then close the node."""
        self._service.expirer.stop()
        await super().close()

    def startService(self) -> None:
        """Start the node. Its replica becomes the leader before the reactor accepts the first connection."""
        super().startService()
        assert self._host is not None
        token = encode_number(token_at(time.time()))
        # Clients and resources may still hold fencing tokens and leases from the previous run.
        self._host.replica.propose(single(RAISE_TOKEN, b"\0", token), lambda result: None)

    def internals(self) -> NodeInternals:
        """Return the internals of this node, which has no disk and no peers."""
        return NodeInternals(self._service, None if self._host is None else self._host.replica)

    def _status(self) -> dict[str, Any]:
        """Return the replica's state for Status, with the same field names as in a cluster."""
        assert self._host is not None
        replica = self._host.replica
        core, machine = replica.core, self._service.machine
        return {
            "group": self.setup.group,
            "role": core.role.value,
            "term": core.term,
            "leader": None if core.leader is None else core.leader.replica,
            "commit": core.commit_index,
            "applied": machine.last_applied,
            "last": core.log.last_index,
            "events": replica.events.recent(),
            "expiring_keys": machine.expiring_keys,
            "expiring_keys_max": machine.expiring_keys_max,
            **self._service.watches.counted,
        }
