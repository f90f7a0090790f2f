"""Communication between machines before their nodes exist: one-shot requests, and a temporary port to serve them."""

import errno
import json
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet import error
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory

from madkv.errors import Busy, MadKVError, ProtocolError, Rejected, Removed, TLSError
from madkv.limits import UNIDENTIFIED_MAX
from madkv.machine.answers import Answer, Peer
from madkv.model.addresses import Address, parse_address, parse_addresses, show_address
from madkv.model.node_id import parse_node
from madkv.model.old_nodes import is_too_old, may_be_too_old
from madkv.model.status import Status
from madkv.node.node import ALL_ROLES, ANY_IPV4, ANY_IPV6
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.rpc.protocol import BoxProtocol
from madkv.status.query import read_status
from madkv.system.os_errors import holder_of_port
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, TLS_REQUIRED, Box, blob

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

QUERY_SECONDS_MAX = 2.0


class NoResponse(MadKVError):
    """A request failed in transit. It may or may not have been executed."""


@attrs.frozen
class Peers:
    """Sends requests to peers, using a new connection for each request."""

    reactor: Any
    tls: "Credentials | None"
    token: str
    """A random id for this process, which lets it detect that an address is its own."""

    def call(self, address: Address, command: bytes, fields: bytes, seconds_max: float) -> Deferred[Box]:
        """Return the response to a request. Fails with NoResponse, TLSError, or the error in the response."""

        def timed_out(result: object, seconds: float) -> Any:
            raise NoResponse("timed out")

        calling = Deferred.fromCoroutine(self._call(address, command, fields, seconds_max))
        return calling.addTimeout(seconds_max, self.reactor, timed_out)

    async def _call(self, address: Address, command: bytes, fields: bytes, seconds_max: float) -> Box:
        build = partial(RPCClientProtocol, self.reactor, seconds_max)
        try:
            with await dial(self.reactor, address, build, tls=self.tls, seconds=seconds_max) as connection:
                return await connection.call(command, fields)
        except error.ConnectionRefusedError:
            raise NoResponse("") from None
        except CONNECTION_ERRORS as failure:
            why = str(failure).rstrip(".")
            raise (TLSError if TLS_REQUIRED in why or "certificate" in why else NoResponse)(why) from None

    async def status(self, address: Address, group: str) -> Status:
        """Return the status of the node at an address. Raises MadKVError.

        On a shared port, `group` selects the node.
        """
        response = await self.call(address, codec.STATUS, codec.fields(to=group, starting=True), QUERY_SECONDS_MAX)
        status = read_status(codec.take_answer_blob(response, b"status"))
        if status is None:
            raise ProtocolError("its response is not a node status")
        return status

    async def query(self, addresses: Sequence[Address]) -> dict[Address, Answer]:
        """Query all addresses in parallel."""
        queries = {address: Deferred.fromCoroutine(self._query(address)) for address in addresses}
        return {address: await answer for address, answer in queries.items()}

    async def _query(self, address: Address) -> Answer:
        answer = await self._query_once(address)
        # A machine aborts handshakes when it closes its StartupPort, which looks the same as a peer without TLS.
        # So query once more before concluding that the peer is incompatible.
        return await self._query_once(address) if answer.peer is Peer.INCOMPATIBLE else answer

    async def _query_once(self, address: Address) -> Answer:
        try:
            return self._answer_in(await self.status(address, "m"), address)
        except MadKVError as failure:
            # Removed means that the peer has shut this machine out. That peer is still running, so it must not count
            # as silent, or --alone would be allowed.
            return Answer(Peer.INCOMPATIBLE if isinstance(failure, (TLSError, Removed)) else Peer.SILENT, str(failure))

    def _answer_in(self, status: Status, address: Address) -> Answer:
        if status.get("token") == self.token:
            return Answer(Peer.SELF)
        if listed := status.get("empty_among"):
            return Answer(Peer.EMPTY, peers=tuple(parse_addresses(listed)))
        if "token" in status:
            return Answer(Peer.SILENT, "it is starting", is_starting=True)
        slots = {parse_node(name): slot["address"] for name, slot in status.get("nodes", {}).items()}
        managers = {node.replica or 0: at for node, at in slots.items() if node.partition is None}
        number = status.get("leader")
        leader = None
        if managers and status.get("role") == "leader":
            leader = address
        elif number is not None and managers.get(number):
            leader = parse_address(managers[number])
        return Answer(
            Peer.NODE,
            cluster=status.get("cluster", ""),
            former=tuple(status.get("former", ())),
            leader=leader,
            unrecorded=list(managers.values()).count(""),
            machines=len(managers),
            partition_ports=status.get("partition_ports", 0),
            published=tuple(parse_address(at) for at in slots.values() if at),
            level=status.get("level", 0),
            may_be_too_old=may_be_too_old(status),
            is_too_old=is_too_old(status),
        )


