"""The operator of a simulated cluster.

The operator retires lost disks and reports nodes' new addresses to the managers, like `madkv replace-disk` and `madkv
move`.
"""

from twisted.internet import task
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectError, ConnectionClosed
from twisted.python.failure import Failure

from madkv.errors import Interrupted, NotLeader, ProtocolError, Refused, Rejected
from madkv.manager.placement import ClusterFSM
from madkv.manager.slot import Slot
from madkv.model.addresses import Address
from madkv.rpc.client import RPCClientProtocol, dial
from madkv.wire import codec
from madkv.wire.boxes import Box, field
from tools.sim.nodes import API_PORT, MAN_PORT, Node, NodeGroup
from tools.sim.reactor import Reactor
from tools.sim.world import LocalClock

HOST = "10.4.0.0"
PAUSE_SECONDS = 0.3
UNKNOWN_SECONDS = 6.0
"""Wait after a lost response, before checking whether the request took effect."""


class Operator:
    """Handles nodes that have moved, and nodes that exited because the managers expect a different disk."""

    def __init__(self, managers: NodeGroup, addresses: list[Address]) -> None:
        self._managers = managers
        self._addresses = addresses
        self._world = managers.world
        self._reactor = Reactor(managers.internet, HOST, LocalClock(self._world, lambda: None), lambda: None)
        self._replacing: set[Node] = set()
        self._moving: dict[Node, str] = {}  # nodes whose new host the managers may not know yet

    @property
    def is_idle(self) -> bool:
        """Whether the managers know the addresses of all nodes."""
        return not self._moving

    def moved(self, node: Node) -> None:
        """Report a node's new address to the managers."""
        is_reporting = node in self._moving
        self._moving[node] = node.host
        if not is_reporting:
            Deferred.fromCoroutine(self._report_address(node)).addErrback(self._failed)

    async def _report_address(self, node: Node) -> None:
        port = MAN_PORT if node.group.is_managers else API_PORT
        at = 0
        while True:
            host = node.host
            try:
                await self._ask(self._addresses[at], codec.MOVE, field(b"nodes", f"{node}={host}:{port}".encode()))
                if host == node.host:
                    break
            except Rejected:
                pass  # the node is down, or the managers cannot reach it
            except _AnswerLost, Interrupted, Refused, ConnectError, ConnectionClosed, ProtocolError:
                at = (at + 1) % len(self._addresses)
            await task.deferLater(self._reactor, PAUSE_SECONDS)
        self._world.note("told where it is", lambda: f"{node} at {host}")
        del self._moving[node]

    def ended(self, node: Node, why: str) -> None:
        """Handle a process that exited on its own. Any reason other than a pending `replace-disk` is an error."""
        if "replace-disk" not in why or "retired" in why:
            self._managers.errors.append(Rejected(f"{node} exited: {why}"))
        elif node not in self._replacing:
            self._replacing.add(node)
            Deferred.fromCoroutine(self._replace_disk(node)).addErrback(self._failed)

    def _failed(self, why: Failure) -> None:
        assert isinstance(why.value, Exception)
        self._managers.errors.append(why.value)

    async def _replace_disk(self, node: Node) -> None:
        """Retire the node's old disk, and start the node once the managers will accept a new one."""
        slot = (node.group.partition, node.number)
        disk = node.member.disk
        at = 0
        while True:
            fsm = self._stable_state()
            present = None if fsm is None else fsm.slots.get(slot)
            if fsm is not None and (present is None or present.is_vacant or present.disk == disk):
                break
            if fsm is not None:
                assert isinstance(present, Slot)
                try:
                    await self._ask(self._addresses[at], codec.REPLACE_DISK, field(b"node", str(node).encode()))
                    self._world.note("disk given up", lambda: str(node))
                    break
                except _AnswerLost, Interrupted:
                    self._world.note("answer lost", lambda: f"to replace-disk {node}")
                    await task.deferLater(self._reactor, UNKNOWN_SECONDS)
                except Rejected as error:
                    why = f"{node}: {error}"
                    self._world.note("replace-disk refused", lambda why=why: why)  # type: ignore[misc]
                except Refused as error:
                    leader = error.leader if isinstance(error, NotLeader) else None
                    at = leader if leader is not None else (at + 1) % len(self._addresses)
                except ConnectError, ConnectionClosed, ProtocolError:
                    at = (at + 1) % len(self._addresses)
            await task.deferLater(self._reactor, PAUSE_SECONDS)
        self._replacing.discard(node)
        if not node.is_up:
            node.start()

    async def _ask(self, address: Address, command: bytes, fields: bytes) -> Box:
        connection = await dial(self._reactor, address, lambda: RPCClientProtocol(self._reactor), tls=None)
        try:
            await connection.call(codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION))
            try:
                return await connection.call(command, fields)
            except ConnectionClosed:
                raise _AnswerLost from None
        finally:
            await connection.abort()

    def _stable_state(self) -> ClusterFSM | None:
        """Return the managers' state, or None if an entry in any of their logs may still change it.

        This keeps the operator from repeating a request that may still take effect.
        """
        last = 0
        for node in self._managers.nodes:
            if node.replica is not None:
                last = max(last, node.replica.core.log.last_index)
            elif node.disk_image.meta is not None:
                last = max(last, node.disk_image.meta.snapshot_index + len(node.disk_image.log))
        leader = self._managers.leader
        if leader is None or leader.replica is None or leader.replica.state_machine.last_applied < last:
            return None
        fsm = leader.replica.state_machine
        assert isinstance(fsm, ClusterFSM)
        return None if fsm.founded is None else fsm


class _AnswerLost(Exception):
    """The response was lost, so the request may or may not have taken effect."""
