"""The Raft transport on real sockets, with and without TLS: ordering, restarts, and peers that do not read."""

import socket
import sys
from pathlib import Path
from typing import Any, Self

import attrs
import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet import reactor
from twisted.internet.task import deferLater

from madkv.limits import (
    CLOSE_SECONDS_MAX,
    KEY_BYTES_MAX,
    MIB,
    PEER_BUFFER_BYTES_MAX,
    PEER_UNACKNOWLEDGED_SECONDS_MAX,
    VALUE_BYTES_MAX,
)
from madkv.model.roles import SERVER
from madkv.node.transport.peer_port import PeerFactory
from madkv.node.transport.peers import PeerLinks
from madkv.raft.bounds import DEFAULT_BOUNDS
from madkv.raft.messages import ENTRY_OVERHEAD_BYTES, Append, Entry, EntryKind, Heartbeat, Message
from madkv.replica.snapshot_transfer import WINDOW_CHUNKS
from madkv.rpc.protocol import Priority
from madkv.rpc.tcp_info import _SO_MAX_PACING_RATE
from madkv.rpc.tls import Credentials
from madkv.system.ports import free_ports
from tests.certified import Certificates
from tests.waiting import wait_in_reactor
from tools.fixtures.links import RecordedEvents, peer_links
from tools.fixtures.peers import CLUSTER, heartbeat, member, snapshot_piece

network: Any = reactor


class Replicas:
    """Replicas on real sockets, each recording the messages that it receives."""

    certificates: Certificates | None = None
    """The TLS certificates, or None for plain connections."""

    def __init__(self, *numbers: int) -> None:
        self.ports = dict(zip(numbers, free_ports(len(numbers)), strict=True))
        self.received: dict[int, list[Message]] = {number: [] for number in numbers}
        self.links: dict[int, PeerLinks] = {}
        self.listening: dict[int, Any] = {}
        self.misconfigurations: list[str] = []

    def start(self, number: int, disk: bytes = b"d") -> None:
        addresses = {other: ("127.0.0.1", port) for other, port in self.ports.items() if other != number}
        certificates = self.certificates
        tls = None if certificates is None else Credentials(certificates.of(f"s0.{number}"))
        events = RecordedEvents(self.received[number].append, self.misconfigurations.append)
        links = peer_links(network, CLUSTER, member(number, disk), self.ports[number], addresses, events, tls=tls)
        peers = PeerFactory(network, "a node", lambda: links, introduce=None)
        factory: Any = peers if tls is None else tls.listening(peers, network, frozenset({SERVER}))
        self.listening[number] = network.listenTCP(self.ports[number], factory, interface="127.0.0.1")
        self.links[number] = links
        links.start()

    async def stop(self, number: int) -> None:
        await self.links.pop(number).stop()
        await self.listening.pop(number).stopListening()
        await wait_in_reactor(network, lambda: True)

    async def __aenter__(self) -> Self:
        for number in self.ports:
            self.start(number)
        await self.connected()
        return self

    async def __aexit__(self, *_: object) -> None:
        for number in list(self.links):
            await self.stop(number)

    def hold(self, number: int) -> Any:
        """Stop a replica from reading its only incoming connection, and return that connection."""
        (incoming,) = self.links[number].incoming.values()
        incoming.hold()
        return incoming

    def outgoing(self, sender: int, to: int) -> Any:
        """Return the sender's side of a connection."""
        outgoing = self.links[sender]._links[to].protocol
        assert outgoing is not None
        return outgoing

    async def connected(self) -> None:
        """Wait until messages flow on every connection."""
        for sender in self.links.values():
            for to in self.links.values():
                if to is not sender:
                    await self._connected(sender, to)
        for received in self.received.values():
            received.clear()

    async def _connected(self, sender: PeerLinks, to: PeerLinks) -> None:
        """Send until a message arrives, since early ones are dropped, then wait for the last one sent."""
        # A message for an unknown disk would open a second connection. One supersedes the other, which loses messages.
        await wait_in_reactor(network, lambda: sender._links[to.member.replica].disk == to.member.disk)
        message = attrs.evolve(heartbeat(0, 0), sender=sender.member, to=to.member)
        sent = 0

        def has_arrived() -> bool:
            nonlocal sent
            arrived = {each.term for each in self.received[to.member.replica] if each.sender == sender.member}
            if not arrived:
                sent += 1
                sender.send([attrs.evolve(message, term=sent)])
            return sent in arrived

        await wait_in_reactor(network, has_arrived)


