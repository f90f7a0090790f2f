"""The p2p port: accepts connections from the group's other replicas, and from bootstrapping managers.

peers.py describes the PeerHello handshake, and which replica is at fault when two disagree.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IAddress, IDelayedCall
from twisted.internet.protocol import Factory, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.errors import (
    Busy,
    InternalError,
    InvalidArgument,
    MadKVError,
    ProtocolError,
    Rejected,
    Removed,
    VersionMismatch,
    shown,
)
from madkv.levels import FLOOR, LATEST
from madkv.limits import (
    AMP_VALUE_BYTES_MAX,
    MEMBER_CONNECTIONS_MAX,
    PEER_BOX_BYTES_MAX,
    PEER_REFUSALS_KEPT,
    REPLICAS_MAX,
    UNIDENTIFIED_BOX_BYTES_MAX,
    UNIDENTIFIED_MAX,
    UNIDENTIFIED_SECONDS_MAX,
)
from madkv.model.addresses import Address, show_address
from madkv.model.advice import BELOW_FLOOR, REJOIN
from madkv.node.transport.peer_link import advertised_in
from madkv.node.transport.peers import PeerLinks
from madkv.raft.configuration import Member
from madkv.rpc.log_throttle import DeduplicatedLog, ThrottledLog
from madkv.rpc.protocol import BoxProtocol, Priority
from madkv.tls import check_claim
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, field, join_blob
from madkv.wire.codec import take_bytes, take_integer, take_ports
from madkv.wire.peer import decode
from madkv.wire.registration import check_disk

SENDING_SECONDS = 0.1
"""While a message takes longer than this to arrive, the replica is told of its progress at this interval."""

_MESSAGE_HEAD = field(COMMAND, codec.RAFT) + field(b"message", b"")[:-2]
"""How the box of a Raft message begins. Two bytes of length follow, then the message, then two zeros."""
_MESSAGE_AT = len(_MESSAGE_HEAD) + 2

Introduce = Callable[[Box], Awaitable[bytes]]
"""The handler for Introduce. It returns the response's encoded fields, or raises a MadKVError, which becomes the error
response.
"""


class PeerProtocol(BoxProtocol):
    """An incoming connection that carries a peer's Raft messages or a manager's Introduce requests."""

    box_bytes_max = UNIDENTIFIED_BOX_BYTES_MAX
    carries_raft = True
    """See `madkv.rpc.node_trust`."""

    def __init__(self, factory: "PeerFactory", reactor: Any) -> None:
        super().__init__(reactor)
        self._factory = factory
        self._links: PeerLinks | None = None
        self._sender: Member | None = None
        self._hello_timeout: IDelayedCall | None = None
        self._advertised: Address | None = None  # the sender's, if it is a machine
        self._incarnation = b""
        self._reports_at: float | None = None  # when to tell the replica next, if a message is incomplete
        self._dialling_back: Deferred[None] = succeed(None)

    def connectionMade(self) -> None:
        """Register the connection. It must identify itself within UNIDENTIFIED_SECONDS_MAX."""
        super().connectionMade()
        self._factory.register(self)
        self._hello_timeout = self._clock.callLater(UNIDENTIFIED_SECONDS_MAX, self._hello_timed_out)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Unregister the connection."""
        super().connectionLost(reason)
        self._factory.unregister(self)
        self._cancel_hello_timeout()
        self._dialling_back.cancel()
        if self._links is not None and self._sender is not None and self._links.incoming.get(self._sender) is self:
            self._links.peer_disconnected(self._sender)

    def log_closed(self, line: str) -> None:
        """Log why the connection was closed, subject to throttling."""
        self._factory.close_log.emit(line)

    def dataReceived(self, data: bytes) -> None:
        """Handle the complete messages, and report the progress of one that takes long."""
        size = len(data) - _MESSAGE_AT - 2
        if (
            self._links is not None
            and 0 < size < AMP_VALUE_BYTES_MAX
            and data.startswith(_MESSAGE_HEAD + size.to_bytes(2))
            and data.endswith(b"\0\0")
            and not (self._rest or self._boxes or self._is_paused or self._handling)
        ):
            # Fast path: the data is exactly one short message, and no earlier input is waiting. It needs no box.
            try:
                self._message_received(self._links, data[_MESSAGE_AT:-2])
            except ProtocolError as error:
                self.drop(str(error))
            return
        super().dataReceived(data)
        if not self._rest or self._links is None or self._sender is None or self._links.is_stopped:
            return
        now = self._clock.seconds()
        if self._reports_at is None:
            self._reports_at = now + SENDING_SECONDS
        elif now >= self._reports_at:
            self._reports_at = now + SENDING_SECONDS
            self._links.events.peer_is_sending(self._sender)

    def box_received(self, box: Box) -> None:
        """Handle a Raft message or a request."""
        self._reports_at = None
        command = box.get(COMMAND)
        if command != codec.RAFT:
            self._handle_request(command, box)
            return
        links = self._links
        if links is None:
            raise ProtocolError("a message before PeerHello")
        try:
            data = join_blob(box, b"message")
        except InvalidArgument as error:
            raise ProtocolError(str(error)) from None
        self._message_received(links, data or b"")

    def _message_received(self, links: PeerLinks, data: bytes) -> None:
        message = decode(data)
        if message.sender != self._sender:
            raise ProtocolError(f"{self._sender} sent a message claiming to be {message.sender}")
        if message.to == links.member and not links.is_stopped:  # A late message may be for this node's previous disk.
            links.events.receive(message)

    def _handle_request(self, command: bytes | None, box: Box) -> None:
        tag = box.get(ASK)
        if command is None or tag is None:
            raise ProtocolError("a box is not a request")
        if command == codec.PEER_HELLO:
            self._peer_hello(tag, box)
        elif command == codec.KNOWN_LEVEL:
            self._known_level(tag, box)
        elif command == codec.INTRODUCE and self._factory.introduce is not None:
            Deferred.fromCoroutine(self._introduce(tag, box))
        elif command == codec.HELLO:
            here = self.transport.getHost()
            address, node = show_address((here.host, here.port)), self._factory.node
            why = f"{address} is the p2p port of {node}, for other replicas; clients connect to another port"
            self.send(codec.answer_error(tag, Rejected(why)))
            self.finish()
        else:
            self.send(
                codec.answer_error_code(tag, codec.UNHANDLED, "this port is for replicas; clients connect to another")
            )
            self.finish()

    def _known_level(self, tag: bytes, box: Box) -> None:
        links = self._factory.current_links()
        fields = codec.fields(level=LATEST, incarnation=(links and links.incarnation.id) or None)
        if b"dial_back" not in box or self._links is None or self._sender is None or self._advertised is None:
            self.send(codec.answer(tag, fields))
            return
        if not self._dialling_back.called:
            raise ProtocolError("a second dial-back request before the first was answered")

        def respond(why: str) -> None:
            self.send(codec.answer(tag, fields + codec.fields(reached=not why, why=why or None)))

        dialling = self._links.dial_back(self._sender.replica, self._advertised, self._incarnation)
        self._dialling_back = dialling.addCallbacks(respond, lambda failure: failure.trap(CancelledError))

    # --- PeerHello --------------------------------------------------------------------------------------------------

    def _peer_hello(self, tag: bytes, box: Box) -> None:
        if self._sender is not None:
            raise ProtocolError("a second PeerHello")
        factory = self._factory
        links = factory.current_links()
        replica, host = -1, getattr(self.transport.getPeer(), "host", "")
        try:
            if links is None or links.is_stopped:
                raise Busy("it is starting" if links is None else "it is shutting down")
            replica, port = _check_hello(links, box, self.certified, host)
            self._check_floor(links, box)
            disk = check_disk(take_bytes(box, b"disk"))
            rival = links.rival_fields(Member(replica, disk), box)
        except MadKVError as error:
            if not isinstance(error, Busy):
                factory.log_refused(self.peer, str(error))
            self.send(codec.answer_error(tag, error))
            self.finish()
            return
        if rival:
            factory.log_refused(self.peer, f"two processes run as {links.name_of(replica)}, on copies of one directory")
            self.send(codec.answer(tag, rival))
            self.finish()
            return
        self._cancel_hello_timeout()
        factory.identified(self)
        self.box_bytes_max = PEER_BOX_BYTES_MAX
        self.prioritise(Priority.PEER)
        self._links = links
        self._sender = Member(replica, disk)
        self._advertised, self._incarnation = advertised_in(box, host), box.get(b"incarnation", b"")
        former = links.incoming.pop(self._sender, None)
        links.incoming[self._sender] = self
        if former is not None:
            former.drop("superseded by a new connection from its replica")
        theirs = [member for member in links.incoming if member.replica == replica]
        if len(theirs) > MEMBER_CONNECTIONS_MAX:
            links.peer_disconnected(theirs[0]).drop("superseded by connections from other disks of its replica")
        self.send(codec.answer(tag, links.hello_response()))
        links.peer_connected(self._sender, [*filter(None, (self._advertised, (host, port)))] if host else [])

    def _check_floor(self, links: PeerLinks, hello: Box) -> None:
        """Refuse an older version below the floor level, whose first message would end this directory's way back.

        The check at start-up has missed it if it was down. It may also just lag. Then another replica soon makes this
        one write, and the next attempt succeeds. So the error is Busy, at which the peer keeps trying.
        """
        if take_integer(hello, b"version") < FLOOR and links.events.is_below_floor():
            self._factory.log_refused(self.peer, f"it {BELOW_FLOOR}: stop it, and upgrade it")
            raise Busy(f"it runs a newer version of MadKV, which needs format level {FLOOR}")

    def _hello_timed_out(self) -> None:
        self._hello_timeout = None
        self.drop(f"no PeerHello for {UNIDENTIFIED_SECONDS_MAX:g} seconds")

    def _cancel_hello_timeout(self) -> None:
        if self._hello_timeout is not None:
            self._hello_timeout.cancel()
            self._hello_timeout = None

    # --- Introduce --------------------------------------------------------------------------------------------------

    async def _introduce(self, tag: bytes, box: Box) -> None:
        """Handle one request at a time, since the response may have to wait for the group."""
        factory = self._factory
        assert factory.introduce is not None
        if self._hello_timeout is not None:
            self._hello_timeout.reset(UNIDENTIFIED_SECONDS_MAX)
        self.hold()
        try:
            try:
                if self.certified is not None:
                    check_claim(self.certified, f"m.{take_integer(box, b'replica')}")
            except Rejected as refusal:
                factory.log_refused(self.peer, str(refusal))
                raise
            answer = codec.answer(tag, await factory.introduce(box))
        except MadKVError as error:
            answer = codec.answer_error(tag, error)
        except Exception:
            self.log.failure("an Introduce request failed unexpectedly")
            answer = codec.answer_error(tag, InternalError("the manager failed: see its log"))
        self.send(answer)
        self.release()


