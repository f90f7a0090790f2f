"""Connections between the replicas of a group. They carry Raft's messages, which have no answers.

Each replica opens one connection to every other one and sends on it. It receives on the connections that the others
open. A connection begins with PeerHello. If its cluster, group or replica number is wrong, the answer is one line that
says why, and the connection is closed. `Raft` boxes follow, without answers. A message that cannot be sent now is
dropped, because Raft repeats it if it is needed.

An idle group has heartbeats and their answers on its connections. If the other machine does not acknowledge them in
time (`silence`), the connection ends. New attempts follow, a second apart. So a peer that was cut off is found about a
second after it can be reached again, or at once if it connects first. A peer that runs but reads nothing, such as a
stopped process, keeps its connections: it would not answer on new ones either. If only the other side has lost a
connection, it is replaced when the other side connects again.

A replica looks for a peer at these addresses, and PeerHello shows whether it is there:

1. the one in its options, if they have one;
2. where the peer is since it has last connected to this replica: at the host from which it connected, on the port that
   its PeerHello names;
3. where it was found last, also before a restart (`hints`), and where the managers or other peers say that it is.

A replica that was off while machines joined has them neither in its options nor in its log, and one of them may lead.
So each machine learns from the answers to PeerHello where the earlier replicas are, and these accept any replica of
their group.

If two replicas contradict each other, one of them has wrong options. If no peer has accepted a replica yet and a
majority of its group contradicts it, that replica is wrong and ends. Any other replica logs the difference and tries
again.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, DeferredList, succeed
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.error import ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError
from twisted.internet.interfaces import IDelayedCall, ISystemHandle
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.addresses import Address, is_loopback, parse_nodes, show_address, show_nodes
from madkv.errors import MadKVError, Rejected, UnknownCommand, VersionMismatch
from madkv.limits import (
    BOX_BYTES_MAX,
    CLOSE_SECONDS_MAX,
    ENTRY_BYTES_MAX,
    KEY_BYTES_MAX,
    PEER_BOX_BYTES_MAX,
    PEER_BUFFER_BYTES_MAX,
    PEER_CONNECT_SECONDS_MAX,
    PEER_HELLO_SECONDS_MAX,
    PEER_UNACKNOWLEDGED_SECONDS_MAX,
    REPLICAS_MAX,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from madkv.raft.bounds import USUAL
from madkv.raft.configuration import Member
from madkv.raft.messages import Message, SnapshotPiece
from madkv.replica.operations import SINCE, Join
from madkv.server.hints import Hints
from madkv.server.silence import SilenceWatch
from madkv.storage.snapshot import PIECE_BYTES
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, blob, field
from madkv.wire.caller import CallerProtocol
from madkv.wire.codec import take_answer_field, take_answer_integer
from madkv.wire.endpoint import connect, endpoint_to
from madkv.wire.lines import Trouble
from madkv.wire.peer import Encoder
from madkv.wire.protocol import BoxProtocol, why_lost

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.wire.tls import Credentials

_OVERHEAD_BYTES = 64 * 1024  # for a message, one operation or record in it, and the fields that carry it
assert ENTRY_BYTES_MAX <= BOX_BYTES_MAX, "an entry is at most as long as a client's message"
assert USUAL.append_bytes + BOX_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert PIECE_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert USUAL.in_flight_bytes + PEER_BOX_BYTES_MAX <= PEER_BUFFER_BYTES_MAX

_RAFT = field(COMMAND, codec.RAFT)
_END = b"\0\0"


@attrs.define(eq=False, slots=False)
class PeerLinks:
    """One replica's connections with the other replicas of its group. `start` it, and `stop` it once."""

    log = Logger()

    _reactor: Any
    cluster: str
    group: str
    member: Member
    _port: int
    """Its p2p port."""
    _addresses: dict[int, Address]
    """The addresses of the others by number, as far as the options have them."""
    receive: Callable[[Message], None]
    """Gets every message to this member, in the order of each connection."""
    _misfit: Callable[[str], None]
    """Gets one line if this replica has wrong options."""
    _tls: "Credentials | None" = None
    level: Callable[[], int] = lambda: 1
    """Returns the format level of the group."""
    hints: Hints = attrs.field(factory=Hints)

    def __attrs_post_init__(self) -> None:
        assert self.member.replica not in self._addresses
        self.was_taken = False
        """Whether a peer has accepted this replica."""
        self._is_started = False
        self._disagreeing: set[int] = set()
        self.incoming: dict[Member, BoxProtocol] = {}
        """Connections that others have opened, after their PeerHello."""
        self.noted: Callable[[str, int], None] = lambda what, replica: None
        """Called with `lost` when the connection to a peer has ended, and with `back` when there is a new one."""
        self.source = ""
        """The local IP address of its connections, at which the others find it; empty if the system chooses."""
        self.dropped = 0
        """Messages that were not sent because too many bytes waited for the same peer."""
        self.is_stopped = False
        self._encoder = Encoder()
        self._links: dict[int, _Link] = {}
        for replica in self._addresses:
            self.expect(replica)

    def start(self) -> None:
        """Connect to the others, and again whenever a connection is lost."""
        self._is_started = True
        for link in self._links.values():
            link.start()

    def expect(self, replica: int, address: Address | None = None) -> None:
        """Note that the group has this replica, and where it may be."""
        link = self._links.get(replica)
        if link is None and replica != self.member.replica:
            link = self._links[replica] = _Link(self, self._reactor, replica, self._addresses.get(replica), self._tls)
            if self._is_started and not self.is_stopped:
                link.start()
        if link is not None and address is not None:
            link.told(address)

    def forget(self, replica: int) -> None:
        """Connect no more to a replica that has left the group."""
        link = self._links.pop(replica, None)
        if link is not None:
            link.stop()

    def addresses_field(self) -> bytes:
        """Encode where this replica finds the others, for the answer to PeerHello, if machines can join its group."""
        known = {self.name_of(replica): link.address for replica, link in self._links.items() if link.address}
        return field(b"addresses", show_nodes(known).encode()) if known and self.level() >= SINCE[Join] else b""

    def heard_of(self, addresses: bytes, teller: str) -> None:
        """Note where a peer on the host `teller` finds the others. Raises InvalidArgument."""
        told = parse_nodes(addresses.decode(errors="replace"))
        for replica in range(REPLICAS_MAX):
            name = self.name_of(replica)
            if name in told and replica != self.member.replica:
                host, port = told[name]
                address = teller if is_loopback(host) and not is_loopback(teller) else host, port
                self.expect(replica, address)
                if name not in self.hints:
                    self.hints.note({name: address})

    @property
    def replicas(self) -> frozenset[int]:
        """Return the numbers of the other replicas."""
        return frozenset(self._links)

    @property
    def ports(self) -> tuple[int, ...]:
        """Return the p2p ports of the group by replica number, as PeerHello has them. Only its own has to be right."""
        ports = {replica: port for replica, (_, port) in self._addresses.items()}
        ports[self.member.replica] = self._port
        return tuple(ports.get(replica, self._port) for replica in range(max((*self._links, self.member.replica)) + 1))

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages, those to one peer together. They may never arrive."""
        boxes: dict[_OutgoingProtocol, list[bytes]] = {}
        waiting: dict[_OutgoingProtocol, int] = {}  # unsent bytes, including these boxes
        for message in messages:
            to = message.to
            link = self._links.get(to.replica)
            protocol = None if link is None else link.protocol
            if protocol is None or protocol.disk != to.disk:
                continue
            if protocol not in boxes:
                boxes[protocol], waiting[protocol] = [], protocol.unsent_bytes
            # A piece of a snapshot is repeated until it is answered: over a slow link, copies of it would only pile up.
            is_piece = isinstance(message, SnapshotPiece)
            if not protocol.unsent_bytes if is_piece else waiting[protocol] <= PEER_BUFFER_BYTES_MAX:
                box = b"".join((_RAFT, blob(b"message", self._encoder.encode(message)), _END))
                boxes[protocol].append(box)
                waiting[protocol] += len(box)
            else:
                self.dropped += 1
        for protocol, theirs in boxes.items():
            if theirs:
                protocol.send(theirs[0] if len(theirs) == 1 else b"".join(theirs))
            if protocol.watch is not None:
                protocol.watch.sent()

    def known_level(self, replica: int) -> Deferred[int]:
        """Ask a peer for the highest format level that it knows. Fails with a MadKVError if it does not answer."""
        return Deferred.fromCoroutine(self._links[replica].known_level())

    def stop(self) -> Deferred[None]:
        """Close every connection. Fires when the connections that it opened have sent their data and are closed."""
        self.is_stopped = True
        for protocol in list(self.incoming.values()):
            protocol.transport.abortConnection()
        stopping = [link.stop() for link in self._links.values()]
        return DeferredList(stopping, fireOnOneErrback=True, consumeErrors=True).addCallback(lambda _: None)

    @property
    def connected(self) -> dict[int, bool]:
        """Return for each peer, by replica number, whether it has accepted a connection that is open now."""
        return {replica: link.protocol is not None for replica, link in self._links.items()}

    def met(self, replica: int, address: Address | None) -> None:
        """Connect to a peer now, because it has just connected: votes should not wait after a restart of all.

        It listens at this address, if that is known, and may have moved since this replica was started.
        """
        self._links[replica].hurry(address)

    def taken(self) -> None:
        """Note that a peer has accepted this replica."""
        self.was_taken = True
        self._disagreeing.clear()

    def disagreed(self, replica: int, why: str) -> None:
        """Note that a peer and this replica contradict each other."""
        if not self.was_taken and not self.is_stopped:
            self._disagreeing.add(replica)
            if len(self._disagreeing) > (len(self._links) + 1) // 2:
                self._misfit(why)

    def name_of(self, replica: int) -> str:
        """Return the name of a replica of this group."""
        return f"{self.group}.{replica}"


# --- Connections that this replica opens ----------------------------------------------------------------------------

_EXPECTED = (MadKVError, ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError)


class _OutgoingProtocol(CallerProtocol):
    """A connection to a peer: PeerHello and its answer, then boxes in one direction."""

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor)
        self.disk = b""
        """The disk on the other side."""
        self.ended: Deferred[str] = Deferred()
        """Fires with the reason when the connection ends."""
        self.watch: SilenceWatch | None = None

    def connectionMade(self) -> None:
        """Begin to watch for a machine that does not answer any more."""
        super().connectionMade()
        if ISystemHandle.providedBy(self.transport):
            handle: Any = self.transport.getHandle()
            seconds = PEER_UNACKNOWLEDGED_SECONDS_MAX
            why = f"its machine has acknowledged nothing for {seconds:g} seconds"
            self.watch = SilenceWatch(self._clock, handle, seconds, partial(self.drop, why))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fire `ended`."""
        super().connectionLost(reason)
        if self.watch is not None:
            self.watch.stop()
        if not self.ended.called:  # it may have been cancelled
            self.ended.callback(self._why_dropped or why_lost(reason))


