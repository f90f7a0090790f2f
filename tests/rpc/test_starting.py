"""The service of a node without a store, and the switch of its connections to the real one."""

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, COMMAND, ERROR_CODE, field, parse_boxes
from tools.fixtures.managers import Manager
from tools.fixtures.replicas import started_replica
from tools.fixtures.servers import server_factory, starting_manager, starting_server

GET = field(b"key", b"k")


class Connection:
    """A client of a starting server. Like a socket, it delivers to whichever protocol the transport has."""

    def __init__(self) -> None:
        clock = Clock()
        self.starting = starting_server(clock)
        self.serving = server_factory(clock, started_replica(MemoryStore(), clock), b"s0", b"boot")
        self.transport = StringTransport()
        self.transport.protocol = self.first = self.starting.buildProtocol(None)
        self.first.makeConnection(self.transport)

    def send(self, data: bytes = b"") -> list:
        """Send data, and return the boxes that have arrived since the last call."""
        self.transport.protocol.dataReceived(data)
        boxes = []
        parse_boxes(self.transport.value(), boxes)
        self.transport.clear()
        return boxes


def commands_of(factory) -> list[bytes]:
    protocol = factory.buildProtocol(None)
    protocol.makeConnection(StringTransport())
    return sorted(protocol._responders._entries)


def test_a_starting_node_knows_every_command_of_its_real_service():
    """Otherwise it would answer UNHANDLED, and the client would take it for an older version."""
    connection = Connection()
    assert commands_of(connection.starting) == commands_of(connection.serving)
    assert commands_of(starting_manager(Clock())) == commands_of(Manager().factory)


@pytest.mark.parametrize("sent_before", [0, 1, 20])
def test_a_refused_request_succeeds_on_the_same_connection_after_the_switch(sent_before):
    connection, retry = Connection(), codec.request(2, codec.GET, GET)
    (refusal,) = connection.send(codec.request(1, codec.GET, GET) + retry[:sent_before])
    assert refusal[ERROR_CODE] == b"NOT_LEADER"
    connection.first.switch_to(connection.serving)
    (response,) = connection.send(retry[sent_before:])
    assert response[ANSWER] == b"2"
    assert (len(connection.starting.connections), len(connection.serving.connections)) == (0, 1)
    assert (connection.starting.admission.count, connection.serving.admission.count) == (0, 1)


def test_hello_and_a_subscription_stay_in_effect_without_a_second_response():
    connection = Connection()
    hello = codec.integer(b"version", codec.PROTOCOL_VERSION) + field(b"news", b"True")
    assert (
        len(connection.send(codec.request(1, codec.HELLO, hello) + codec.request(2, codec.SUBSCRIBE_LEADER, b""))) == 2
    )
    connection.first.switch_to(connection.serving)
    assert connection.send() == []
    connection.serving.leader_news.publish(3, 1)
    connection.serving.set_managers(("kv0:3666",))
    leader, managers = connection.send()
    assert (leader[COMMAND], leader[b"leader"], managers[b"managers"]) == (codec.NEWS, b"1", b"kv0:3666")


def test_a_client_that_does_not_read_its_responses_is_disconnected_at_the_switch():
    connection = Connection()
    connection.first.pauseProducing()
    connection.first.switch_to(connection.serving)
    assert connection.transport.disconnected
    assert not connection.serving.connections