def _check_hello(links: PeerLinks, box: Box, certified: frozenset[str] | None, host: str) -> tuple[int, int]:
    """Validate a PeerHello from `host`, and return the sender's replica number and p2p port.

    Raises Rejected, VersionMismatch or InvalidArgument if the sender does not belong to this group.
    """
    version = take_integer(box, b"version")
    if not 1 <= version <= LATEST:
        raise VersionMismatch(f"this replica knows format levels up to {LATEST}, the other one is at level {version}")
    cluster, group = shown(take_bytes(box, b"cluster")), shown(take_bytes(box, b"group"))
    replica, to = take_integer(box, b"replica"), take_integer(box, b"to")
    me, other = links.name_of(links.member.replica), f"{group}.{replica}"
    ports = take_ports(box, b"ports")
    check_claim(certified, other)
    if cluster != links.cluster:
        advertised = advertised_in(box, host)
        if links.events.is_former(cluster, host if advertised is None else show_address(advertised)):
            raise Removed(
                f"it has forced the new cluster {links.cluster}: keep this directory, which may have writes that the "
                f"new cluster lacks. To join it, start this machine {REJOIN}"
            )
        raise Rejected(
            f"{me} belongs to cluster {links.cluster}, {other} to cluster {cluster}; see their --backer and --peers"
        )
    if group != links.group:
        raise Rejected(f"this is {me}, but the --peers of {other} have its address for {group}.{to}")
    if replica == links.member.replica or replica >= min(len(ports), REPLICAS_MAX):
        raise Rejected(f"{me} does not have {other} of {len(ports)} replicas among its peers: see their --peers")
    if to != links.member.replica:
        raise Rejected(f"this is {me}, but the --peers of {other} have its address for {group}.{to}")
    return replica, ports[replica]