@pytest.fixture(autouse=True, params=["plain", "TLS"])
def _with_and_without_tls(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "TLS":
        monkeypatch.setattr(Replicas, "certificates", Certificates(tmp_path))


# poll interval


def append(sender: int, to: int, payloads: list[bytes]) -> Append:
    entries = tuple(Entry(number, 1, EntryKind.OPERATION, payload) for number, payload in enumerate(payloads, 1))
    return Append(
        sender=member(sender),
        to=member(to),
        term=1,
        previous_index=0,
        previous_term=0,
        entries=entries,
        commit_index=0,
    )


@pytest.mark.gate
@pytest_twisted.ensureDeferred
async def test_three_replicas_send_to_each_other() -> None:
    """Small and maximum-size messages flow on all connections concurrently, each in order."""
    async with Replicas(0, 1, 2) as replicas:
        longest = append(
            0,
            0,
            [
                b"x" * (DEFAULT_BOUNDS.append_bytes - ENTRY_OVERHEAD_BYTES - 1),
                b"y" * (KEY_BYTES_MAX + VALUE_BYTES_MAX + 64),
            ],
        )
        for number in range(100):
            for sender, links in replicas.links.items():
                for to in replicas.links:
                    if to != sender:
                        links.send([heartbeat(sender, to, number)])
                        if number % 40 == 0:
                            links.send([attrs.evolve(longest, sender=member(sender), to=member(to))])
        await wait_in_reactor(network, lambda: all(len(received) >= 2 * 103 for received in replicas.received.values()))
        for to, received in replicas.received.items():
            for sender in {0, 1, 2} - {to}:
                from_there = [message for message in received if message.sender == member(sender)]
                beats = [message.term for message in from_there if isinstance(message, Heartbeat)]
                assert beats == list(range(100))
                assert [message.entries for message in from_there if isinstance(message, Append)] == 3 * [
                    longest.entries
                ]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this socket option")
@pytest_twisted.ensureDeferred
async def test_only_a_connection_that_carries_a_snapshot_is_paced() -> None:
    async with Replicas(0, 1, 2) as replicas:
        replicas.links[0].send([snapshot_piece(0, 1, b"data"), append(0, 2, [b"entry"])])
        sockets = [replicas.outgoing(0, to).transport.getHandle() for to in (1, 2)]
        assert [each.getsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE) > 0 for each in sockets] == [True, False]


@pytest_twisted.ensureDeferred
async def test_a_restarted_peer_reconnects_even_with_another_disk() -> None:
    async with Replicas(0, 1) as replicas:
        await replicas.stop(1)
        replicas.start(1, disk=b"x")
        await replicas.connected()
        replicas.links[0].send([heartbeat(0, 1)])  # to the previous disk
        replicas.links[0].send([attrs.evolve(heartbeat(0, 1, 2), to=member(1, b"x"))])
        await wait_in_reactor(network, lambda: bool(replicas.received[1]))
        assert [message.term for message in replicas.received[1]] == [2]


@pytest_twisted.ensureDeferred
async def test_a_peer_that_has_moved_is_found() -> None:
    """The peer's certificate lists a host name, not the IP address that it connects from."""
    async with Replicas(0, 1) as replicas:
        await replicas.stop(1)
        (replicas.ports[1],) = free_ports(1)
        if replicas.certificates is not None:
            replicas.certificates.renew("s0.1", host="s0-1.example")
        replicas.start(1)
        await replicas.connected()


