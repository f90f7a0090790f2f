"""Outgoing peer connections: message delivery, reconnection and address discovery."""

from itertools import pairwise
from random import Random
from typing import Any

import attrs
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.test.iosim import ConnectionCompleter, IOPump

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.limits import PEER_CONNECT_SECONDS_MAX, PEER_HELLO_SECONDS_MAX, RETRY_SECONDS_MAX, RETRY_SECONDS_MIN
from madkv.model.addresses import Address
from madkv.node.transport.address_cache import AddressCache
from madkv.node.transport.peer_link import HINTS_MAX
from madkv.node.transport.peer_port import PeerFactory, PeerProtocol
from madkv.raft.messages import Message
from madkv.wire import codec
from tests.memory_network import MemoryNetwork
from tools.fixtures.links import RecordedEvents, peer_links
from tools.fixtures.peers import CLUSTER, LogCase, heartbeat, hello_fields, member
from tools.fixtures.servers import starting_server


def cached(addresses: dict[str, Address]) -> AddressCache:
    address_cache = AddressCache()
    address_cache.record(addresses)
    return address_cache


class LinksTest(LogCase):
    """Replicas 0 and 1 on a simulated network."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = MemoryNetwork()
        self.network = ConnectionCompleter(self.clock)
        self.received: list[Message] = []
        self.factory = PeerFactory(self.clock, "a node", lambda: self.other, introduce=None)
        self.misconfigurations: list[str] = []
        events = RecordedEvents(self.received.append, self.fail)
        self.other = peer_links(self.clock, CLUSTER, member(1), 1001, {0: ("127.0.0.1", 1000)}, events)
        self.clock.listenTCP(1001, self.factory)
        self.start("127.0.0.1")
        self.pump: IOPump | None = None

    def start(self, host: str | None, address_cache: AddressCache | None = None) -> None:
        """Start replica 0 with its peer configured at `host`, or with no configured address."""
        addresses = {} if host is None else {1: (host, 1001)}
        self.events = RecordedEvents(self._never, self.misconfigurations.append)
        self.links = peer_links(
            self.clock, CLUSTER, member(0), 1000, addresses, self.events, address_cache=address_cache
        )
        self.links.start()

    def restart(self, host: str | None, address_cache: AddressCache) -> None:
        """Restart replica 0 before its first connection attempt completes."""
        self.successResultOf(self.links.stop())
        self.clock.tcpClients.clear()
        self.start(host, address_cache)

    def _never(self, message: Message) -> None:
        raise AssertionError("outgoing connections receive no messages")

    def tearDown(self) -> None:
        stopped = self.links.stop()
        if self.pump is not None:
            self.pump.flush()
        self.successResultOf(stopped)
        for protocol in list(self.factory.connections):
            protocol.connectionLost()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def connect(self) -> IOPump:
        self.pump = self.clock.connect_once()
        assert self.pump is not None, "no attempt to connect"
        self.pump.flush()
        return self.pump

    def lose(self) -> None:
        assert self.pump is not None
        for protocol in list(self.factory.connections):
            protocol.transport.abortConnection()
        self.pump.flush()

    def deliver(self, message: Message) -> None:
        self.links.send([message])
        assert self.pump is not None
        self.pump.flush()

    def test_messages_sent_singly_arrive_like_a_batch(self) -> None:
        pump, rng = self.connect(), Random(0)
        messages = [heartbeat(0, 1, rng.getrandbits(30)) for _ in range(20)]
        self.links.send(messages)
        pump.flush()
        for message in messages:
            self.links.send([message])
            pump.flush()
        self.assertEqual(self.received, 2 * messages)

    def test_disconnects_and_reconnects_are_reported(self) -> None:
        events = self.events.outgoing
        self.connect()
        self.assertEqual((events, self.links.connected), ([], {1: True}), "the first connection is not an event")
        self.lose()
        self.assertEqual((events, self.links.connected), ([("lost", 1)], {1: False}))
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()
        self.assertEqual(events, [("lost", 1), ("back", 1)])

    def test_a_peers_format_level_is_queried_on_its_link(self) -> None:
        pump = self.connect()
        asked = self.links.known_level(1)
        pump.flush()
        self.assertEqual(self.successResultOf(asked), LATEST)
        asked = self.links.known_level(1)
        self.lose()
        self.failureResultOf(asked, MadKVError)

    def test_another_node_at_a_peers_address_is_not_asked_for_its_format_level(self) -> None:
        """The real peer may be elsewhere, and running an older version."""
        self.other.group = "s1"
        self.connect()
        self.assertEqual(self.links.connected, {1: False})
        self.failureResultOf(self.links.known_level(1), MadKVError)

    def test_a_peer_that_is_leaving_does_not_answer_for_its_format_level(self) -> None:
        """Its link ends before the group's configuration has dropped it."""
        self.links.forget(1)
        self.failureResultOf(self.links.known_level(1), MadKVError)

    def test_peer_hello_carries_the_format_level(self) -> None:
        """An older version then refuses the connection with a message that names both versions."""
        self.events.level = LATEST + 1
        self.connect()
        refusal = f"knows format levels up to {LATEST}, the other one is at level {LATEST + 1}"
        self.assertEqual((self.logged(refusal), self.links.connected), (2, {1: False}))

    def test_messages_are_delivered_once_connected(self) -> None:
        self.links.send([heartbeat(0, 1, 1)])  # dropped: there is no connection yet
        self.connect()
        self.deliver(heartbeat(0, 1, 2))
        self.deliver(heartbeat(0, 1, 3))
        self.assertEqual(self.received, [heartbeat(0, 1, 2), heartbeat(0, 1, 3)])
        self.assertEqual(self.lines, ["connected to s0.1 (127.0.0.1:1001)"])

    def test_messages_for_unknown_members_are_dropped(self) -> None:
        pump = self.connect()
        for to in (member(1, b"x"), member(2)):
            self.links.send([attrs.evolve(heartbeat(0, 1), to=to)])
        self.assertFalse(pump.clientIO.getOutBuffer())

    def test_reconnection_backs_off_exponentially(self) -> None:
        began = []
        for _ in range(8):
            self.assertEqual(len(self.clock.tcpClients), 1)
            began.append(self.clock.seconds())
            self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
            while not self.clock.tcpClients:
                self.clock.advance(0.01)
        waits = [later - before for before, later in pairwise(began)]
        for wait, wanted in zip(waits, [RETRY_SECONDS_MIN * 2**number for number in range(7)], strict=True):
            self.assertLess(abs(wait - min(wanted, RETRY_SECONDS_MAX)), 0.03)
        self.assertEqual(self.logged("no connection to s0.1 (127.0.0.1:1001)"), 1)
        self.assertEqual(len(self.lines), 1)

    def connect_from(self, host: str, ports: str, **changed: Any) -> PeerProtocol:
        """Simulate the peer connecting from `host` and advertising these ports."""
        factory = PeerFactory(self.clock, "a node", lambda: self.links, introduce=None)
        incoming = factory.buildProtocol(None)
        incoming.makeConnection(StringTransport(peerAddress=IPv4Address("TCP", host, 50000)))
        incoming.dataReceived(codec.request(1, codec.PEER_HELLO, hello_fields(replica=1, ports=ports, **changed)))
        return incoming

    def fail_to(self, host: str, port: int) -> None:
        """Assert that the next attempt goes to this address, and fail it."""
        self.assertEqual([client[:2] for client in self.clock.tcpClients], [(host, port)])
        self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
        self.clock.advance(0)

    def test_a_peer_that_has_moved_is_found(self) -> None:
        self.fail_to("127.0.0.1", 1001)
        incoming = self.connect_from("10.0.0.5", "1000,2001")
        self.clock.advance(0)
        self.fail_to("127.0.0.1", 1001)
        self.clock.listenTCP(2001, self.factory)
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(self.lines[-1], "connected to s0.1 (10.0.0.5:2001)")
        self.lose()
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()  # the peer is back at its first address, and the other one is forgotten
        self.assertEqual(self.lines[-1], "connected to s0.1 (127.0.0.1:1001)")
        self.lose()
        self.clock.advance(RETRY_SECONDS_MAX)
        self.fail_to("127.0.0.1", 1001)
        self.assertEqual(self.clock.tcpClients, [])
        incoming.connectionLost()

    def test_a_peer_is_found_where_it_was_before_a_restart(self) -> None:
        address_cache = cached({"s0.1": ("10.0.0.5", 1001)})
        self.restart("127.0.0.9", address_cache)
        self.fail_to("127.0.0.9", 1001)
        self.connect()
        self.assertEqual(self.lines[-1], "connected to s0.1 (10.0.0.5:1001)")

    def test_an_address_is_cached_only_after_the_handshake(self) -> None:
        address_cache = AddressCache()
        self.restart("127.0.0.1", address_cache)
        self.other.group = "s1"
        self.connect()
        self.assertEqual(address_cache, {})
        self.other.group = "s0"
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()
        self.assertEqual(address_cache, {"s0.1": ("127.0.0.1", 1001)})

    def test_an_unconfigured_peer_is_found_through_hints(self) -> None:
        """The managers supply the peer's address, and a stale address does not shadow a newer one."""
        self.restart(None, AddressCache())
        self.clock.advance(RETRY_SECONDS_MAX)
        self.assertEqual((self.clock.tcpClients, self.links.connected), ([], {}))
        for host in ("10.0.0.4", "10.0.0.5"):
            self.links.expect(1, (host, 1001))
        self.clock.advance(RETRY_SECONDS_MAX)
        self.fail_to("10.0.0.4", 1001)
        self.connect()
        self.assertEqual((self.links.connected, self.links.replicas), ({1: True}, {1}))
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def attempts(self) -> list[Address]:
        """Return the addresses tried within a second, failing each attempt."""
        self.clock.advance(RETRY_SECONDS_MAX)
        tried = []
        while self.clock.tcpClients:
            tried.append(self.clock.tcpClients[0][:2])
            self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
            self.clock.advance(0)
        return tried

    def test_a_peer_advertises_the_other_replicas(self) -> None:
        """The managers may know only client ports. A loopback address refers to the reporting peer's host."""
        self.other.expect(2, ("10.0.0.2", 1002))
        self.other.expect(3, ("127.0.0.1", 1003))
        self.other.expect(4)
        address_cache = AddressCache()
        self.restart("10.0.0.1", address_cache)
        self.connect()
        self.assertEqual(
            address_cache, {"s0.1": ("10.0.0.1", 1001), "s0.2": ("10.0.0.2", 1002), "s0.3": ("10.0.0.1", 1003)}
        )
        self.assertEqual(set(self.attempts()), {("10.0.0.2", 1002), ("10.0.0.1", 1003)})

    def test_a_peer_advertises_the_cached_address_of_a_moved_replica(self) -> None:
        """The reporting peer still has the old address in its options, and has restarted since."""
        events, cache = RecordedEvents(self._never, self.fail, LATEST), cached({"s0.2": ("10.0.0.9", 1002)})
        self.other = peer_links(
            self.clock, CLUSTER, member(1), 1001, {2: ("10.0.0.2", 1002)}, events, address_cache=cache
        )
        self.connect()
        self.assertEqual(self.links.address_cache["s0.2"], ("10.0.0.9", 1002))
        self.assertEqual(set(self.attempts()), {("10.0.0.9", 1002), ("10.0.0.2", 1002)})

    def test_hints_do_not_displace_a_confirmed_address(self) -> None:
        self.restart(None, cached({"s0.1": ("10.0.0.9", 1001)}))
        for port in range(2 * HINTS_MAX):
            self.links.hello_response_received(
                {b"addresses": b"1=10.0.0.1:%d,x=y,2=10.0.0.2:0,99=h:1" % (2000 + port)}, "10.0.0.2"
            )
        tried = self.attempts()
        self.assertEqual((tried[0], len(set(tried)), self.links.replicas), (("10.0.0.9", 1001), 1 + HINTS_MAX, {1}))

    def test_hints_do_not_resurrect_a_removed_replica(self) -> None:
        self.links.forget(2)
        self.links.hello_response_received({b"addresses": b"2=10.0.0.2:1002"}, "10.0.0.1")
        self.assertEqual(self.links.replicas, {1})

    def test_a_non_member_has_a_link_only_while_it_is_connected(self) -> None:
        """This replica is lagging, and believes that replica 1 has left the group."""
        self.restart(None, AddressCache())
        incoming = self.connect_from("10.0.0.5", "1000,1001")
        self.links.forget(1)
        self.links.send([heartbeat(0, 1)])
        self.connect()
        self.links.forget(1)
        self.deliver(heartbeat(0, 1, 2))
        self.assertEqual((self.received, self.links.replicas), ([heartbeat(0, 1, 2)], set()))
        incoming.connectionLost()
        self.pump.flush()
        self.links.send([heartbeat(0, 1)])
        self.assertEqual((self.factory.connections, self.attempts()), ({}, []))

    def test_a_retired_disk_does_not_shadow_its_replacement(self) -> None:
        """The retired disk is running again at the configured address."""
        replaced = attrs.evolve(self.other, member=member(1, b"o"), events=RecordedEvents(self._never, self.fail))
        old = PeerFactory(self.clock, "a node", lambda: replaced, introduce=None)
        self.clock.tcpServers.clear()
        self.clock.listenTCP(1001, old)
        self.clock.listenTCP(2001, self.factory)
        to_old = self.connect()
        incoming = self.connect_from("10.0.0.5", "1000,2001")
        self.links.send([heartbeat(0, 1)])
        self.connect()
        self.deliver(heartbeat(0, 1, 2))
        for protocol in list(old.connections):
            protocol.transport.abortConnection()
        to_old.flush()
        self.deliver(heartbeat(0, 1, 3))
        self.assertEqual(self.received, [heartbeat(0, 1, 2), heartbeat(0, 1, 3)])
        # The regular link now reaches the new disk, which would keep closing one of two parallel connections.
        to_guest = self.pump
        self.connect()
        to_guest.flush()
        self.deliver(heartbeat(0, 1, 4))
        self.assertEqual((len(self.received), self.links.connected, self.attempts()), (3, {1: True}, []))
        incoming.connectionLost()

    def test_a_guest_link_stops_on_disk_id_mismatch(self) -> None:
        """The non-member's host lost power, so its connection is half-open. Two links would keep displacing each
        other.
        """
        pumps = [self.connect()]
        incoming = self.connect_from("127.0.0.1", "1000,1001", disk=b"o" * 16)
        for _ in range(10):
            self.links.send([attrs.evolve(heartbeat(0, 1), to=member(1, b"o"))])
            self.clock.advance(RETRY_SECONDS_MAX)
            if self.clock.tcpClients:
                pumps.append(self.connect())
            for pump in pumps:
                pump.flush()
        self.assertEqual(len(pumps), 3, "the regular link, the guest's, and the regular one again")
        self.deliver(heartbeat(0, 1))
        self.assertEqual(self.received, [heartbeat(0, 1)])
        incoming.connectionLost()

    def test_a_wrong_peer_address_is_a_misconfiguration_only_if_no_other_is_cached(self) -> None:
        """Two peers may have swapped addresses since these options were written."""
        for address_cache, misconfigurations in ((AddressCache(), 1), (cached({"s0.1": ("10.0.0.5", 1001)}), 0)):
            self.restart("127.0.0.1", address_cache)
            self.other.group = "s1"
            self.patch(self.links, "peer_rejected", lambda replica, why: self.misconfigurations.append(why))
            self.connect()
            self.assertEqual(len(self.misconfigurations), misconfigurations)
            self.misconfigurations.clear()

    def test_an_incoming_connection_skips_the_backoff(self) -> None:
        """The peer has restarted, and an election may be waiting for it."""
        for _ in range(8):
            self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
            self.clock.advance(RETRY_SECONDS_MAX)
        self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
        self.clock.advance(RETRY_SECONDS_MIN)
        self.assertEqual(self.clock.tcpClients, [])
        incoming = self.connect_from("127.0.0.1", "1000,1001")
        self.clock.advance(0)
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)
        incoming.connectionLost()

    def test_a_hanging_attempt_counts_towards_the_backoff(self) -> None:
        """When packets are dropped an attempt takes a full second, so there must be no further second of backoff."""
        for _ in range(6):
            self.network.failOnce()
            self.clock.advance(RETRY_SECONDS_MAX)
        self.assertEqual(len(self.clock.tcpClients), 1)
        self.assertEqual(self.clock.tcpClients[0][3], PEER_CONNECT_SECONDS_MAX)
        self.clock.advance(PEER_CONNECT_SECONDS_MAX)
        self.network.failOnce()
        self.clock.advance(0)
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_hanging_name_resolution_times_out(self) -> None:
        self.network.failOnce()
        self.successResultOf(self.links.stop())
        resolver, self.clock.nameResolver = self.clock.nameResolver, NeverResolves()
        self.start("peer.example")
        self.clock.advance(RETRY_SECONDS_MIN)
        self.assertEqual(self.clock.tcpClients, [])
        self.clock.nameResolver = resolver
        self.clock.advance(2 * PEER_CONNECT_SECONDS_MAX)
        self.clock.advance(0)
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_a_lost_connection_is_replaced_immediately(self) -> None:
        for _ in range(3):
            self.connect()
            self.clock.advance(RETRY_SECONDS_MAX)
            self.lose()
            self.clock.advance(0)
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_a_flapping_connection_backs_off(self) -> None:
        connections = 0
        for _ in range(1000):
            if self.clock.tcpClients:
                self.connect()
                connections += 1
                self.lose()
            self.clock.advance(0.01)
        self.assertLess(connections, 16)

    def test_a_refused_replica_retries_and_logs_once(self) -> None:
        self.other.group = "s1"
        for _ in range(4):
            self.connect()
            self.assertEqual(self.factory.connections, {})
            self.clock.advance(RETRY_SECONDS_MAX - 0.01)
            self.assertEqual(self.clock.tcpClients, [])
            self.clock.advance(0.02)
        refusal = "s0.1 (127.0.0.1:1001) refuses this replica: this is s1.1, but the --peers of s0.0 have its address"
        self.assertEqual(self.logged(refusal), 1)
        self.assertEqual(self.logged("refused a connection"), 1)
        self.other.group = "s0"
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)
        self.assertEqual(len(self.lines), 3)

    def test_a_starting_peer_is_retried(self) -> None:
        self.factory.current_links = lambda: None
        self.connect()
        self.factory.current_links = lambda: self.other
        self.clock.advance(RETRY_SECONDS_MIN)
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_an_unanswered_peer_hello_times_out(self) -> None:
        self.pump = self.clock.connect_once()
        self.clock.advance(0)
        self.clock.advance(PEER_HELLO_SECONDS_MAX)
        assert self.pump is not None
        self.pump.flush()
        self.assertEqual(self.logged("no answer"), 1)
        self.clock.advance(0)
        self.connect()
        self.deliver(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_a_peer_with_another_protocol_is_logged_once(self) -> None:
        """Every peer rejects the connection if this node alone was started without TLS."""
        for _ in range(5):
            pump = self.pump = self.clock.connect_once()
            assert pump is not None
            pump.client.dataReceived(b"\x15\x03\x03\x00\x02\x02\x46")
            pump.flush()
            self.clock.advance(RETRY_SECONDS_MAX)
        (line,) = [line for line in self.lines if "it requires TLS" in line]
        self.assertIn("no connection to s0.1 (127.0.0.1:1001): it requires TLS", line)
        self.connect()

    def test_a_client_port_in_peers_is_diagnosed(self) -> None:
        port_for_clients: Any = starting_server(self.clock, b"s0.1")
        self.clock.tcpServers[0] = (1001, port_for_clients, *self.clock.tcpServers[0][2:])
        self.connect()
        self.assertEqual(self.lines[-1], "no connection to s0.1 (127.0.0.1:1001): it is not a p2p port; see --peers")

    def test_messages_sent_before_stop_are_delivered(self) -> None:
        pump = self.connect()
        self.links.send([heartbeat(0, 1)])
        stopped = self.links.stop()
        self.assertNoResult(stopped)
        self.links.send([heartbeat(0, 1)])
        pump.flush()
        self.successResultOf(stopped)
        self.assertEqual(len(self.received), 1)

    def test_stop_cancels_a_connection_attempt_silently(self) -> None:
        self.successResultOf(self.links.stop())
        self.assertEqual(self.lines, [])

    def test_stop_between_attempts_prevents_the_next_one(self) -> None:
        self.network.failOnce()
        self.successResultOf(self.links.stop())
        self.clock.advance(10)
        self.assertEqual(self.clock.tcpClients, [])

    def test_stop_completes_during_peer_hello(self) -> None:
        self.pump = self.clock.connect_once()
        stopped = self.links.stop()
        assert self.pump is not None
        self.pump.flush()
        self.successResultOf(stopped)


class NeverResolves:
    """An unreachable name server."""

    def resolveHostName(self, receiver: Any, name: str, portNumber: int) -> None:
        """Never respond."""