class PeerFactory(Factory):
    """The p2p port's factory. Closing the port also closes its connections."""

    noisy = False
    log = Logger()

    def __init__(
        self, reactor: Any, node: str, current_links: Callable[[], PeerLinks | None], *, introduce: Introduce | None
    ) -> None:
        """Prepare the factory. `node` is the name reported to a client that connects to this port by mistake.

        `current_links` returns None until the node's replica accepts peers, and PeerHello fails with Busy meanwhile.
        `introduce` handles a bootstrapping manager's Introduce, and is None on servers.
        """
        self._reactor = reactor
        self.node = node
        self.current_links = current_links
        self.introduce = introduce
        self.connections: dict[PeerProtocol, None] = {}  # ordered, so that simulations are deterministic
        self._unidentified: dict[PeerProtocol, None] = {}  # no PeerHello yet; oldest first
        self._refusals = DeduplicatedLog(reactor, self.log, PEER_REFUSALS_KEPT)
        self.close_log = ThrottledLog(reactor, self.log)
        """The log of closed connections, throttled because other programs may open many."""

    def buildProtocol(self, addr: IAddress | None) -> PeerProtocol:
        """Return a protocol for a connection."""
        return PeerProtocol(self, self._reactor)

    def register(self, protocol: PeerProtocol) -> None:
        """Register an unidentified connection. If there are too many, close the oldest.

        A replica identifies itself immediately, so clients that connect and send nothing cannot lock it out.
        """
        self.connections[protocol] = None
        if len(self._unidentified) >= UNIDENTIFIED_MAX:
            oldest = next(iter(self._unidentified))
            del self._unidentified[oldest]
            self.close_log.emit(
                f"closed the connection from {oldest.peer}: too many connections have not sent PeerHello"
            )
            oldest.abandon()
        self._unidentified[protocol] = None

    def identified(self, protocol: PeerProtocol) -> None:
        """Record that a connection has identified itself."""
        self._unidentified.pop(protocol, None)

    def unregister(self, protocol: PeerProtocol) -> None:
        """Unregister a closed connection."""
        self.connections.pop(protocol, None)
        self._unidentified.pop(protocol, None)

    def stopFactory(self) -> None:
        """Close all connections when the port is closed."""
        for protocol in list(self.connections):
            protocol.transport.abortConnection()

    def log_refused(self, peer: str, why: str) -> None:
        """Log a refusal, once per reason."""
        self._refusals.emit(why, f"refused a connection from {peer}: {why}")