class StartupPort(Factory):
    """Listens on a machine's ports until its nodes exist.

    It responds only to other starting machines, and to the probe of the managers' leader. The exception is a store that
    cannot bootstrap: no node exists that could tell clients why, so this port does.
    """

    noisy = False

    def __init__(self, reactor: Any, token: str) -> None:
        self.reactor = reactor
        self.token = token
        self.empty_among: Sequence[Address] = ()
        """This machine's --peers list while it has no store and is not joining one; otherwise empty."""
        self.expected_by = ""
        """The cluster id of the last replica that connected here expecting to find a peer."""
        self.refusal = ""
        """The reason with which Hello is refused. If it is empty, only a manager's probe gets a response."""
        self.connections: dict[BoxProtocol, None] = {}
        self._ports: dict[int, Any] = {}

    def announce_empty(self, peers: Sequence[Address]) -> None:
        """Set the --peers list that this port reports. Pass none once the machine has a store, or is joining one."""
        self.empty_among = peers

    def refuse_clients(self, why: str) -> None:
        """Set `refusal`. It must be empty during a join, because the managers' leader must find this port starting."""
        self.refusal = why

    def note_expected_by(self, cluster: str) -> None:
        """Record that a replica of this cluster has connected, expecting to find a peer here."""
        self.expected_by = cluster

    def listen(self, bind: str, port: int, tls: "Credentials | None") -> None:
        """Listen on an IP address, or on all interfaces if `bind` is empty. Idempotent. Raises Rejected."""
        if port in self._ports:
            return
        # Replicas connect as soon as the machine is admitted, and reject its temporary certificate. Those failed
        # handshakes are expected, so they are not logged.
        factory = self if tls is None else tls.listening(self, self.reactor, ALL_ROLES, logs=False)
        for interface in (bind,) if bind else (ANY_IPV6, ANY_IPV4):  # The IPv6 wildcard accepts IPv4 too.
            try:
                self._ports[port] = self.reactor.listenTCP(port, factory, interface=interface)
                return
            except error.CannotListenError as failure:
                why: Any = failure.socketError
        holder = f" by {holder_of_port(port)}" if why.errno == errno.EADDRINUSE else ""
        raise Rejected(f"cannot listen on {show_address((interface, port))}: {why.strerror}{holder}")

    async def close(self) -> None:
        """Close the open ports and their connections."""
        ports, self._ports = self._ports, {}
        for port in ports.values():
            await maybeDeferred(port.stopListening)
        for connection in list(self.connections):
            connection.abandon()

    def buildProtocol(self, addr: IAddress | None) -> "_StartupProtocol":
        """Return a protocol for a connection."""
        return _StartupProtocol(self)


class _StartupProtocol(BoxProtocol):
    box_bytes_max = 4096

    def __init__(self, port: StartupPort) -> None:
        super().__init__(port.reactor)
        self._startup_port = port

    def connectionMade(self) -> None:
        super().connectionMade()
        connections = self._startup_port.connections
        connections[self] = None
        if len(connections) > UNIDENTIFIED_MAX:
            oldest = next(iter(connections))
            del connections[oldest]
            oldest.abandon()

    def connectionLost(self, *reason: Any) -> None:
        self._startup_port.connections.pop(self, None)
        super().connectionLost(*reason)

    def box_received(self, box: Box) -> None:
        port = self._startup_port
        if box.get(COMMAND) == codec.PEER_HELLO and box.get(b"cluster", b"").isalnum():
            port.note_expected_by(box[b"cluster"].decode())
        elif box.get(COMMAND) == codec.HELLO and port.refusal:
            self.send(codec.answer_error(box.get(ASK, b""), Busy(port.refusal)))
        elif box.get(COMMAND) == codec.HELLO and b"starting" in box:  # Otherwise the probe waits for its timeout.
            self.send(codec.answer(box.get(ASK, b""), codec.fields(starting=True)))
        elif box.get(COMMAND) == codec.STATUS and b"starting" in box:
            status: Status = {"token": port.token, "empty_among": ",".join(map(show_address, port.empty_among))}
            self.send(codec.answer(box.get(ASK, b""), blob(b"status", json.dumps(status).encode())))
