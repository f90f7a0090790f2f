"""Connections to other replicas: what is sent, and how a lost peer is found again."""

from itertools import pairwise
from typing import Any

import attrs
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.test.iosim import ConnectionCompleter, IOPump

from madkv.addresses import Address
from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.limits import PEER_CONNECT_SECONDS_MAX, PEER_HELLO_SECONDS_MAX, RETRY_SECONDS_MAX, RETRY_SECONDS_MIN
from madkv.node.address_cache import AddressCache
from madkv.node.peer_link import HINTS_MAX
from madkv.node.peer_port import PeerFactory, PeerProtocol
from madkv.node.peers import PeerLinks
from madkv.raft.messages import Message
from madkv.server.clustered import _Starting
from madkv.server.service import ServerFactory
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box, field
from tools.fixtures.peers import CLUSTER, LogCase, heartbeat, hello_fields, member


def noted(addresses: dict[str, Address]) -> AddressCache:
    address_cache = AddressCache()
    address_cache.note(addresses)
    return address_cache


class LinksTest(LogCase):
    """Replicas 0 and 1 on a simulated network."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = MemoryReactorClock()
        self.network = ConnectionCompleter(self.clock)
        self.received: list[Message] = []
        self.factory = PeerFactory(self.clock)
        self.misfits: list[str] = []
        self.other = PeerLinks(
            self.clock, CLUSTER, "s0", member(1), 1001, {0: ("127.0.0.1", 1000)}, self.received.append, self.fail
        )
        self.factory.attach(self.other)
        self.clock.listenTCP(1001, self.factory)
        self.start("127.0.0.1")
        self.pump: IOPump | None = None

    def start(self, host: str | None, address_cache: AddressCache | None = None) -> None:
        """Have replica 0 connect to its peer, that is to be found at `host`, if its options tell."""
        addresses = {} if host is None else {1: (host, 1001)}
        self.links = PeerLinks(
            *(self.clock, CLUSTER, "s0", member(0), 1000, addresses, self._never, self.misfits.append),
            address_cache=AddressCache() if address_cache is None else address_cache,
        )
        self.links.start()

    def start_again(self, host: str | None, address_cache: AddressCache) -> None:
        """Have replica 0 start again, before its first attempt has led anywhere."""
        self.successResultOf(self.links.stop())
        self.clock.tcpClients.clear()
        self.start(host, address_cache)

    def _never(self, message: Message) -> None:
        raise AssertionError("nothing comes on the connections that one opens")

    def tearDown(self) -> None:
        stopped = self.links.stop()
        if self.pump is not None:
            self.pump.flush()
        self.successResultOf(stopped)
        for protocol in list(self.factory.connections):
            protocol.connectionLost()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def connect(self) -> IOPump:
        self.pump = self.network.succeedOnce(greet=False)
        assert self.pump is not None, "no attempt to connect"
        self.pump.flush()
        return self.pump

    def lose(self) -> None:
        assert self.pump is not None
        for protocol in list(self.factory.connections):
            protocol.transport.abortConnection()
        self.pump.flush()

    def pass_on(self, message: Message) -> None:
        self.links.send([message])
        assert self.pump is not None
        self.pump.flush()

    def test_a_peer_that_is_lost_and_back_is_noted(self) -> None:
        noted: list[tuple[str, int]] = []
        self.links.on_event = lambda what, replica: noted.append((what, replica))
        self.connect()
        self.assertEqual((noted, self.links.connected), ([], {1: True}), "the first time it is just there")
        self.lose()
        self.assertEqual((noted, self.links.connected), ([("lost", 1)], {1: False}))
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()
        self.assertEqual(noted, [("lost", 1), ("back", 1)])

    def test_a_peer_is_asked_for_the_level_that_it_knows(self) -> None:
        """On a connection of its own, since the first version closes one on which it is asked what it does not know."""
        pump = self.connect()
        asked = self.links.known_level(1)
        self.connect()
        self.assertEqual(self.successResultOf(asked), LATEST)
        take = PeerProtocol.box_received

        def take_as_the_first_version(protocol: PeerProtocol, box: Box) -> None:
            take(protocol, box | {COMMAND: b"Unheard"})

        self.patch(PeerProtocol, "box_received", take_as_the_first_version)
        asked = self.links.known_level(1)
        self.connect()
        self.assertEqual(self.successResultOf(asked), 1)
        asked = self.links.known_level(1)
        self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
        self.clock.advance(0)
        self.assertIn("nobody listens", str(self.failureResultOf(asked, MadKVError).value))
        self.assertEqual(self.links.connected, {1: True})
        self.pump = pump

    def test_another_node_at_the_address_of_a_peer_is_not_asked_for_its_level(self) -> None:
        """The peer may be elsewhere, and run the first version."""
        self.other.group = "s1"
        self.connect()
        self.assertEqual(self.links.connected, {1: False})
        self.failureResultOf(self.links.known_level(1), MadKVError)

    def test_above_level_1_it_says_so_to_its_peers(self) -> None:
        """The first version then refuses the connection with a line that names the versions."""
        self.links.level = lambda: LATEST + 1
        self.connect()
        refusal = f"knows format levels up to {LATEST}, the other one is of level {LATEST + 1}"
        self.assertEqual((self.logged(refusal), self.links.connected), (2, {1: False}))

    def test_what_is_sent_arrives(self) -> None:
        self.links.send([heartbeat(0, 1, 1)])  # lost: there is no connection yet
        self.connect()
        self.pass_on(heartbeat(0, 1, 2))
        self.pass_on(heartbeat(0, 1, 3))
        self.assertEqual(self.received, [heartbeat(0, 1, 2), heartbeat(0, 1, 3)])
        self.assertEqual(self.lines, ["connected to s0.1 (127.0.0.1:1001)"])

    def test_what_is_for_nobody_there_is_not_sent(self) -> None:
        pump = self.connect()
        for to in (member(1, b"x"), member(2)):
            self.links.send([attrs.evolve(heartbeat(0, 1), to=to)])
        self.assertFalse(pump.clientIO.getOutBuffer())

    def test_attempts_come_less_and_less_often(self) -> None:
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

    def comes_from(self, host: str, ports: str, **changed: Any) -> PeerProtocol:
        """The peer connects from there, and says that it listens on its port of these."""
        factory = PeerFactory(self.clock)
        factory.attach(self.links)
        incoming = factory.buildProtocol(None)
        incoming.makeConnection(StringTransport(peerAddress=IPv4Address("TCP", host, 50000)))
        incoming.dataReceived(codec.request(1, codec.PEER_HELLO, hello_fields(replica=1, ports=ports, **changed)))
        return incoming

    def fail_to(self, host: str, port: int) -> None:
        """The next attempt is one to this address, and in vain."""
        self.assertEqual([client[:2] for client in self.clock.tcpClients], [(host, port)])
        self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
        self.clock.advance(0)

    def test_a_peer_that_has_moved_is_found(self) -> None:
        self.fail_to("127.0.0.1", 1001)
        incoming = self.comes_from("10.0.0.5", "1000,2001")
        self.clock.advance(0)
        self.fail_to("127.0.0.1", 1001)
        self.clock.listenTCP(2001, self.factory)
        self.connect()
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(self.lines[-1], "connected to s0.1 (10.0.0.5:2001)")
        self.lose()
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()  # it is back at its first address, and the other one is forgotten
        self.assertEqual(self.lines[-1], "connected to s0.1 (127.0.0.1:1001)")
        self.lose()
        self.clock.advance(RETRY_SECONDS_MAX)
        self.fail_to("127.0.0.1", 1001)
        self.assertEqual(self.clock.tcpClients, [])
        incoming.connectionLost()

    def test_a_peer_is_found_where_it_was_before_a_restart(self) -> None:
        address_cache = noted({"s0.1": ("10.0.0.5", 1001)})
        self.start_again("127.0.0.9", address_cache)
        self.fail_to("127.0.0.9", 1001)
        self.connect()
        self.assertEqual(self.lines[-1], "connected to s0.1 (10.0.0.5:1001)")

    def test_where_a_peer_was_found_is_noted_only_after_it_has_answered(self) -> None:
        address_cache = AddressCache()
        self.start_again("127.0.0.1", address_cache)
        self.other.group = "s1"
        self.connect()
        self.assertEqual(address_cache, {})
        self.other.group = "s0"
        self.clock.advance(RETRY_SECONDS_MAX)
        self.connect()
        self.assertEqual(address_cache, {"s0.1": ("127.0.0.1", 1001)})

    def test_a_peer_that_the_options_do_not_name(self) -> None:
        """The managers tell where it is, and an older answer of theirs does not hide a newer one."""
        self.start_again(None, AddressCache())
        self.clock.advance(RETRY_SECONDS_MAX)
        self.assertEqual((self.clock.tcpClients, self.links.connected), ([], {}))
        for host in ("10.0.0.4", "10.0.0.5"):
            self.links.expect(1, (host, 1001))
        self.clock.advance(RETRY_SECONDS_MAX)
        self.fail_to("10.0.0.4", 1001)
        self.connect()
        self.assertEqual((self.links.connected, self.links.replicas), ({1: True}, {1}))
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def attempts(self) -> list[Address]:
        """The addresses that are tried within a second, all in vain."""
        self.clock.advance(RETRY_SECONDS_MAX)
        tried = []
        while self.clock.tcpClients:
            tried.append(self.clock.tcpClients[0][:2])
            self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
            self.clock.advance(0)
        return tried

    def test_a_peer_tells_where_the_others_are(self) -> None:
        """The managers may know only their ports for clients. An address on loopback is one of the peer's machine."""
        self.assertEqual(self.other.answer_fields(), field(b"disk", member(1).disk), "as in older versions")
        self.other.expect(2, ("10.0.0.2", 1002))
        self.other.expect(3, ("127.0.0.1", 1003))
        self.other.expect(4)
        address_cache = AddressCache()
        self.start_again("10.0.0.1", address_cache)
        self.connect()
        self.assertEqual(
            address_cache, {"s0.1": ("10.0.0.1", 1001), "s0.2": ("10.0.0.2", 1002), "s0.3": ("10.0.0.1", 1003)}
        )
        self.assertEqual(set(self.attempts()), {("10.0.0.2", 1002), ("10.0.0.1", 1003)})

    def test_a_peer_tells_where_it_found_one_that_has_moved(self) -> None:
        """Its options still have the old address, and it has restarted since."""
        self.factory.links = PeerLinks(
            *(self.clock, CLUSTER, "s0", member(1), 1001, {2: ("10.0.0.2", 1002)}, self._never, self.fail),
            level=lambda: LATEST,
            address_cache=noted({"s0.2": ("10.0.0.9", 1002)}),
        )
        self.connect()
        self.assertEqual(self.links.address_cache["s0.2"], ("10.0.0.9", 1002))
        self.assertEqual(set(self.attempts()), {("10.0.0.9", 1002), ("10.0.0.2", 1002)})

    def test_what_others_tell_does_not_hide_where_a_peer_was_found(self) -> None:
        self.start_again(None, noted({"s0.1": ("10.0.0.9", 1001)}))
        for port in range(2 * HINTS_MAX):
            self.links.heard({b"addresses": b"1=10.0.0.1:%d,x=y,2=10.0.0.2:0,99=h:1" % (2000 + port)}, "10.0.0.2")
        tried = self.attempts()
        self.assertEqual((tried[0], len(set(tried)), self.links.replicas), (("10.0.0.9", 1001), 1 + HINTS_MAX, {1}))

    def test_what_others_tell_does_not_bring_back_one_that_has_left(self) -> None:
        self.links.forget(2)
        self.links.heard({b"addresses": b"2=10.0.0.2:1002"}, "10.0.0.1")
        self.assertEqual(self.links.replicas, {1})

    def test_a_guest_is_answered_for_as_long_as_it_is_connected(self) -> None:
        """This replica is behind: as far as it knows, number 1 has left."""
        self.start_again(None, AddressCache())
        incoming = self.comes_from("10.0.0.5", "1000,1001")
        self.links.forget(1)
        self.links.send([heartbeat(0, 1)])
        self.connect()
        self.links.forget(1)
        self.pass_on(heartbeat(0, 1, 2))
        self.assertEqual((self.received, self.links.replicas), ([heartbeat(0, 1, 2)], set()))
        incoming.connectionLost()
        self.pump.flush()
        self.links.send([heartbeat(0, 1)])
        self.assertEqual((self.factory.connections, self.attempts()), ({}, []))

    def test_a_disk_that_was_given_up_does_not_hide_the_one_in_its_place(self) -> None:
        """It runs again at the address in the options."""
        old = PeerFactory(self.clock)
        old.attach(attrs.evolve(self.other, member=member(1, b"o"), receive=self._never))
        self.clock.tcpServers.clear()
        self.clock.listenTCP(1001, old)
        self.clock.listenTCP(2001, self.factory)
        to_old = self.connect()
        incoming = self.comes_from("10.0.0.5", "1000,2001")
        self.links.send([heartbeat(0, 1)])
        self.connect()
        self.pass_on(heartbeat(0, 1, 2))
        for protocol in list(old.connections):
            protocol.transport.abortConnection()
        to_old.flush()
        self.pass_on(heartbeat(0, 1, 3))
        self.assertEqual(self.received, [heartbeat(0, 1, 2), heartbeat(0, 1, 3)])
        # From now on, the usual link leads to it. It would close one of two connections again and again.
        to_guest = self.pump
        self.connect()
        to_guest.flush()
        self.pass_on(heartbeat(0, 1, 4))
        self.assertEqual((len(self.received), self.links.connected, self.attempts()), (3, {1: True}, []))
        incoming.connectionLost()

    def test_a_guest_whose_address_has_another_disk_now_is_given_up(self) -> None:
        """Its machine has lost power, so its connection has not ended. Two links would displace each other."""
        pumps = [self.connect()]
        incoming = self.comes_from("127.0.0.1", "1000,1001", disk=b"o" * 16)
        for _ in range(10):
            self.links.send([attrs.evolve(heartbeat(0, 1), to=member(1, b"o"))])
            self.clock.advance(RETRY_SECONDS_MAX)
            if self.clock.tcpClients:
                pumps.append(self.connect())
            for pump in pumps:
                pump.flush()
        self.assertEqual(len(pumps), 3, "the usual link, the guest's, and the usual one again")
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(self.received, [heartbeat(0, 1)])
        incoming.connectionLost()

    def test_wrong_options_matter_only_if_the_peer_is_nowhere_else(self) -> None:
        """Two peers may have exchanged their addresses since these options were written."""
        for address_cache, misfits in ((AddressCache(), 1), (noted({"s0.1": ("10.0.0.5", 1001)}), 0)):
            self.start_again("127.0.0.1", address_cache)
            self.other.group = "s1"
            self.patch(self.links, "disagreed", lambda replica, why: self.misfits.append(why))
            self.connect()
            self.assertEqual(len(self.misfits), misfits)
            self.misfits.clear()

    def test_a_peer_that_connects_is_connected_to_at_once(self) -> None:
        """It has started again, and an election may wait for it."""
        for _ in range(8):
            self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
            self.clock.advance(RETRY_SECONDS_MAX)
        self.network.failOnce(Failure(ConnectionRefusedError("nobody listens")))
        self.clock.advance(RETRY_SECONDS_MIN)
        self.assertEqual(self.clock.tcpClients, [])
        incoming = self.comes_from("127.0.0.1", "1000,1001")
        self.clock.advance(0)
        self.connect()
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)
        incoming.connectionLost()

    def test_an_attempt_that_hangs_counts_as_the_wait(self) -> None:
        """Where packets vanish an attempt takes its whole second: another second of waiting would be too much."""
        for _ in range(6):
            self.network.failOnce()
            self.clock.advance(RETRY_SECONDS_MAX)
        self.assertEqual(len(self.clock.tcpClients), 1)
        self.assertEqual(self.clock.tcpClients[0][3], PEER_CONNECT_SECONDS_MAX)
        self.clock.advance(PEER_CONNECT_SECONDS_MAX)
        self.network.failOnce()
        self.clock.advance(0)
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_a_name_that_is_looked_up_for_ever(self) -> None:
        self.network.failOnce()
        self.successResultOf(self.links.stop())
        resolver = self.clock.installNameResolver(NeverResolves())  # type: ignore[arg-type]
        self.start("peer.example")
        self.clock.advance(RETRY_SECONDS_MIN)
        self.assertEqual(self.clock.tcpClients, [])
        self.clock.installNameResolver(resolver)
        self.clock.advance(2 * PEER_CONNECT_SECONDS_MAX)
        self.clock.advance(0)
        self.assertEqual(len(self.clock.tcpClients), 1)

    def test_a_lost_connection_is_replaced_at_once(self) -> None:
        for _ in range(3):
            self.connect()
            self.clock.advance(RETRY_SECONDS_MAX)
            self.lose()
            self.clock.advance(0)
        self.connect()
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_one_that_is_lost_again_and_again_is_not(self) -> None:
        connections = 0
        for _ in range(1000):
            if self.clock.tcpClients:
                self.connect()
                connections += 1
                self.lose()
            self.clock.advance(0.01)
        self.assertLess(connections, 16)

    def test_a_refused_replica_keeps_trying_and_says_so_once(self) -> None:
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
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)
        self.assertEqual(len(self.lines), 3)

    def test_a_peer_that_is_starting(self) -> None:
        self.factory.links = None
        self.connect()
        self.factory.links = self.other
        self.clock.advance(RETRY_SECONDS_MIN)
        self.connect()
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_a_peer_that_takes_the_connection_and_says_nothing(self) -> None:
        self.pump = self.network.succeedOnce(greet=False)
        self.clock.advance(0)
        self.clock.advance(PEER_HELLO_SECONDS_MAX)
        assert self.pump is not None
        self.pump.flush()
        self.assertEqual(self.logged("no answer"), 1)
        self.clock.advance(0)
        self.connect()
        self.pass_on(heartbeat(0, 1))
        self.assertEqual(len(self.received), 1)

    def test_a_peer_that_speaks_something_else_is_told_of_once(self) -> None:
        """As all of them do when this node alone was started without TLS."""
        for _ in range(5):
            pump = self.pump = self.network.succeedOnce(greet=False)
            assert pump is not None
            pump.client.dataReceived(b"\x15\x03\x03\x00\x02\x02\x46")
            pump.flush()
            self.clock.advance(RETRY_SECONDS_MAX)
        (line,) = [line for line in self.lines if "it requires TLS" in line]
        self.assertIn("no connection to s0.1 (127.0.0.1:1001): it requires TLS", line)
        self.connect()

    def test_peers_with_the_ports_for_clients(self) -> None:
        port_for_clients: Any = ServerFactory(self.clock, _Starting(), b"s0.1", b"")
        self.clock.tcpServers[0] = (1001, port_for_clients, *self.clock.tcpServers[0][2:])
        self.connect()
        self.assertEqual(self.lines[-1], "no connection to s0.1 (127.0.0.1:1001): it is not a p2p port; see --peers")

    def test_what_was_sent_before_the_end_arrives(self) -> None:
        pump = self.connect()
        self.links.send([heartbeat(0, 1)])
        stopped = self.links.stop()
        self.assertNoResult(stopped)
        self.links.send([heartbeat(0, 1)])
        pump.flush()
        self.successResultOf(stopped)
        self.assertEqual(len(self.received), 1)

    def test_the_end_in_the_middle_of_an_attempt(self) -> None:
        self.successResultOf(self.links.stop())
        self.assertEqual(self.lines, [])

    def test_the_end_between_attempts(self) -> None:
        self.network.failOnce()
        self.successResultOf(self.links.stop())
        self.clock.advance(10)
        self.assertEqual(self.clock.tcpClients, [])

    def test_the_end_in_the_middle_of_peer_hello(self) -> None:
        self.pump = self.network.succeedOnce(greet=False)
        stopped = self.links.stop()
        assert self.pump is not None
        self.pump.flush()
        self.successResultOf(stopped)


class NeverResolves:
    """A name server that cannot be reached."""

    def resolveHostName(self, receiver: Any, name: str, portNumber: int) -> None:
        """Say nothing."""