@pytest_twisted.ensureDeferred
async def test_a_peer_that_does_not_read_costs_a_bounded_number_of_bytes() -> None:
    async with Replicas(0, 1) as replicas:
        incoming, links, outgoing = replicas.hold(1), replicas.links[0], replicas.outgoing(0, 1)
        message = append(0, 1, [b"x" * MIB])
        for _ in range(2 * PEER_BUFFER_BYTES_MAX // MIB):
            links.send([message])
        assert PEER_BUFFER_BYTES_MAX < outgoing.unsent_bytes < PEER_BUFFER_BYTES_MAX + 2 * MIB
        waiting = outgoing.unsent_bytes
        links.send([heartbeat(0, 1, 1)])
        assert outgoing.unsent_bytes == waiting, "beyond the limit even small messages are dropped"
        incoming.release()
        await wait_in_reactor(network, lambda: not outgoing.unsent_bytes)
        links.send([heartbeat(0, 1, 2)])
        await wait_in_reactor(
            network, lambda: any(isinstance(received, Heartbeat) for received in replicas.received[1])
        )
        assert replicas.received[1].pop() == heartbeat(0, 1, 2)
        assert len(replicas.received[1]) > PEER_BUFFER_BYTES_MAX // MIB
        assert all(received == message for received in replicas.received[1])


@pytest_twisted.ensureDeferred
async def test_the_buffer_limit_also_holds_within_one_batch() -> None:
    async with Replicas(0, 1) as replicas:
        replicas.hold(1)
        links, outgoing = replicas.links[0], replicas.outgoing(0, 1)
        links.send([append(0, 1, [b"x" * MIB])] * (3 * PEER_BUFFER_BYTES_MAX // MIB))
        assert outgoing.unsent_bytes < PEER_BUFFER_BYTES_MAX + 2 * MIB


@pytest_twisted.ensureDeferred
async def test_a_window_of_snapshot_chunks_arrives_whole() -> None:
    async with Replicas(0, 1) as replicas:
        links, piece = replicas.links[0], snapshot_piece(0, 1, b"x" * MIB)
        for number in range(WINDOW_CHUNKS):
            links.send([attrs.evolve(piece, offset=number * MIB)])
        assert links.dropped == 0
        await wait_in_reactor(network, lambda: len(replicas.received[1]) == WINDOW_CHUNKS)


@pytest_twisted.ensureDeferred
async def test_copies_of_a_snapshot_chunk_do_not_pile_up() -> None:
    async with Replicas(0, 1) as replicas:
        incoming, links, outgoing = replicas.hold(1), replicas.links[0], replicas.outgoing(0, 1)
        piece = snapshot_piece(0, 1, b"x" * MIB)
        while not outgoing.unsent_bytes:  # until the kernel's buffers are full
            links.send([piece])
        waiting = outgoing.unsent_bytes
        assert waiting < 2 * MIB
        links.send([piece])
        assert outgoing.unsent_bytes == waiting
        incoming.release()
        await wait_in_reactor(network, lambda: not outgoing.unsent_bytes)


@pytest_twisted.ensureDeferred
async def test_a_peer_that_reads_nothing_for_some_seconds_keeps_its_connection() -> None:
    """The process may be stopped or busy, and would not respond on a new connection either."""
    if Replicas.certificates is not None:
        pytest.skip("TLS has the same sockets, and this takes seconds")
    async with Replicas(0, 1) as replicas:
        incoming, links, outgoing = replicas.hold(1), replicas.links[0], replicas.outgoing(0, 1)
        while not outgoing.unsent_bytes:  # until the receive window is full
            links.send([append(0, 1, [b"x" * MIB])])
        await deferLater(network, 2 * PEER_UNACKNOWLEDGED_SECONDS_MAX)
        assert outgoing.open and replicas.outgoing(0, 1) is outgoing
        incoming.release()
        await wait_in_reactor(network, lambda: not outgoing.unsent_bytes)


@pytest_twisted.ensureDeferred
async def test_shutdown_does_not_hang_on_a_peer_that_does_not_read() -> None:
    async with Replicas(0, 1) as replicas:
        replicas.hold(1)
        for _ in range(8):
            replicas.links[0].send([append(0, 1, [b"x" * MIB])])
        began = network.seconds()
        await replicas.stop(0)
        assert 0.5 * CLOSE_SECONDS_MAX < network.seconds() - began < 4 * CLOSE_SECONDS_MAX


@pytest_twisted.ensureDeferred
async def test_both_ends_of_a_link_have_priority_over_clients() -> None:
    """Otherwise the rest of a long Append, and the heartbeats behind it, would wait for every busy client."""
    async with Replicas(0, 1) as replicas:
        priorities = [getattr(each, "priority", None) for each in network.getReaders()]
        assert priorities.count(Priority.PEER) == 2 * len(replicas.links)
