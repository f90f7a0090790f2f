"""The p2p port: it accepts connections of the group's other replicas, and of managers that introduce themselves.

peers.py describes PeerHello, and which of two replicas is wrong if they contradict each other.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall
from twisted.internet.protocol import Factory, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.addresses import show_address
from madkv.errors import (
    Busy,
    InternalError,
    InvalidArgument,
    MadKVError,
    ProtocolError,
    Rejected,
    VersionMismatch,
    shown,
)
from madkv.levels import LATEST
from madkv.limits import (
    MEMBER_CONNECTIONS_MAX,
    PEER_BOX_BYTES_MAX,
    PEER_REFUSALS_KEPT,
    REPLICAS_MAX,
    UNIDENTIFIED_BOX_BYTES_MAX,
    UNIDENTIFIED_MAX,
    UNIDENTIFIED_SECONDS_MAX,
)
from madkv.node.peers import PeerLinks
from madkv.raft.configuration import DISK_ID_BYTES, Member
from madkv.rpc.log_throttle import DeduplicatedLog, ThrottledLog
from madkv.rpc.protocol import BoxProtocol
from madkv.tls import check_claim
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, join_blob
from madkv.wire.codec import take_bytes, take_integer, take_ports
from madkv.wire.peer import decode

Introduce = Callable[[Box], Awaitable[bytes]]
"""Gets the box of an Introduce call. Returns the encoded fields of the answer, or raises a MadKVError, which the caller
gets as the answer."""


class PeerProtocol(BoxProtocol):
    """A connection on which a peer sends its messages, or a manager introduces itself."""

    box_bytes_max = UNIDENTIFIED_BOX_BYTES_MAX

    def __init__(self, factory: "PeerFactory", reactor: Any) -> None:
        super().__init__(reactor)
        self._factory = factory
        self._links: PeerLinks | None = None
        self._sender: Member | None = None
        self._stranger: IDelayedCall | None = None

    def connectionMade(self) -> None:
        """Register the connection. It must identify itself within UNIDENTIFIED_SECONDS_MAX."""
        super().connectionMade()
        self._factory.joined(self)
        self._stranger = self._clock.callLater(UNIDENTIFIED_SECONDS_MAX, self._still_a_stranger)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Forget the connection."""
        super().connectionLost(reason)
        self._factory.left(self)
        self._no_stranger()
        if self._links is not None and self._sender is not None and self._links.incoming.get(self._sender) is self:
            self._links.parted(self._sender)

    def log_closed(self, line: str) -> None:
        """Log why the connection was closed. Frequent lines are left out."""
        self._factory.closings.emit(line)

    def box_received(self, box: Box) -> None:
        """Handle a message of Raft or a call."""
        command = box.get(COMMAND)
        if command != codec.RAFT:
            self._answer(command, box)
            return
        links = self._links
        if links is None:
            raise ProtocolError("a message before PeerHello")
        try:
            data = join_blob(box, b"message")
        except InvalidArgument as error:
            raise ProtocolError(str(error)) from None
        message = decode(data or b"")
        if message.sender != self._sender:
            raise ProtocolError(f"{self._sender} has sent a message in the name of {message.sender}")
        if (
            message.to == links.member and not links.is_stopped
        ):  # A late message may be for an earlier disk of this node.
            links.receive(message)

    def _answer(self, command: bytes | None, box: Box) -> None:
        tag = box.get(ASK)
        if command is None or tag is None:
            raise ProtocolError("a box is not a call")
        if command == codec.PEER_HELLO:
            self._peer_hello(tag, box)
        elif command == codec.KNOWN_LEVEL:
            self.send(codec.answer(tag, codec.integer(b"level", LATEST)))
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

    # --- PeerHello --------------------------------------------------------------------------------------------------

    def _peer_hello(self, tag: bytes, box: Box) -> None:
        if self._sender is not None:
            raise ProtocolError("a second PeerHello")
        factory = self._factory
        links = factory.links
        replica = -1
        try:
            if links is None or links.is_stopped:
                raise Busy("it is starting" if links is None else "it is ending")
            replica, port = _check_hello(links, box, self.certified)
            disk = take_bytes(box, b"disk")
            if len(disk) != DISK_ID_BYTES:
                raise InvalidArgument(f"a disk id has {DISK_ID_BYTES} bytes; this one has {len(disk)}")
        except MadKVError as error:
            if not isinstance(error, Busy):
                factory.tell_refused(self.peer, str(error))
            self.send(codec.answer_error(tag, error))
            self.finish()
            return
        self._no_stranger()
        factory.met(self)
        self.box_bytes_max = PEER_BOX_BYTES_MAX
        descriptor: Any = getattr(self.transport, "transport", self.transport)  # with TLS, the transport below it
        descriptor.is_urgent = True  # DaemonReactor reads this
        self._links = links
        self._sender = Member(replica, disk)
        former = links.incoming.pop(self._sender, None)
        links.incoming[self._sender] = self
        if former is not None:
            former.drop("its replica has opened another one")
        theirs = [member for member in links.incoming if member.replica == replica]
        if len(theirs) > MEMBER_CONNECTIONS_MAX:
            links.parted(theirs[0]).drop("its replica has opened others, on other disks")
        self.send(codec.answer(tag, links.answer_fields()))
        host = getattr(self.transport.getPeer(), "host", "")
        links.met(self._sender, (host, port) if host else None)

    def _still_a_stranger(self) -> None:
        self._stranger = None
        self.drop(f"no PeerHello for {UNIDENTIFIED_SECONDS_MAX:g} seconds")

    def _no_stranger(self) -> None:
        if self._stranger is not None:
            self._stranger.cancel()
            self._stranger = None

    # --- Introduce --------------------------------------------------------------------------------------------------

    async def _introduce(self, tag: bytes, box: Box) -> None:
        """Answer one call at a time: the answer may have to wait for the group."""
        factory = self._factory
        assert factory.introduce is not None
        if self._stranger is not None:
            self._stranger.reset(UNIDENTIFIED_SECONDS_MAX)
        self.hold()
        try:
            try:
                if self.certified is not None:
                    check_claim(self.certified, f"m.{take_integer(box, b'replica')}")
            except Rejected as refusal:
                factory.tell_refused(self.peer, str(refusal))
                raise
            answer = codec.answer(tag, await factory.introduce(box))
        except MadKVError as error:
            answer = codec.answer_error(tag, error)
        except Exception:
            self.log.failure("an introduction failed unexpectedly")
            answer = codec.answer_error(tag, InternalError("the manager failed: see its log"))
        self.send(answer)
        self.release()


