"""Port multiplexing: each connection reaches the right node, with no bytes lost."""

from typing import Any

from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.protocols import amp
from twisted.trial.unittest import SynchronousTestCase

from madkv.limits import HANDSHAKE_SECONDS_MAX, SWEEP_SECONDS, UNIDENTIFIED_MAX
from madkv.rpc.admission import Admission
from madkv.rpc.mux import FIRST_BYTES_MAX, Mux
from madkv.wire import codec
from madkv.wire.boxes import blob, field
from madkv.wire.commands import Hello
from tools.fixtures.peers import hello_fields

HELLO = codec.request(1, codec.HELLO, codec.hello_fields())
GET = codec.request(2, codec.GET, field(b"key", b"k"))

CONNECTIONS = 3


class Node(Factory):
    """A fake node that records its input, or refuses every connection."""

    def __init__(self, admission: Admission) -> None:
        self.admission = admission
        self.received: list[bytes] = []
        self.refuses = False

    def buildProtocol(self, addr: Any) -> Any:
        if self.refuses or not self.admission.admits(""):
            return None
        connection: Any = Protocol()
        connection.dataReceived = self.received.append
        return connection


class MuxTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        shared = Admission(self.clock, CONNECTIONS)
        self.nodes = {group: Node(shared) for group in (b"s0", b"s1", b"m")}
        self.peers = {group: Node(Admission(self.clock, CONNECTIONS)) for group in self.nodes}
        self.mux = Mux(self.clock, self.nodes, self.peers)

    def connect(self) -> Any:
        transport: Any = StringTransport()
        transport.protocol = self.mux.buildProtocol(None)
        transport.protocol.makeConnection(transport)
        return transport

    def received(self) -> dict[bytes, bytes]:
        return {group: b"".join(node.received) for group, node in self.nodes.items() if node.received}

    def test_an_amp_script_can_select_the_manager(self) -> None:
        script, sent = amp.AMP(), StringTransport()
        script.makeConnection(sent)
        script.callRemote(Hello, version=codec.PROTOCOL_VERSION, to=b"m")
        self.connect().protocol.dataReceived(sent.value())
        self.assertEqual(self.received(), {b"m": sent.value()})

    def test_the_first_message_selects_the_node(self) -> None:
        for command, fields, group in (
            (codec.HELLO, codec.hello_fields("s1"), b"s1"),
            (codec.HELLO, codec.hello_fields("m"), b"m"),
            (codec.HELLO, codec.hello_fields(), b"s0"),
            (codec.HELLO, codec.hello_fields("s7"), b"s0"),
            (codec.STATUS, field(b"to", b"s1"), b"s1"),
            (codec.STATUS, b"", b"s0"),
            (b"Put", field(b"key", b"to") + blob(b"value", b"m"), b"s0"),
        ):
            self.setUp()
            message = codec.request(1, command, fields)
            self.connect().protocol.dataReceived(message)
            self.assertEqual(self.received(), {group: message})

    def test_no_bytes_are_lost_under_any_fragmentation(self) -> None:
        hello = codec.request(1, codec.HELLO, codec.hello_fields("s1"))
        sent = hello + GET + GET[:5]
        for size in (1, 7, len(hello), len(hello) + 3, len(sent)):
            self.setUp()
            transport = self.connect()
            for at in range(0, len(sent), size):
                transport.protocol.dataReceived(sent[at : at + size])
            self.assertEqual(self.received(), {b"s1": sent})
            self.assertEqual(self.mux.admission.count, 0)

    def test_a_long_first_message_is_routed_before_it_is_complete(self) -> None:
        put = codec.request(1, b"Put", field(b"key", b"k") + blob(b"value", bytes(2 * FIRST_BYTES_MAX)))
        transport = self.connect()
        transport.protocol.dataReceived(put[: FIRST_BYTES_MAX - 1])
        self.assertEqual(self.received(), {})
        transport.protocol.dataReceived(put[FIRST_BYTES_MAX - 1 : FIRST_BYTES_MAX])
        self.assertEqual(self.received(), {b"s0": put[:FIRST_BYTES_MAX]})

    def test_garbage_is_routed_to_the_first_node(self) -> None:
        self.connect().protocol.dataReceived(b"GET / HTTP/1.1\r\n")
        self.assertEqual(self.received(), {b"s0": b"GET / HTTP/1.1\r\n"})

    def test_one_node_refusing_does_not_affect_the_others(self) -> None:
        self.nodes[b"s0"].refuses = True
        refused = self.connect()
        refused.protocol.dataReceived(HELLO)
        self.assertTrue(refused.disconnected)
        self.connect().protocol.dataReceived(codec.request(1, codec.HELLO, codec.hello_fields("m")))
        self.assertEqual(list(self.received()), [b"m"])

    def test_a_connection_is_not_counted_twice_when_it_is_routed(self) -> None:
        last = [self.connect() for _ in range(CONNECTIONS)][-1]
        last.protocol.dataReceived(HELLO)
        self.assertEqual(self.received(), {b"s0": HELLO})

    def test_a_client_flood_does_not_lock_out_replicas(self) -> None:
        for _ in range(CONNECTIONS):
            self.connect()
        overflow = [self.connect() for _ in range(UNIDENTIFIED_MAX)]
        replica = self.connect()
        self.assertEqual([each.disconnected for each in overflow], [True] + [False] * (UNIDENTIFIED_MAX - 1))
        replica.protocol.dataReceived(codec.request(1, codec.PEER_HELLO, hello_fields(group="s1")))
        self.assertEqual(len(self.peers[b"s1"].received), 1)
        self.assertFalse(replica.disconnected)
        self.assertEqual((self.mux.admission.count, len(self.mux.overflow)), (CONNECTIONS, UNIDENTIFIED_MAX - 1))
        for each in overflow:
            each.protocol.connectionLost()
        self.assertEqual(len(self.mux.overflow), 0)

    def test_peers_are_recognised_by_their_first_command(self) -> None:
        long = codec.fields(settings=bytes(2 * FIRST_BYTES_MAX))
        for command, fields, group in (
            (codec.PEER_HELLO, hello_fields(group="s1", to=0), b"s1"),
            (codec.PEER_HELLO, hello_fields(group="s7"), b"s0"),
            (codec.KNOWN_LEVEL, codec.fields(group="s1"), b"s1"),
            (codec.INTRODUCE, codec.fields(replica=1), b"m"),
            (codec.INTRODUCE, long, b"m"),
        ):
            self.setUp()
            message = codec.request(1, command, fields)
            self.connect().protocol.dataReceived(message[:FIRST_BYTES_MAX])
            self.assertEqual(self.received(), {})
            self.assertEqual(
                {of: each.received for of, each in self.peers.items() if each.received},
                {group: [message[:FIRST_BYTES_MAX]]},
            )

    def test_silent_connections_are_closed(self) -> None:
        """This includes connections beyond the limit."""
        transports = [self.connect() for _ in range(CONNECTIONS + 1)]
        for each in transports:
            each.protocol.dataReceived(HELLO[:5])
        self.clock.pump([SWEEP_SECONDS] * int(HANDSHAKE_SECONDS_MAX / SWEEP_SECONDS + 1))
        for each in transports:
            self.assertTrue(each.disconnected)
            each.protocol.connectionLost()
        self.assertEqual((self.clock.getDelayedCalls(), self.mux.overflow), ([], {}))
