"""The Raft transport: one-way message streams between the replicas of a group.

Each replica sends on the connection that it opens to each peer, and receives on the connections that its peers open. A
connection starts with PeerHello. If the cluster, group or replica number is wrong, the receiver responds with a
one-line reason and closes it. Otherwise `Raft` boxes follow, without responses. A message that cannot be sent
immediately is dropped, since Raft retransmits what it needs.

Even an idle leader exchanges heartbeats with its followers. Followers send each other nothing until they need a new
leader, so the kernel probes their connections. If the remote host does not acknowledge messages or probes in time
(`rpc.keepalive`), the connection is closed and retried every second. A partitioned peer is therefore reconnected about
a second after it becomes reachable, or immediately if it connects first. A peer that is up but not reading, such as a
stopped process, keeps its connections: it would not respond on new ones either. A half-open connection is replaced when
the other side reconnects.

A replica tries these addresses for a peer, and PeerHello confirms its identity:

1. the configured address, if any;
2. the address that a machine advertises in its PeerHello, and the host that the peer last connected from;
3. its advertised or else last confirmed address, which survives restarts (`address_cache`);
4. addresses reported by managers or other peers, or found by `discovery`.

A replica that was down while machines joined finds them neither in its options nor in its log, yet one of them may be
the leader. The PeerHello response therefore lists the other replicas' addresses, so that the new machines can connect
to the stale replica. That replica treats such non-members as *guests*: each guest gets its own link, which lasts as
long as the guest's incoming connection. A replica is also a guest if the link for its number reaches a different disk,
such as a replaced disk that is running again.

If two replicas disagree, one of them is misconfigured. A replica that no peer has accepted yet and that a majority of
its group rejects is at fault, and exits. Any other replica logs the mismatch and retries.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import Deferred, DeferredList, fail
from twisted.logger import Logger

from madkv.errors import Busy, InvalidArgument, MadKVError
from madkv.limits import (
    BOX_BYTES_MAX,
    ENTRY_BYTES_MAX,
    KEY_BYTES_MAX,
    PEER_BOX_BYTES_MAX,
    PEER_BUFFER_BYTES_MAX,
    PEER_CONNECT_SECONDS_MAX,
    PEER_HELLO_SECONDS_MAX,
    REPLICAS_MAX,
    VALUE_BYTES_MAX,
)
from madkv.model.addresses import Address, is_loopback, parse_address, show_address
from madkv.node.transport.address_cache import AddressCache
from madkv.node.transport.clones import Incarnation
from madkv.node.transport.peer_link import HINTS_MAX, Link, OutgoingProtocol, PeerEvents
from madkv.raft.bounds import DEFAULT_BOUNDS
from madkv.raft.configuration import Member
from madkv.raft.messages import Message, SnapshotChunk
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.rpc.protocol import FLUSH_BYTES, BoxProtocol
from madkv.storage.snapshot import CHUNK_BYTES
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box, blob_of_parts, field
from madkv.wire.peer import Encoder

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

_OVERHEAD_BYTES = 64 * 1024  # for a message, one operation or record in it, and the framing
assert ENTRY_BYTES_MAX <= BOX_BYTES_MAX, "an entry is at most as long as a client's message"
assert DEFAULT_BOUNDS.append_bytes + BOX_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert CHUNK_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX + _OVERHEAD_BYTES <= PEER_BOX_BYTES_MAX
assert DEFAULT_BOUNDS.in_flight_bytes + PEER_BOX_BYTES_MAX <= PEER_BUFFER_BYTES_MAX

_RAFT = field(COMMAND, codec.RAFT)
_BOX_END = b"\0\0"


@attrs.define(eq=False, slots=False, kw_only=True)
class PeerLinks:
    """One replica's connections to and from its peers. Call `start` and `stop` once each."""

    log = Logger()

    _reactor: Any
    events: PeerEvents
    cluster: str
    group: str
    member: Member
    _port: int
    """This replica's p2p port."""
    _addresses: dict[int, Address]
    """The configured peer addresses by replica number."""
    _tls: "Credentials | None"
    address_cache: AddressCache
    advertised: Address | None
    """The machine's address as the operator gave it; None for a separate daemon."""
    incarnation: Incarnation
    source: str
    """The source IP address of outgoing connections, which peers connect back to; empty to let the system choose."""

    def __attrs_post_init__(self) -> None:
        assert self.member.replica not in self._addresses
        self.was_accepted = False
        """Whether a peer has accepted this replica."""
        self._is_started = False
        self._rejected_by: set[int] = set()
        self.incoming: dict[Member, BoxProtocol] = {}
        """Incoming connections that have completed PeerHello."""
        self.dropped = 0
        """The number of messages dropped because a peer's send buffer was full."""
        self.is_stopped = False
        self._encoder = Encoder()
        self._links: dict[int, Link] = {}
        self._guests: dict[Member, Link] = {}
        self._seen_at: dict[Member, Sequence[Address]] = {}  # the listening addresses of connected peers
        self._left: set[int] = set()  # removed replicas, which lagging peers may still advertise
        for replica in self._addresses:
            self.expect(replica)

    def start(self) -> None:
        """Connect to the peers, and reconnect whenever a connection is lost."""
        self._is_started = True
        for link in self._links.values():
            link.start()

    def expect(self, replica: int, address: Address | None = None) -> None:
        """Add a replica to the set of peers, optionally with a candidate address."""
        self._left.discard(replica)
        link = self._links.get(replica)
        if link is None and replica != self.member.replica:
            given, found = self._addresses.get(replica), self.address_cache.get(self.name_of(replica))
            link = self._links[replica] = Link(
                links=self, reactor=self._reactor, replica=replica, address=given, found=found, tls=self._tls
            )
            if self._is_started and not self.is_stopped:
                link.start()
        if link is not None and address is not None:
            link.add_hint(address)

    def add_hint(self, replica: int, address: Address) -> None:
        """Add a candidate address for a replica, unless it is this one or has left the group."""
        if replica != self.member.replica and replica not in self._left:
            self.expect(replica, address)
            if self.name_of(replica) not in self.address_cache:
                self.address_cache.record({self.name_of(replica): address})

    def forget(self, replica: int) -> None:
        """Stop connecting to a replica that has left the group."""
        self._left.add(replica)
        link = self._links.pop(replica, None)
        if link is not None:
            link.stop()

    def hello_request(self, to: int) -> bytes:
        """Encode the PeerHello request for the replica `to`."""
        fields = codec.fields(
            version=self.events.format_level(),
            cluster=self.cluster,
            group=self.group,
            **self.member._asdict(),
            to=to,
            ports=self.ports,
        )
        return fields + self._machine_fields()

    def _machine_fields(self) -> bytes:
        """Encode a machine's address and incarnation."""
        address = codec.fields(address=self.advertised and show_address(self.advertised))
        return address + self.incarnation.fields(self._reactor.seconds())

    def rival_fields(self, member: Member, hello: Box) -> bytes:
        """Return the response fields that reject a peer because another process is running as the same member; empty if
        there is no such process.

        Raises Busy if this is not known yet, or if the peer is a separate daemon.
        """
        link, newcomer = self._links.get(member.replica), Incarnation.read(hello, self._reactor.seconds())
        if link is None or (rival := link.rival_of(member.disk, newcomer)) is None:
            return b""
        where = show_address(link.addresses[0])
        if not newcomer.id:
            raise Busy(f"it is connected to a copy of this replica at {where}")
        return codec.fields(disk=self.member.disk, rival=where, is_older=rival.started < newcomer.started)

    def hello_response(self) -> bytes:
        """Encode the PeerHello response. It lists the other replicas' addresses."""
        fields = field(b"disk", self.member.disk) + self._machine_fields()
        entries = [
            f"{replica}={show_address(each)}" for replica, link in self._links.items() for each in link.addresses
        ]
        return fields + field(b"addresses", ",".join(entries).encode()) + self.events.hello_fields()

    def hello_response_received(self, response: Box, peer_host: str) -> None:
        """Process a PeerHello response from a peer on `peer_host`."""
        for replica, (host, port) in _addresses_in(response):
            self.add_hint(replica, (peer_host if is_loopback(host) and not is_loopback(peer_host) else host, port))
        self.events.hello_answered(response)

    @property
    def replicas(self) -> frozenset[int]:
        """Return the numbers of the other replicas."""
        return frozenset(self._links)

    @property
    def ports(self) -> tuple[int, ...]:
        """Return the group's p2p ports by replica number, for PeerHello. Only our own must be accurate."""
        ports = {replica: port for replica, (_, port) in self._addresses.items()}
        ports[self.member.replica] = self._port
        return tuple(ports.get(replica, self._port) for replica in range(max((*self._links, self.member.replica)) + 1))

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages, batched per peer. Delivery is not guaranteed."""
        if len(messages) == 1 and self._send_one(messages[0]):
            return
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
            # A snapshot chunk is retransmitted until acknowledged, so copies would only pile up on a slow link.
            is_copy = isinstance(message, SnapshotChunk) and not protocol.note_chunk(message)
            has_room = protocol.unsent_bytes == 0 if is_copy else waiting[protocol] <= PEER_BUFFER_BYTES_MAX
            if has_room:
                box = blob_of_parts(b"message", self._encoder.parts(message), _RAFT, _BOX_END)
                boxes[protocol].append(box)
                waiting[protocol] += len(box)
            else:
                self.dropped += 1
        for protocol, batch in boxes.items():
            if len(batch) > 1 and waiting[protocol] < FLUSH_BYTES:  # Joining long boxes would cost more than it saves.
                protocol.send(b"".join(batch))
            else:
                for box in batch:
                    protocol.send(box)
            if protocol.detector is not None:
                protocol.detector.sent()

    def _send_one(self, message: Message) -> bool:
        """The fast path of `send`, for a regular peer whose send buffer is empty. Return whether it applied."""
        to = message.to
        link = self._links.get(to.replica)
        protocol = None if link is None else link.protocol
        if protocol is None or protocol.disk != to.disk or protocol.unsent_bytes or type(message) is SnapshotChunk:
            return False
        protocol.send(blob_of_parts(b"message", self._encoder.parts(message), _RAFT, _BOX_END))
        if protocol.detector is not None:
            protocol.detector.sent()
        return True

    def _guest(self, member: Member, regular: Link | None) -> OutgoingProtocol | None:
        """Return the connection to a guest, or None if there is none yet. `regular` is the link for its number."""
        link = self._guests.get(member)
        is_guest = regular is None or regular.disk not in (None, member.disk)
        if link is None and is_guest and member in self._seen_at and not self.is_stopped:
            link = Link(
                links=self,
                reactor=self._reactor,
                replica=member.replica,
                address=None,
                found=self._seen_at[member][-1],
                tls=self._tls,
                guest_disk=member.disk,
            )
            self._guests[member] = link
            link.reconnect_now(self._seen_at[member])
            link.start()
        return None if link is None else link.protocol

    def ping(self) -> None:
        """Send a request on each connection to detect half-open ones, without waiting for keepalive probes."""
        for link in self._links.values():
            if link.protocol is not None:
                link.protocol.challenge(link.protocol.outlived)

    def known_level(self, replica: int) -> Deferred[int]:
        """Query a peer's highest supported format level. Fails with a MadKVError if the peer does not respond."""
        if replica not in self._links:  # It has left, but the group's configuration still has it.
            return fail(MadKVError("there is no connection to it"))
        return Deferred.fromCoroutine(self._links[replica].known_level())

    async def request_dial_back(self, replica: int) -> str | None:
        """See `Link.request_dial_back`."""
        return await self._links[replica].request_dial_back()

    def dial_back(self, replica: int, address: Address, incarnation: bytes) -> Deferred[str]:
        """Connect to a peer's advertised address, as a client would. Return why that incarnation of the peer is not
        there; empty if it is.
        """

        async def identify() -> str:
            build, name = partial(RPCClientProtocol, self._reactor), self.name_of(replica)
            try:
                with await dial(
                    self._reactor, address, build, tls=self._tls, node=name, seconds=PEER_CONNECT_SECONDS_MAX
                ) as connection:
                    response = await connection.call(codec.KNOWN_LEVEL, codec.fields(group=self.group))
            except (*CONNECTION_ERRORS, MadKVError) as error:
                return str(error).rstrip(".") or "the connection failed"
            return "" if response.get(b"incarnation") == incarnation else "another process answers there"

        seconds = 2 * PEER_CONNECT_SECONDS_MAX + PEER_HELLO_SECONDS_MAX  # including name resolution
        return Deferred.fromCoroutine(identify()).addTimeout(seconds, self._reactor, lambda *_: "no answer")

    def stop(self) -> Deferred[None]:
        """Close every connection. The Deferred fires once the outgoing ones are flushed and closed."""
        self.is_stopped = True
        for protocol in list(self.incoming.values()):
            protocol.transport.abortConnection()
        stopping = [link.stop() for link in (*self._links.values(), *self._guests.values())]
        return DeferredList(stopping, fireOnOneErrback=True, consumeErrors=True).addCallback(lambda _: None)

    @property
    def connected(self) -> dict[int, bool]:
        """Return, by replica number, whether each peer has an open, accepted connection from us."""
        return {replica: link.protocol is not None for replica, link in self._links.items()}

    @property
    def unreached_seconds(self) -> dict[int, int]:
        """Return, by replica number, for how long there has been no connection to a peer, if for a second or more."""
        return {replica: seconds for replica, link in self._links.items() if (seconds := link.unreached_seconds)}

    @property
    def awaited(self) -> list[int]:
        """Return the numbers of the peers to which there has been no connection since the start."""
        return sorted(replica for replica, link in self._links.items() if link.disk is None)

    @property
    def connected_addresses(self) -> list[Address]:
        """Return the addresses of the connected peers."""
        return [each for link in self._links.values() if link.protocol is not None for each in link.addresses]

    def peer_connected(self, member: Member, addresses: Sequence[Address]) -> None:
        """Connect back to a peer immediately, so that an election after a full restart does not wait for backoff.

        The peer may have moved since this replica started. `Link.reconnect_now` describes `addresses`.
        """
        if addresses:
            self._seen_at[member] = addresses
        if member in self._guests and self._guests[member].is_stopped:
            self._close_guest_link(member)
        for link in filter(None, (self._links.get(member.replica), self._guests.get(member))):
            link.reconnect_now(addresses)
        self.events.incoming_changed(member, True)

    def peer_disconnected(self, member: Member) -> BoxProtocol:
        """Unregister a peer's incoming connection, and return it."""
        self._seen_at.pop(member, None)
        self._close_guest_link(member)
        self.events.incoming_changed(member, False)
        return self.incoming.pop(member)

    def peer_accepted(self, link: Link, by: Member) -> None:
        """Record that a peer has accepted this replica on this link."""
        self.was_accepted = True
        self._rejected_by.clear()
        if link is self._links.get(by.replica):
            self._close_guest_link(by)  # The peer keeps only one connection per replica.

    def _close_guest_link(self, member: Member) -> None:
        link = self._guests.pop(member, None)
        if link is not None:
            link.stop()

    def peer_rejected(self, replica: int, why: str) -> None:
        """Record that a peer has rejected this replica as misconfigured."""
        if not self.was_accepted and not self.is_stopped:
            self._rejected_by.add(replica)
            group_size = len(self._links) + 1
            if len(self._rejected_by) > group_size // 2:
                self.events.misconfigured(why)

    def name_of(self, replica: int) -> str:
        """Return the name of a replica in this group."""
        return f"{self.group}.{replica}"


def _addresses_in(response: Box) -> Iterator[tuple[int, Address]]:
    """Yield the numbers and addresses in a PeerHello response. They are only hints, so skip malformed ones."""
    numbers = {str(replica): replica for replica in range(REPLICAS_MAX)}
    for each in response.get(b"addresses", b"").decode(errors="replace").split(",")[: REPLICAS_MAX * HINTS_MAX]:
        number, _, where = each.partition("=")
        with suppress(KeyError, InvalidArgument):
            yield numbers[number], parse_address(where)
