"""A replica's outgoing connection to one peer, with reconnection. peers.py describes which addresses are tried."""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.interfaces import IDelayedCall, ISystemHandle
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.errors import Busy, InvalidArgument, MadKVError, Rejected, Removed, UnknownCommand, VersionMismatch, shown
from madkv.limits import (
    CLOSE_SECONDS_MAX,
    PEER_CONNECT_SECONDS_MAX,
    PEER_HELLO_SECONDS_MAX,
    PEER_UNACKNOWLEDGED_SECONDS_MAX,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
)
from madkv.model.addresses import Address, is_loopback, parse_address, show_address
from madkv.model.backoff import Backoff
from madkv.node.transport.address_cache import AddressCache
from madkv.node.transport.clones import Incarnation
from madkv.raft.configuration import Member
from madkv.raft.messages import Message, SnapshotChunk
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.rpc.keepalive import DeadPeerDetector
from madkv.rpc.log_throttle import TransientFailureLog
from madkv.rpc.protocol import Priority, why_lost
from madkv.rpc.tcp_info import pace
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.codec import take_answer_field, take_answer_integer

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

HINTS_MAX = 4
"""The maximum number of addresses reported by other nodes that are tried for one peer."""
CHALLENGE_SECONDS_MAX = 30.0
"""How long a stalled peer whose host is up keeps its connection when another process claims its disk id."""
WORKED_SECONDS_MIN = 0.1
"""A connection that lasted this long resets the backoff. Otherwise repeated resets of single links would keep all of a
leader's links down at the same time, and cause an election.
"""


def advertised_in(hello: Box, peer_host: str) -> Address | None:
    """Return the address that a machine on `peer_host` advertises in PeerHello or its response, if it is usable."""
    try:
        address = parse_address(hello.get(b"address", b"").decode(errors="replace"))
    except InvalidArgument:
        return None
    return None if is_loopback(address[0]) and not is_loopback(peer_host) else address


class OutgoingProtocol(RPCClientProtocol):
    """A connection to a peer: the PeerHello handshake, then one-way messages."""

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor, CHALLENGE_SECONDS_MAX)
        self.disk = b""
        """The peer's disk id."""
        self.incarnation = Incarnation()
        self.outlived: Incarnation | None = None
        """The newcomer of the last `challenge` that the peer has answered.

        A newcomer is another process with the peer's disk id. The answer proves that both were running at the same
        time.
        """
        self._is_challenged = False
        self.disconnected: Deferred[str] = Deferred()
        """Fires with the reason when the connection closes."""
        self.detector: DeadPeerDetector | None = None
        self._socket: Any = None
        self._furthest_chunk = 0, 0, 0

    def note_chunk(self, chunk: SnapshotChunk) -> bool:
        """Return whether a snapshot chunk is new to this connection, rather than a retransmission."""
        earlier = self._furthest_chunk
        if not any(earlier) and self._socket is not None:
            # A chunk in one burst would overflow the queue of a long link, and TCP needs seconds to recover from that.
            pace(self._socket)
        self._furthest_chunk = max(earlier, (chunk.term, chunk.stream, chunk.offset))
        return self._furthest_chunk > earlier

    def identify(self, response: Box, now: float) -> None:
        """Record who the peer is, from its PeerHello response. Raises ProtocolError."""
        self.incarnation = Incarnation.read(response, now)
        self.disk = take_answer_field(response, b"disk")

    def connectionMade(self) -> None:
        """Start dead-peer detection."""
        super().connectionMade()
        self.prioritise(Priority.PEER)  # A long Append takes several writes, and the heartbeats queue behind it.
        if ISystemHandle.providedBy(self.transport):
            self._socket = self.transport.getHandle()
            seconds = PEER_UNACKNOWLEDGED_SECONDS_MAX
            why = f"its host has acknowledged nothing for {seconds:g} seconds"
            self.detector = DeadPeerDetector(self._clock, self._socket, seconds, partial(self.drop, why))

    def challenge(self, newcomer: Incarnation | None) -> None:
        """Ping the peer, to find out whether it is still running now that `newcomer` claims its disk id.

        If the peer answers, `outlived` is set to `newcomer`. Otherwise the connection closes.
        """

        def responded(_: Box) -> None:
            self.outlived, self._is_challenged = newcomer, False

        if not self._is_challenged:
            self._is_challenged = True
            self.call(codec.KNOWN_LEVEL, b"").addCallbacks(responded, lambda _: self.abort())
            if self.detector is not None:
                self.detector.sent()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fire `disconnected`."""
        super().connectionLost(reason)
        if self.detector is not None:
            self.detector.stop()
        if not self.disconnected.called:  # it may have been cancelled
            self.disconnected.callback(str(self._why_dropped) or why_lost(reason))


class PeerEvents(Protocol):
    """What the links report to their replica's host, and what they ask of it."""

    def receive(self, message: Message) -> None:
        """Handle a message to this member. Messages are ordered per connection."""

    def format_level(self) -> int:
        """Return the format level that peers must know."""

    def is_below_floor(self) -> bool:
        """Return whether the directory is still as an older version has left it."""

    def hello_fields(self) -> bytes:
        """Return additional fields for the PeerHello response."""

    def hello_answered(self, response: Box) -> None:
        """Handle a peer's PeerHello response."""

    def outgoing_changed(self, what: str, replica: int) -> None:
        """Handle a change of the connection to a peer: `lost` when it closes, and `back` when it is re-established."""

    def incoming_changed(self, member: Member, is_open: bool) -> None:
        """Handle the opening or closing of a peer's incoming connection."""

    def peer_is_sending(self, member: Member) -> None:
        """Handle the arrival of a part of a long message from a peer."""

    def unreachable(self) -> None:
        """Handle a link that is left without a connection."""

    def misconfigured(self, why: str) -> None:
        """Handle the rejection of this replica by a majority of its group."""

    def rival_found(self, where: str, is_older: bool) -> None:
        """Handle a peer's report that it is connected to another process with this disk id, which runs at `where`."""

    def removed(self, why: str) -> None:
        """Handle a peer that has forced a new cluster. This replica belongs to the old one, which must stop serving."""

    def is_former(self, cluster: str, where: str) -> bool:
        """Return whether the peer at `where` belongs to a former cluster of this store."""


