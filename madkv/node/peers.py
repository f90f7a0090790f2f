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
3. where it was found last, also before a restart (`address_cache`), and where the managers or other peers say that it
   is.

A replica that was off while machines joined has them neither in its options nor in its log, and one of them may lead.
So the answer to PeerHello says where the other replicas are, and the machines connect to it. It answers them as
*guests*: each gets a link of its own, which lasts as long as its connection. A replica is a guest, too, if the link to
its number leads to another disk, such as one that was given up and is running again.

If two replicas contradict each other, one of them has wrong options. If no peer has accepted a replica yet and a
majority of its group contradicts it, that replica is wrong and ends. Any other replica logs the difference and tries
again.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import Logger

from madkv.addresses import Address, is_loopback, parse_address, show_address
from madkv.errors import InvalidArgument
from madkv.limits import (
    BOX_BYTES_MAX,
    ENTRY_BYTES_MAX,
    KEY_BYTES_MAX,
    PEER_BOX_BYTES_MAX,
    PEER_BUFFER_BYTES_MAX,
    REPLICAS_MAX,
    VALUE_BYTES_MAX,
)
from madkv.node.address_cache import AddressCache
from madkv.node.peer_link import HINTS_MAX, Link, OutgoingProtocol
from madkv.raft.bounds import DEFAULT_BOUNDS
from madkv.raft.configuration import Member
from madkv.raft.messages import Message, SnapshotChunk
from madkv.rpc.protocol import BoxProtocol
from madkv.state.operations import SINCE, Join
from madkv.storage.snapshot import CHUNK_BYTES
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box, blob, field
from madkv.wire.peer import Encoder

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