def _check_hello(links: PeerLinks, box: Box, certified: frozenset[str] | None) -> tuple[int, int]:
    """Return the replica number and the p2p port of the sender of a PeerHello.

    Raises Rejected, VersionMismatch or InvalidArgument if the sender does not belong to this group.
    """
    version = take_integer(box, b"version")
    if not 1 <= version <= LATEST:
        raise VersionMismatch(f"this replica knows format levels up to {LATEST}, the other one is of level {version}")
    cluster, group = shown(take_bytes(box, b"cluster")), shown(take_bytes(box, b"group"))
    replica, to = take_integer(box, b"replica"), take_integer(box, b"to")
    me, other = links.name_of(links.member.replica), f"{group}.{replica}"
    ports = take_ports(box, b"ports")
    check_claim(certified, other)
    if cluster != links.cluster:
        raise Rejected(
            f"{me} is of cluster {links.cluster}, {other} of cluster {cluster}; see their --backer and --peers"
        )
    if group != links.group:
        raise Rejected(f"this is {me}, but the --peers of {other} have its address for {group}.{to}")
    if replica == links.member.replica or replica >= min(len(ports), REPLICAS_MAX):
        raise Rejected(f"{me} does not have {other} of {len(ports)} replicas among its peers: see their --peers")
    if to != links.member.replica:
        raise Rejected(f"this is {me}, but the --peers of {other} have its address for {group}.{to}")
    return replica, ports[replica]


class PeerFactory(Factory):
    """Accepts connections on the p2p port. When the port is closed, so are its connections."""

    noisy = False
    log = Logger()

    def __init__(self, reactor: Any, introduce: Introduce | None = None, node: str = "a node") -> None:
        """Answer PeerHello with Busy until `attach`.

        `introduce` answers Introduce, which a manager sends at its first start; servers have none. `node` is the name
        that a client gets if it connects to this port by mistake.
        """
        self._reactor = reactor
        self.node = node
        self.introduce = introduce
        self.links: PeerLinks | None = None
        self.connections: dict[PeerProtocol, None] = {}  # ordered, so that simulations are deterministic
        self._strangers: dict[PeerProtocol, None] = {}  # connections that have not identified themselves, oldest first
        self._refusals = DeduplicatedLog(reactor, self.log, PEER_REFUSALS_KEPT)
        self.closings = ThrottledLog(reactor, self.log)
        """Logs why connections were closed. Other programs may open many."""

    def attach(self, links: PeerLinks) -> None:
        """Accept peers for this replica from now on."""
        assert self.links is None
        self.links = links

    def buildProtocol(self, addr: IAddress | None) -> PeerProtocol:
        """Return a protocol for a connection."""
        return PeerProtocol(self, self._reactor)

    def joined(self, protocol: PeerProtocol) -> None:
        """Register a connection that has not identified itself yet. If there are too many of these, close the oldest.

        A replica identifies itself at once, so clients that connect and send nothing cannot keep it out.
        """
        self.connections[protocol] = None
        if len(self._strangers) >= UNIDENTIFIED_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            self.closings.emit(f"closed the connection of {oldest.peer}: too many connections have not sent PeerHello")
            oldest.abandon()
        self._strangers[protocol] = None

    def met(self, protocol: PeerProtocol) -> None:
        """Note that a connection has identified itself."""
        self._strangers.pop(protocol, None)

    def left(self, protocol: PeerProtocol) -> None:
        """Forget a connection that was closed."""
        self.connections.pop(protocol, None)
        self._strangers.pop(protocol, None)

    def stopFactory(self) -> None:
        """Close all connections when the port is closed."""
        for protocol in list(self.connections):
            protocol.transport.abortConnection()

    def tell_refused(self, peer: str, why: str) -> None:
        """Log a refusal, unless one for the same reason was logged before."""
        self._refusals.emit(why, f"refused a connection of {peer}: {why}")