class LinkOwner(Protocol):
    """The part of `PeerLinks` that a link uses."""

    log: Logger
    group: str
    source: str
    events: PeerEvents
    address_cache: AddressCache
    was_accepted: bool
    is_stopped: bool

    def name_of(self, replica: int) -> str: ...
    def hello_request(self, to: int) -> bytes: ...
    def hello_response_received(self, response: Box, peer_host: str) -> None: ...
    def peer_accepted(self, link: "Link", by: Member) -> None: ...
    def peer_rejected(self, replica: int, why: str) -> None: ...


@attrs.define(eq=False, slots=False, kw_only=True)
class Link:
    """A connection to one peer that is re-established whenever it is lost, until `stop`."""

    _links: LinkOwner
    _reactor: Any
    _replica: int
    _address: Address | None
    """The configured address."""
    _found: Address | None
    """The peer's last confirmed address; initially the cached one."""
    _tls: "Credentials | None"
    _guest_disk: bytes | None = None
    """The disk id of a guest. The link stops if a different disk responds, because it would otherwise displace the
    regular link to that disk.
    """

    def __attrs_post_init__(self) -> None:
        self._name = self._links.name_of(self._replica)
        self._seen_at: Sequence[Address] = ()
        """The peer's addresses according to its last incoming connection. They are cleared once an address is
        confirmed.
        """
        self._tried: list[Address] = []
        """The addresses tried since the last backoff."""
        self._hints: list[Address] = []
        """Addresses that other nodes have reported for the peer, oldest first."""
        self._was_found = self._found is not None
        """Whether the peer was reached before the last restart, which shows that the options were once correct."""
        self._is_refused = False
        """Whether the options look wrong, because the last attempt reached a different replica."""
        self._peer = self._name
        self._failures = TransientFailureLog(self._reactor, self._links.log)
        self._was_lost = self.is_stopped = False
        self._unreached_since: float | None = None  # None before `start`, and while connected
        self._backoff = Backoff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX)
        self._next_attempt: IDelayedCall | None = None
        self._running: Deferred[Any] = succeed(None)
        self.protocol: OutgoingProtocol | None = None
        """The connection, once the peer has accepted it."""
        self.disk: bytes | None = None
        """The peer's disk id on the most recent connection."""

    @property
    def addresses(self) -> list[Address]:
        """Return the peer's current address or, if disconnected, its candidate addresses, likeliest first."""
        known = [*self._cached, self._found]
        if self.protocol is None:
            known = [*self._seen_at[:-1], *known, self._address, *self._hints[-1:]]
        return [*dict.fromkeys(filter(None, known))]

    @property
    def unreached_seconds(self) -> int:
        """Return for how long this link has been trying to connect; 0 while it is connected."""
        return 0 if self._unreached_since is None else int(self._reactor.seconds() - self._unreached_since)

    @property
    def _cached(self) -> list[Address]:
        """Return the addresses that survive restarts. They belong to the member with this number, not to a guest."""
        return [] if self._guest_disk else self._links.address_cache.candidates(self._name)

    def rival_of(self, disk: bytes, newcomer: Incarnation) -> Incarnation | None:
        """Return the process that this link is connected to, if it is running alongside `newcomer` with the same disk
        id.

        Raises Busy until this is known, because after a power loss and a restart the old connection may be half-open.
        """
        protocol = self.protocol
        if protocol is None or protocol.disk != disk or protocol.incarnation == newcomer:
            return None
        if protocol.outlived == newcomer:
            return protocol.incarnation
        protocol.challenge(newcomer)
        raise Busy(f"it is still connected to another process of {self._peer}")

    def start(self) -> None:
        """Start connecting."""
        self._unreached_since = self._reactor.seconds()
        self._running = Deferred.fromCoroutine(self._keep_connected())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> Deferred[Any]:
        """Stop reconnecting. The Deferred fires once the connection is closed."""
        self.is_stopped = True
        self._running.cancel()
        return self._running

    async def _keep_connected(self) -> None:
        clock = self._reactor
        while True:
            started_at = clock.seconds()
            self._tried = []
            while (address := self._next_address()) is not None:
                self._tried.append(address)
                why = await self._connect_once(address)
                if self.is_stopped:  # `stop` cancelled the attempt, which may have reported that as a failure
                    return
                self._failures.emit(self._peer, why)
                self._links.events.unreachable()
            if not self._tried:
                self._links.events.unreachable()
                self._failures.emit(self._peer, f"looking for {self._name}: its address is not known yet")
            # The delay runs from the start of one attempt to the start of the next, however long an attempt takes.
            await self._sleep(max(0.0, started_at + self._backoff.next_seconds() - clock.seconds()))

    def _next_address(self) -> Address | None:
        """Return the next address to try, or None if all have been tried."""
        hints = [] if self._is_refused and not self._links.was_accepted else [*self._cached, self._found, *self._hints]
        known = self._address, *self._seen_at, *hints
        return next((each for each in known if each and each not in self._tried), None)

    async def _sleep(self, seconds: float) -> None:
        elapsed: Deferred[None] = Deferred(lambda _: call.cancel())
        call = self._next_attempt = self._reactor.callLater(seconds, elapsed.callback, None)
        await elapsed

    def reconnect_now(self, addresses: Sequence[Address]) -> None:
        """Skip the remaining backoff, because the peer is known to be up.

        `addresses` holds the peer's advertised address, if any, followed by the address that it connected from.
        """
        self._seen_at = addresses
        if self._next_attempt is not None and self._next_attempt.active():
            self._next_attempt.reset(0)

    def add_hint(self, address: Address) -> None:
        """Add a fallback address for the peer. It is kept even if there is a connection, which may be half-open."""
        if address not in (self._address, self._found):
            self._hints = [*(each for each in self._hints if each != address), address][-HINTS_MAX:]

    async def known_level(self) -> int:
        """Return the highest format level that the peer supports. Raises MadKVError."""
        if self.protocol is None:
            raise MadKVError("there is no connection to it")
        try:
            return take_answer_integer(await self.protocol.call(codec.KNOWN_LEVEL, b""), b"level")
        except CONNECTION_ERRORS as error:
            raise MadKVError(str(error)) from None

    async def request_dial_back(self) -> str | None:
        """Ask the connected peer to connect to this machine's advertised address.

        Return why it has not reached this process there: empty if it has, and None if it cannot try.
        Raises MadKVError and CONNECTION_ERRORS.
        """
        assert self.protocol is not None
        response = await self.protocol.call(codec.KNOWN_LEVEL, codec.fields(dial_back=True))
        if b"reached" not in response:
            return None
        return "" if response[b"reached"] == b"True" else f"{self._name}: {shown(response.get(b'why', b''), 300)}"

    def _dial(self, address: Address) -> Deferred[RPCClientProtocol]:
        return dial(
            self._reactor,
            address,
            partial(OutgoingProtocol, self._reactor),
            tls=self._tls,
            node=self._name,
            # Any address but the configured one may be an IP address that the peer connected from, while its
            # certificate lists only a host name. For those, the node's name is all that is checked.
            checks_host=address == self._address,
            seconds=PEER_CONNECT_SECONDS_MAX,
            # If the peer is down, the attempt fails only when its last address has failed, so keep this short.
            stagger_seconds=RETRY_SECONDS_MIN,
            source=self._links.source,
        )

    async def _connect_once(self, address: Address) -> str:
        """Connect, and wait until the connection closes. Return a log line with the reason."""
        self._peer, self._is_refused = f"{self._name} ({show_address(address)})", False
        try:
            # The timeout of `dial` applies to each address of a name, but not to name resolution.
            protocol: Any = await self._dial(address).addTimeout(2 * PEER_CONNECT_SECONDS_MAX, self._reactor)
            try:
                why = await self._use(protocol, address)
            except Exception:  # not `finally`: a coroutine cannot await while it is being garbage-collected
                await self._close(protocol)
                raise
            await self._close(protocol)
            return f"no connection to {self._peer}: {why}"
        except (Rejected, VersionMismatch) as error:
            self._backoff.seconds = RETRY_SECONDS_MAX
            why = f"{self._peer} refuses this replica: {error}"
            if isinstance(error, VersionMismatch):
                why += ". Upgrade it"
            if isinstance(error, Removed):
                self._links.events.removed(why)
            elif isinstance(error, Rejected) and address == self._address and not self._was_found:
                self._is_refused = True
                self._links.peer_rejected(self._replica, why)
            return why
        except UnknownCommand:  # we reached a node's client port
            return f"no connection to {self._peer}: it is not a p2p port; see --peers"
        except DeferredTimeout:
            return f"no connection to {self._peer}: no answer"
        except (*CONNECTION_ERRORS, MadKVError) as error:
            return f"no connection to {self._peer}: {error}"
        except CancelledError:
            raise
        except Exception:
            self._links.log.failure("a connection to {peer} failed unexpectedly", peer=self._peer)
            return f"no connection to {self._peer}"

    async def _use(self, protocol: OutgoingProtocol, address: Address) -> str:
        links = self._links
        hello = links.hello_request(self._replica)
        response = await protocol.call(codec.PEER_HELLO, hello).addTimeout(PEER_HELLO_SECONDS_MAX, self._reactor)
        if b"rival" in response:
            where = shown(response[b"rival"], 300)
            links.events.rival_found(where, response.get(b"is_older") == b"True")
            self._backoff.seconds = RETRY_SECONDS_MAX
            return f"it is connected to a copy of this replica at {where}; stop that one"
        protocol.identify(response, self._reactor.seconds())
        self.disk = protocol.disk
        if self._guest_disk not in (None, self.disk):
            self.is_stopped = True
            return "a different disk responded"
        self.protocol, self._found = protocol, address
        self._unreached_since = None
        self._seen_at, self._hints = (), []
        if not self._guest_disk or self._name not in links.address_cache:
            links.address_cache.record({self._name: advertised_in(response, address[0]) or address})
        links.peer_accepted(self, Member(self._replica, protocol.disk))
        links.hello_response_received(response, address[0])
        if self._was_lost:
            links.events.outgoing_changed("back", self._replica)
        self._failures.forget(self._peer)
        links.log.info("connected to {peer}", peer=self._peer)
        since = self._reactor.seconds()
        why = await protocol.disconnected
        self._was_lost = True
        links.events.outgoing_changed("lost", self._replica)
        if (lasted := self._reactor.seconds() - since) >= WORKED_SECONDS_MIN:
            self._backoff.reset()
        if lasted >= RETRY_SECONDS_MAX:
            self._failures.recovered()
        return why

    async def _close(self, protocol: OutgoingProtocol) -> None:
        """Close a connection. During shutdown, first allow time to flush pending output."""
        if self.protocol is not None:
            self._unreached_since = self._reactor.seconds()
        self.protocol = None
        if not self._links.is_stopped or not protocol.open:
            await protocol.abort()
            return
        protocol.finish()
        timeout = self._reactor.callLater(CLOSE_SECONDS_MAX, protocol.transport.abortConnection)
        await protocol.closed
        if timeout.active():
            timeout.cancel()