@attrs.define(eq=False, slots=False)
class _Link:
    """Keeps a connection to one peer, with new attempts whenever there is none, until it is stopped."""

    _links: PeerLinks
    _reactor: Any
    _replica: int
    _address: Address | None
    """As in the options."""
    _tls: "Credentials | None"

    def __attrs_post_init__(self) -> None:
        self._name = self._links.name_of(self._replica)
        self._at: Address | None = None
        """The address of the last successful connection to the peer."""
        self._seen_at: Address | None = None
        """The address from which the peer has connected, unless it was found since then."""
        hint = self._links.hints.get(self._name)
        self._hints = [] if hint is None else [hint]
        """Where else it may be: three addresses at most, the oldest first."""
        self._was_found = hint is not None
        """Whether it was found before the last restart. So the options were right once."""
        self._is_refused = False
        """Whether these options seem to be wrong: the last attempt led to another replica."""
        self._peer = self._name
        self._trouble = Trouble(self._reactor, self._links.log)
        self._was_lost = self._is_over = False
        self._delay = RETRY_SECONDS_MIN
        self._next_attempt: IDelayedCall | None = None
        self._running: Deferred[Any] = succeed(None)
        self.protocol: _OutgoingProtocol | None = None
        """The connection, once the peer has accepted it."""

    @property
    def address(self) -> Address | None:
        """Return where the peer most likely is."""
        return self._at or self._address or next(iter(self._hints), None)

    def start(self) -> None:
        self._running = Deferred.fromCoroutine(self._keep_connected())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> Deferred[Any]:
        self._is_over = True
        self._running.cancel()
        return self._running

    async def _keep_connected(self) -> None:
        clock = self._reactor
        while True:
            began = clock.seconds()
            tried: list[Address] = []
            while (address := self._next_address(tried)) is not None:
                tried.append(address)
                why = await self._connect_once(address)
                if self._is_over:  # an attempt that is cancelled looks like one that has failed
                    return
                self._trouble.say(self._peer, why)
            if not tried:
                self._trouble.say(self._peer, f"looking for {self._name}: no address of it is known yet")
            # The delay counts from the beginning of one attempt to that of the next, however long an attempt takes.
            seconds = max(0.0, began + self._delay - clock.seconds())
            self._delay = min(2 * self._delay, RETRY_SECONDS_MAX)
            await self._rest(seconds)

    def _next_address(self, tried: list[Address]) -> Address | None:
        """Return where to look next for the peer after these addresses; None if there is no other one."""
        hints = [] if self._is_refused and not self._links.was_taken else self._hints
        return next((each for each in (self._address, self._seen_at, *hints) if each and each not in tried), None)

    async def _rest(self, seconds: float) -> None:
        over: Deferred[None] = Deferred(lambda _: call.cancel())
        call = self._next_attempt = self._reactor.callLater(seconds, over.callback, None)
        await over

    def hurry(self, address: Address | None) -> None:
        """Make the next attempt now, if it is due later: the peer is running, and listens at this address."""
        self._seen_at = address
        if self._next_attempt is not None and self._next_attempt.active():
            self._next_attempt.reset(0)

    def told(self, address: Address) -> None:
        """Note where the peer may be, in case that it is not found elsewhere."""
        if self.protocol is None and address not in (self._address, *self._hints):
            self._hints = [*self._hints[-2:], address]

    async def known_level(self) -> int:
        """Return the highest level that the peer knows. Raises MadKVError.

        This uses a separate connection, because the first version closes one on which it receives this command.
        """
        if self.protocol is None or self._at is None:
            raise MadKVError("there is no connection to it")  # Another node may have its address by now.
        try:
            protocol = await connect(
                self._endpoint_to(self._at), lambda: CallerProtocol(self._reactor, PEER_HELLO_SECONDS_MAX)
            )
            try:
                asked = protocol.call(codec.KNOWN_LEVEL, codec.fields(group=self._links.group))
                return take_answer_integer(await asked, b"level")
            finally:
                await protocol.abort()
        except UnknownCommand:
            return 1
        except (ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError) as error:
            raise MadKVError(str(error)) from None

    def _endpoint_to(self, address: Address) -> Any:
        # RETRY_SECONDS_MIN is the pause before the next address of a host name is tried. It is short, because it also
        # delays the failure of the last one.
        source = self._links.source
        endpoint = endpoint_to(address, self._reactor, PEER_CONNECT_SECONDS_MAX, RETRY_SECONDS_MIN, source)
        if self._tls is None:
            return endpoint
        # A certificate may have the host name only, and not the IP address from which the peer has connected.
        named = address if address == self._address else ("", address[1])
        return self._tls.connecting(endpoint, self._reactor, named, self._name)

    async def _connect_once(self, address: Address) -> str:
        """Connect, and wait until the connection ends. Return a line that says why there is none any more."""
        self._peer, self._is_refused = f"{self._name} ({show_address(address)})", False
        try:
            attempt = connect(self._endpoint_to(address), lambda: _OutgoingProtocol(self._reactor))
            # The endpoint limits the time for each address of a name, but not for the lookup of the name.
            protocol: Any = await attempt.addTimeout(2 * PEER_CONNECT_SECONDS_MAX, self._reactor)
            try:
                return f"no connection to {self._peer}: {await self._use(protocol, address)}"
            finally:
                self.protocol = None
                if protocol.open:
                    await self._close(protocol)
        except (Rejected, VersionMismatch) as error:
            self._delay = RETRY_SECONDS_MAX
            why = f"{self._peer} refuses this replica: {error}"
            if isinstance(error, Rejected) and address == self._address and not self._was_found:
                self._is_refused = True
                self._links.disagreed(self._replica, why)
            return why
        except UnknownCommand:  # a node's port for clients
            return f"no connection to {self._peer}: it is not a p2p port; see --peers"
        except DeferredTimeout:
            return f"no connection to {self._peer}: no answer"
        except _EXPECTED as error:
            return f"no connection to {self._peer}: {error}"
        except CancelledError:
            raise
        except Exception:
            self._links.log.failure("a connection to {peer} failed unexpectedly", peer=self._peer)
            return f"no connection to {self._peer}"

    async def _use(self, protocol: _OutgoingProtocol, address: Address) -> str:
        links = self._links
        hello = codec.fields(
            version=links.level(),
            cluster=links.cluster,
            group=links.group,
            **links.member._asdict(),
            to=self._replica,
            ports=links.ports,
        )
        answer = await protocol.call(codec.PEER_HELLO, hello).addTimeout(PEER_HELLO_SECONDS_MAX, self._reactor)
        protocol.disk = take_answer_field(answer, b"disk")
        self.protocol, self._at = protocol, address
        self._seen_at, self._hints = None, [address]
        links.hints.note({self._name: address})
        links.taken()
        if b"addresses" in answer:
            links.heard_of(answer[b"addresses"], address[0])
        if self._was_lost:
            links.noted("back", self._replica)
        self._trouble.forget(self._peer)
        links.log.info("connected to {peer}", peer=self._peer)
        since = self._reactor.seconds()
        why = await protocol.ended
        self._was_lost = True
        links.noted("lost", self._replica)
        if self._reactor.seconds() - since >= RETRY_SECONDS_MAX:
            self._delay = RETRY_SECONDS_MIN
            self._trouble.passed()
        return why

    async def _close(self, protocol: _OutgoingProtocol) -> None:
        """Close a connection. When this replica ends, first give it time to send what is waiting."""
        if not self._links.is_stopped:
            await protocol.abort()
            return
        protocol.finish()
        overdue = self._reactor.callLater(CLOSE_SECONDS_MAX, protocol.transport.abortConnection)
        await protocol.closed
        if overdue.active():
            overdue.cancel()
