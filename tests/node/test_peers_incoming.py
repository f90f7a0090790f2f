"""Incoming peer connections: which are accepted, and which are refused or closed."""

from random import Random
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock, StringTransport

from madkv.errors import Busy, Rejected
from madkv.levels import FLOOR, LATEST
from madkv.limits import (
    BOX_BYTES_MAX,
    BOX_SECONDS_MAX,
    LOG_THROTTLE_SECONDS,
    MEMBER_CONNECTIONS_MAX,
    PEER_REFUSALS_KEPT,
    REPLICAS_MAX,
    UNIDENTIFIED_BOX_BYTES_MAX,
    UNIDENTIFIED_MAX,
    UNIDENTIFIED_SECONDS_MAX,
)
from madkv.model.addresses import Address
from madkv.node.transport.peer_port import SENDING_SECONDS, PeerFactory, PeerProtocol
from madkv.raft.messages import Message
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, ERROR_CODE, ERROR_DESCRIPTION, Box, field, parse_boxes
from tools.fixtures.links import RecordedEvents, peer_links
from tools.fixtures.peers import CLUSTER, LogCase, heartbeat, hello_fields, member, raft_box, snapshot_piece


class IncomingTest(LogCase):
    """The accepting side of a replica's p2p port."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = MemoryReactorClock()
        self.received: list[Message] = []
        self.introduced: list[Box] = []
        self.introduce_result: Any = field(b"replica", b"0")
        self.factory = PeerFactory(self.clock, "a node", lambda: self.links, introduce=self._introduce)
        addresses: dict[int, Address] = {1: ("127.0.0.1", 1001), 2: ("127.0.0.1", 1002)}
        self.misconfigurations: list[str] = []
        self.events = RecordedEvents(self.received.append, self.misconfigurations.append)
        self.links = peer_links(self.clock, CLUSTER, member(0), 1000, addresses, self.events)

    def tearDown(self) -> None:
        for protocol in list(self.factory.connections):
            protocol.connectionLost()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    async def _introduce(self, box: Box) -> Any:
        self.introduced.append(box)
        if isinstance(self.introduce_result, Exception):
            raise self.introduce_result
        return await self.introduce_result if isinstance(self.introduce_result, Deferred) else self.introduce_result

    def connect(self) -> tuple[PeerProtocol, StringTransport]:
        protocol, transport = self.factory.buildProtocol(None), StringTransport()
        protocol.makeConnection(transport)
        return protocol, transport

    def ask(self, command: bytes, fields: bytes) -> tuple[StringTransport, Box]:
        """Send one request on a new connection, and return the transport and the response."""
        protocol, transport = self.connect()
        protocol.dataReceived(codec.request(1, command, fields))
        return transport, self.answer_on(transport)

    def answer_on(self, transport: StringTransport) -> Box:
        boxes: list[Box] = []
        self.assertEqual(parse_boxes(transport.value(), boxes), len(transport.value()))
        (answer,) = boxes
        return answer

    def peer(self, replica: int = 1) -> tuple[PeerProtocol, StringTransport]:
        """Return a connection that has completed PeerHello."""
        protocol, transport = self.connect()
        protocol.dataReceived(codec.request(1, codec.PEER_HELLO, hello_fields(replica=replica)))
        self.assertEqual(self.answer_on(transport)[b"disk"], b"d" * 16)
        transport.clear()
        return protocol, transport

    def test_messages_arrive_in_order_and_are_not_answered(self) -> None:
        protocol, transport = self.peer()
        sent = [heartbeat(1, 0, number) for number in range(5)]
        data = b"".join(map(raft_box, sent))
        protocol.dataReceived(data[:100])
        protocol.dataReceived(data[100:])
        self.assertEqual(self.received, sent)
        self.assertEqual(transport.value(), b"")
        self.clock.advance(UNIDENTIFIED_SECONDS_MAX * 10)
        self.assertFalse(transport.disconnecting, "an idle peer is not an error")

    def test_a_message_in_one_read_is_handled_like_one_in_two(self) -> None:
        """Only the former takes the fast path. Most of the messages have a flipped bit."""
        rng = Random(0)
        for number in range(150):
            data = bytearray(raft_box(heartbeat(1, 0, number)))
            if number % 5:
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            outcomes = []
            for reads in [data], [data[:1], data[1:]]:
                protocol, transport = self.peer()
                for each in reads:
                    protocol.dataReceived(bytes(each))
                outcomes.append((self.received[:], transport.disconnecting, transport.value()))
                self.received.clear()
                protocol.connectionLost()
            self.assertEqual(outcomes[0], outcomes[1], data)

    def test_the_progress_of_a_slow_message_is_reported_while_bytes_arrive(self) -> None:
        protocol, _ = self.peer()
        data = raft_box(heartbeat(1, 0, 1))
        for at in range(4):
            protocol.dataReceived(data[at : at + 1])
            self.clock.advance(SENDING_SECONDS)
        self.clock.advance(10 * SENDING_SECONDS)
        self.assertEqual(self.events.sending, [member(1)] * 3)
        protocol.dataReceived(data[4:] + data[:1])  # The next message has only just begun.
        self.assertEqual((len(self.events.sending), len(self.received)), (3, 1))

    def test_an_invalid_peer_hello_is_refused_with_a_reason(self) -> None:
        for changed, code, line in (
            ({"cluster": "f" * 16}, Rejected.code, f"s0.0 belongs to cluster {CLUSTER}, s0.1 to cluster {'f' * 16}"),
            ({"group": "s1"}, Rejected.code, "this is s0.0, but the --peers of s1.1 have its address for s1.0"),
            ({"to": 2}, Rejected.code, "this is s0.0, but the --peers of s0.1 have its address for s0.2"),
            ({"replica": 3}, Rejected.code, "s0.0 does not have s0.3 of 3 replicas among its peers"),
            ({"replica": 0}, Rejected.code, "s0.0 does not have s0.0 of 3 replicas among its peers"),
            ({"ports": "1000"}, Rejected.code, "s0.0 does not have s0.1 of 1 replicas among its peers"),
            ({"ports": "1000,1001,x"}, b"INVALID_ARGUMENT", "the argument 'ports' is not a list of ports"),
            ({"ports": "1000,1001,65536"}, b"INVALID_ARGUMENT", "the argument 'ports' is not a list of ports"),
            ({"ports": None}, b"INVALID_ARGUMENT", "'ports' is missing"),
            ({"version": LATEST + 1}, b"VERSION_MISMATCH", f"up to {LATEST}, the other one is at level {LATEST + 1}"),
            ({"disk": b"short"}, b"INVALID_ARGUMENT", "a disk id has 16 bytes"),
            ({"disk": None}, b"INVALID_ARGUMENT", "'disk' is missing"),
            ({"group": b"\xff" * 1000}, Rejected.code, "\\xff"),
        ):
            transport, answer = self.ask(codec.PEER_HELLO, hello_fields(**changed))
            self.assertEqual(answer[ERROR_CODE], code)
            self.assertIn(line, answer[ERROR_DESCRIPTION].decode())
            self.assertTrue(transport.disconnecting)
            self.assertEqual(self.logged(line), 1)
        self.assertEqual(self.links.incoming, {})

    def test_a_peer_below_the_floor_is_refused_only_while_the_directory_can_go_back(self) -> None:
        self.events.has_old_directory = True
        _, answer = self.ask(codec.PEER_HELLO, hello_fields(version=FLOOR - 1))
        self.assertEqual(answer[ERROR_CODE], b"BUSY", "a peer that only lags must try again")
        self.assertEqual(self.logged("runs MadKV 0.13.0 or older at a format level below 9"), 1)
        self.assertEqual(self.links.incoming, {})
        self.assertNotIn(ERROR_CODE, self.ask(codec.PEER_HELLO, hello_fields(version=FLOOR))[1])
        self.events.has_old_directory = False
        self.assertNotIn(ERROR_CODE, self.ask(codec.PEER_HELLO, hello_fields(version=FLOOR - 1))[1])

    def test_a_replica_that_has_joined_meanwhile_is_accepted(self) -> None:
        for replica, is_accepted in ((4, True), (REPLICAS_MAX, False)):
            _, answer = self.ask(codec.PEER_HELLO, hello_fields(replica=replica, ports=(9,) * (REPLICAS_MAX + 1)))
            self.assertEqual(ERROR_CODE not in answer, is_accepted)
        self.assertEqual(self.links.replicas, {1, 2}, "it is only a guest")

    def test_a_refusal_is_logged_once(self) -> None:
        for _ in range(5):
            self.ask(codec.PEER_HELLO, hello_fields(to=2))
            self.ask(codec.PEER_HELLO, hello_fields(group="s1"))
        self.assertEqual(self.logged("refused a connection"), 2)

    def test_differing_ports_are_accepted(self) -> None:
        """A peer may have moved, or may know that others have."""
        for replica in (1, 2):
            _, answer = self.ask(codec.PEER_HELLO, hello_fields(replica=replica, ports="9,9,9"))
            self.assertNotIn(ERROR_CODE, answer)
        self.assertEqual(self.misconfigurations, [])

    def test_peer_hello_is_busy_until_the_replica_starts(self) -> None:
        self.factory.current_links = lambda: None
        transport, answer = self.ask(codec.PEER_HELLO, hello_fields(cluster="another"))
        self.assertEqual((answer[ERROR_CODE], answer[ERROR_DESCRIPTION]), (Busy.code, b"it is starting"))
        self.assertTrue(transport.disconnecting)
        self.assertEqual(self.lines, [])

    def test_misaddressed_messages_are_ignored_and_forged_ones_disconnect(self) -> None:
        protocol, transport = self.peer()
        protocol.dataReceived(raft_box(attrs.evolve(heartbeat(1, 0), to=member(0, b"former disk"[:1]))))
        self.assertFalse(transport.disconnecting, "a late message to a former disk is harmless")
        protocol.dataReceived(raft_box(heartbeat(2, 0)))
        self.assertTrue(transport.disconnecting)
        self.assertEqual(self.logged("sent a message claiming to be 2/"), 1)
        self.assertEqual(self.received, [])

    def test_garbage_closes_only_its_own_connection(self) -> None:
        good, good_transport = self.peer(2)
        for data in (
            field(COMMAND, codec.RAFT) + field(b"message", b"garbage") + b"\0\0",
            field(COMMAND, codec.RAFT) + b"\0\0",
            field(COMMAND, codec.RAFT) + field(b"message", b"") + field(b"message.1", b"") + b"\0\0",
            field(b"_answer", b"1") + b"\0\0",
            codec.request(2, codec.PEER_HELLO, hello_fields()),
            b"GET / HTTP/1.1\r\n",
        ):
            self.clock.advance(LOG_THROTTLE_SECONDS)
            self.lines.clear()
            protocol, transport = self.peer()
            protocol.dataReceived(data + raft_box(heartbeat(1, 0)))
            self.assertTrue(transport.disconnecting, data)
            self.assertEqual(len(self.lines), 1)
            protocol.connectionLost()
        self.assertEqual(self.received, [])
        good.dataReceived(raft_box(heartbeat(2, 0)))
        self.assertEqual(self.received, [heartbeat(2, 0)])
        self.assertFalse(good_transport.disconnecting)

    def test_a_message_before_peer_hello_closes_the_connection(self) -> None:
        protocol, transport = self.connect()
        protocol.dataReceived(raft_box(heartbeat(1, 0)))
        self.assertTrue(transport.disconnecting)
        self.assertEqual(self.received, [])

    def test_a_client_on_the_p2p_port_gets_an_explanation(self) -> None:
        transport, answer = self.ask(codec.HELLO, codec.integer(b"version", 1))
        self.assertEqual(answer[ERROR_CODE], Rejected.code)
        self.assertIn(b"clients connect to another", answer[ERROR_DESCRIPTION])
        self.assertTrue(transport.disconnecting)
        _, answer = self.ask(codec.GET, field(b"key", b"k"))
        self.assertEqual(answer[ERROR_CODE], b"UNHANDLED")

    def test_an_unidentified_connection_times_out(self) -> None:
        _, transport = self.connect()
        self.clock.advance(UNIDENTIFIED_SECONDS_MAX - 0.1)
        self.assertFalse(transport.disconnecting)
        self.clock.advance(0.2)
        self.assertTrue(transport.disconnecting)

    def test_a_member_that_connects_again_replaces_its_connection(self) -> None:
        """The old connection may be half-open, and would otherwise linger forever."""
        first, first_transport = self.peer()
        second, second_transport = self.peer()
        self.assertTrue(first_transport.disconnecting)
        first.connectionLost()
        self.assertEqual(self.links.incoming, {member(1): second})
        second.dataReceived(raft_box(heartbeat(1, 0)))
        self.assertEqual(len(self.received), 1)
        self.peer(2)
        self.assertFalse(second_transport.disconnecting)

    def test_connections_per_replica_number_are_bounded(self) -> None:
        """Connections from different disks with one replica number are bounded, and the oldest is closed first."""
        transports = []
        for number in range(MEMBER_CONNECTIONS_MAX + 2):
            protocol, transport = self.connect()
            hello = hello_fields(replica=1, disk=bytes([number]) * 16)
            protocol.dataReceived(codec.request(1, codec.PEER_HELLO, hello))
            transports.append(transport)
        _, other = self.peer(2)
        self.assertEqual(len(self.links.incoming), MEMBER_CONNECTIONS_MAX + 1)
        self.assertEqual([each.disconnecting for each in transports], [True] * 2 + [False] * MEMBER_CONNECTIONS_MAX)
        self.assertFalse(other.disconnecting)

    def test_the_oldest_unidentified_connection_is_evicted(self) -> None:
        """No number of silent connections can lock out a replica."""
        _, member_transport = self.peer(2)
        unidentified = [self.connect()[1] for _ in range(UNIDENTIFIED_MAX)]
        self.assertFalse(any(each.disconnecting for each in unidentified))
        _, transport = self.peer(1)
        self.assertEqual([each.disconnecting for each in unidentified], [True] + [False] * (UNIDENTIFIED_MAX - 1))
        more = [self.connect()[1] for _ in range(3 * UNIDENTIFIED_MAX)]
        self.assertEqual(sum(not each.disconnecting for each in more), UNIDENTIFIED_MAX)
        self.assertFalse(transport.disconnecting or member_transport.disconnecting)
        self.assertEqual(self.logged("too many connections have not sent PeerHello"), 1)

    def test_an_unidentified_connection_cannot_send_long_boxes(self) -> None:
        protocol, transport = self.connect()
        protocol.dataReceived(raft_box(snapshot_piece(1, 0, b"x" * UNIDENTIFIED_BOX_BYTES_MAX))[:-9])
        self.assertTrue(transport.disconnecting)

    def test_a_partial_box_from_a_member_times_out(self) -> None:
        protocol, transport = self.peer()
        protocol.dataReceived(raft_box(snapshot_piece(1, 0, b"x" * BOX_BYTES_MAX))[:-1])
        self.clock.pump([1.0] * int(BOX_SECONDS_MAX - 1))
        self.assertFalse(transport.disconnecting)
        self.clock.advance(1.1)
        self.assertTrue(transport.disconnecting)

    def test_distinct_refusals_do_not_flood_the_log(self) -> None:
        for number in range(1000):
            self.ask(codec.PEER_HELLO, hello_fields(group=f"g{number}"))
        self.assertEqual(self.logged("refused a connection"), PEER_REFUSALS_KEPT + 1)

    def test_garbage_does_not_fill_the_log(self) -> None:
        for _ in range(1000):
            protocol, transport = self.connect()
            protocol.dataReceived(b"garbage")
            self.assertTrue(transport.disconnecting)
            protocol.connectionLost()
        self.assertEqual(self.logged("closed the connection from"), 1)

    def test_peers_have_a_larger_box_limit_than_clients(self) -> None:
        piece = snapshot_piece(1, 0, b"x" * BOX_BYTES_MAX)
        protocol, transport = self.peer()
        protocol.dataReceived(raft_box(piece))
        self.assertEqual(self.received, [piece])
        protocol.dataReceived(raft_box(attrs.evolve(piece, data=b"x" * 2 * BOX_BYTES_MAX)))
        self.assertTrue(transport.disconnecting)

    def test_introduce_reaches_its_handler(self) -> None:
        _, answer = self.ask(codec.INTRODUCE, field(b"replica", b"2"))
        self.assertEqual(answer, {b"_answer": b"1", b"replica": b"0"})
        self.assertEqual(self.introduced[0][b"replica"], b"2")

    def test_introduce_resets_the_handshake_timeout(self) -> None:
        self.factory.current_links = lambda: None
        self.introduce_result = later = Deferred()
        protocol, transport = self.connect()
        self.clock.advance(UNIDENTIFIED_SECONDS_MAX - 1)
        protocol.dataReceived(codec.request(1, codec.INTRODUCE, b""))
        self.clock.advance(UNIDENTIFIED_SECONDS_MAX - 1)
        self.assertFalse(transport.disconnecting)
        later.callback(field(b"replica", b"0"))
        self.assertEqual(self.answer_on(transport)[b"replica"], b"0")

    def test_introduce_requests_on_one_connection_are_serialised(self) -> None:
        self.introduce_result = first = Deferred()
        protocol, transport = self.connect()
        protocol.dataReceived(codec.request(1, codec.INTRODUCE, b"") * 1000)
        self.assertEqual((len(self.introduced), transport.producerState), (1, "paused"))
        self.introduce_result = Deferred()
        first.callback(b"")
        self.assertEqual(len(self.introduced), 2)
        self.assertEqual(self.answer_on(transport), {b"_answer": b"1"})

    def test_introduce_failures_become_error_responses(self) -> None:
        for error in (Rejected("other settings"), Busy("later")):
            self.introduce_result = error
            _, answer = self.ask(codec.INTRODUCE, b"")
            self.assertEqual((answer[ERROR_CODE], answer[ERROR_DESCRIPTION]), (error.code, str(error).encode()))
        self.introduce_result = ZeroDivisionError()
        _, answer = self.ask(codec.INTRODUCE, b"")
        self.assertEqual(answer[ERROR_CODE], b"INTERNAL_ERROR")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_servers_do_not_handle_introduce(self) -> None:
        self.factory.introduce = None
        _, answer = self.ask(codec.INTRODUCE, b"")
        self.assertEqual(answer[ERROR_CODE], b"UNHANDLED")

    def test_shutdown_closes_and_refuses_connections(self) -> None:
        protocol, transport = self.peer()
        self.successResultOf(self.links.stop())
        self.assertTrue(transport.disconnecting)
        protocol.dataReceived(raft_box(heartbeat(1, 0)))
        self.assertEqual(self.received, [])
        _, answer = self.ask(codec.PEER_HELLO, hello_fields())
        self.assertEqual(answer[ERROR_CODE], Busy.code)
        _, stranger_transport = self.connect()
        self.factory.stopFactory()
        self.assertTrue(stranger_transport.disconnecting)