_OVERHEAD_BYTES = 64 * 1024  # for a message, one operation or record in it, and the fields that carry it
assert ENTRY_BYTES_MAX <= BOX_BYTES_MAX, "an entry is at most as long as a client's message"
assert DEFAULT_BOUNDS.append_bytes + BOX_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert CHUNK_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert DEFAULT_BOUNDS.in_flight_bytes + PEER_BOX_BYTES_MAX <= PEER_BUFFER_BYTES_MAX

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
    address_cache: AddressCache = attrs.field(factory=AddressCache)

    def __attrs_post_init__(self) -> None:
        assert self.member.replica not in self._addresses
        self.was_taken = False
        """Whether a peer has accepted this replica."""
        self._is_started = False
        self._disagreeing: set[int] = set()
        self.incoming: dict[Member, BoxProtocol] = {}
        """Connections that others have opened, after their PeerHello."""
        self.on_event: Callable[[str, int], None] = lambda what, replica: None
        """Called with `lost` when the connection to a peer has ended, and with `back` when there is a new one."""
        self.hello_fields: Callable[[], bytes] = lambda: b""
        """Returns further fields for the answer to PeerHello."""
        self.on_hello: Callable[[Box], object] = lambda answer: None
        """Gets each answer of a peer to PeerHello."""
        self.source = ""
        """The local IP address of its connections, at which the others find it; empty if the system chooses."""
        self.dropped = 0
        """Messages that were not sent because too many bytes waited for the same peer."""
        self.is_stopped = False
        self._encoder = Encoder()
        self._links: dict[int, Link] = {}
        self._guests: dict[Member, Link] = {}
        self._seen_at: dict[Member, Address] = {}  # where those listen that have connected
        self._left: set[int] = set()  # peers that have not heard of it yet may still name these
        for replica in self._addresses:
            self.expect(replica)

    def start(self) -> None:
        """Connect to the others, and again whenever a connection is lost."""
        self._is_started = True
        for link in self._links.values():
            link.start()

    def expect(self, replica: int, address: Address | None = None) -> None:
        """Note that the group has this replica, and where it may be."""
        self._left.discard(replica)
        link = self._links.get(replica)
        if link is None and replica != self.member.replica:
            given, found = self._addresses.get(replica), self.address_cache.get(self.name_of(replica))
            link = self._links[replica] = Link(self, self._reactor, replica, given, found, self._tls)
            if self._is_started and not self.is_stopped:
                link.start()
        if link is not None and address is not None:
            link.told(address)

    def forget(self, replica: int) -> None:
        """Connect no more to a replica that has left the group."""
        self._left.add(replica)
        link = self._links.pop(replica, None)
        if link is not None:
            link.stop()

    def answer_fields(self) -> bytes:
        """Encode the answer to PeerHello. If machines can join the group, it says where the other replicas may be."""
        fields = field(b"disk", self.member.disk)
        # After a restart, the level is known only when the log has been applied again.
        if self.level() < SINCE[Join] and self._links.keys() <= self._addresses.keys():
            return fields
        told = [f"{replica}={show_address(each)}" for replica, link in self._links.items() for each in link.addresses]
        return fields + field(b"addresses", ",".join(told).encode()) + self.hello_fields()

    def heard(self, answer: Box, teller: str) -> None:
        """Note what a peer on the host `teller` has answered to PeerHello."""
        for replica, (host, port) in _addresses_in(answer):
            if replica != self.member.replica and replica not in self._left:
                address = teller if is_loopback(host) and not is_loopback(teller) else host, port
                self.expect(replica, address)
                if self.name_of(replica) not in self.address_cache:
                    self.address_cache.note({self.name_of(replica): address})
        self.on_hello(answer)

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
        boxes: dict[OutgoingProtocol, list[bytes]] = {}
        waiting: dict[OutgoingProtocol, int] = {}  # unsent bytes, including these boxes
        for message in messages:
            to = message.to
            link = self._links.get(to.replica)
            protocol = None if link is None else link.protocol
            if protocol is None or protocol.disk != to.disk:
                protocol = self._guest(to, link)
                if protocol is None:
                    continue
            if protocol not in boxes:
                boxes[protocol], waiting[protocol] = [], protocol.unsent_bytes
            # A piece of a snapshot is repeated until it is answered: over a slow link, copies of it would only pile up.
            is_piece = isinstance(message, SnapshotChunk)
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

    def _guest(self, member: Member, usual: Link | None) -> OutgoingProtocol | None:
        """Return the connection to a guest; None while there is none. `usual` is the link to its number."""
        link = self._guests.get(member)
        is_guest = usual is None or usual.disk not in (None, member.disk)
        if link is None and is_guest and member in self._seen_at and not self.is_stopped:
            link = Link(self, self._reactor, member.replica, None, self._seen_at[member], self._tls, member.disk)
            self._guests[member] = link
            link.start()
        return None if link is None else link.protocol

    def known_level(self, replica: int) -> Deferred[int]:
        """Ask a peer for the highest format level that it knows. Fails with a MadKVError if it does not answer."""
        return Deferred.fromCoroutine(self._links[replica].known_level())

    def stop(self) -> Deferred[None]:
        """Close every connection. Fires when the connections that it opened have sent their data and are closed."""
        self.is_stopped = True
        for protocol in list(self.incoming.values()):
            protocol.transport.abortConnection()
        stopping = [link.stop() for link in (*self._links.values(), *self._guests.values())]
        return DeferredList(stopping, fireOnOneErrback=True, consumeErrors=True).addCallback(lambda _: None)

    @property
    def connected(self) -> dict[int, bool]:
        """Return for each peer, by replica number, whether it has accepted a connection that is open now."""
        return {replica: link.protocol is not None for replica, link in self._links.items()}

    def met(self, member: Member, address: Address | None) -> None:
        """Connect to a peer now, because it has just connected: votes should not wait after a restart of all.

        It listens at this address, if that is known, and may have moved since this replica was started.
        """
        if address is not None:
            self._seen_at[member] = address
        if member in self._guests and self._guests[member].is_over:
            self._end_visit(member)
        for link in filter(None, (self._links.get(member.replica), self._guests.get(member))):
            link.hurry(address)

    def parted(self, member: Member) -> BoxProtocol:
        """Forget the connection that a peer has opened, and return it."""
        self._seen_at.pop(member, None)
        self._end_visit(member)
        return self.incoming.pop(member)

    def taken(self, link: Link, by: Member) -> None:
        """Note that a peer has accepted this replica on this link."""
        self.was_taken = True
        self._disagreeing.clear()
        if link is self._links.get(by.replica):
            self._end_visit(by)  # The peer keeps only one connection of each replica.

    def _end_visit(self, member: Member) -> None:
        link = self._guests.pop(member, None)
        if link is not None:
            link.stop()

    def disagreed(self, replica: int, why: str) -> None:
        """Note that a peer and this replica contradict each other."""
        if not self.was_taken and not self.is_stopped:
            self._disagreeing.add(replica)
            if len(self._disagreeing) > (len(self._links) + 1) // 2:
                self._misfit(why)

    def name_of(self, replica: int) -> str:
        """Return the name of a replica of this group."""
        return f"{self.group}.{replica}"


def _addresses_in(answer: Box) -> Iterator[tuple[int, Address]]:
    """Yield the numbers and addresses in an answer to PeerHello. They are only hints, so skip malformed ones."""
    numbers = {str(replica): replica for replica in range(REPLICAS_MAX)}
    for each in answer.get(b"addresses", b"").decode(errors="replace").split(",")[: REPLICAS_MAX * HINTS_MAX]:
        number, _, where = each.partition("=")
        with suppress(KeyError, InvalidArgument):
            yield numbers[number], parse_address(where)
