"""Fuzz targets for ports: entire conversations with servers, managers and replicas.

Each runs the production protocol over an in-memory transport, with a fuzzed connection next to an honest one that must
be unaffected. A conversation must leave no request in flight, no timer and no logged failure.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.logger import LogEvent, globalLogPublisher

from madkv.levels import SessionLimits
from madkv.limits import BOX_SECONDS_MAX, UNIDENTIFIED_SECONDS_MAX
from madkv.manager.bootstrap import Bootstrap, IntroduceRequest
from madkv.model.ranges import KeyRange, Ownership
from madkv.node.transport.peer_port import PeerFactory
from madkv.raft.configuration import Member
from madkv.raft.messages import Heartbeat, Message
from madkv.replica.replica import Replica
from madkv.rpc.server import RPCServerFactory
from madkv.server.context import ServerContext
from madkv.state.operations import AssignRanges
from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire import commands as amp_commands
from madkv.wire.boxes import Box, blob, field, parse_boxes
from tools.fixtures.links import RecordedEvents, peer_links
from tools.fixtures.managers import SETTINGS, Manager, register_fields
from tools.fixtures.peers import CLUSTER, hello_fields, member, raft_box, snapshot_piece
from tools.fixtures.replicas import Alone, started_replica
from tools.fixtures.servers import server_factory
from tools.fixtures.writes import session_fields
from tools.fuzzing.draw import Draw
from tools.fuzzing.wire import drawn_box

COMMANDS = {command.commandName: command for command in amp_commands.COMMANDS}
CODES = {name: {*command.errors.values()} for name, command in COMMANDS.items()}


@contextmanager
def no_logged_failures() -> Iterator[None]:
    """Assert that no failure is logged within the context. A logged failure is an unexpected exception."""
    failures: list[LogEvent] = []
    observer: Any = lambda event: failures.append(event) if event.get("log_failure") is not None else None  # noqa: E731
    globalLogPublisher.addObserver(observer)
    try:
        yield
    finally:
        globalLogPublisher.removeObserver(observer)
    assert not failures, failures[0]["log_failure"].getTraceback()


class Connection:
    """An in-memory connection to a protocol factory."""

    def __init__(self, factory: Any) -> None:
        self._factory = factory
        self.tag = 0
        self.protocol: Any = None
        self.connect()

    def connect(self) -> None:
        """Replace the current connection with a new one."""
        self.close()
        self.protocol, self.transport = self._factory.buildProtocol(None), StringTransport()
        self.protocol.makeConnection(self.transport)
        self.is_desynchronised = False

    def close(self) -> None:
        if self.protocol is not None and self.protocol.open:
            self.protocol.connectionLost()

    @property
    def is_dropped(self) -> bool:
        return self.transport.disconnecting

    def send(self, data: bytes) -> None:
        """Deliver bytes, unless the protocol has paused reading or closed the connection."""
        if not self.is_dropped and self.transport.producerState != "paused":
            self.protocol.dataReceived(data)

    def responses(self) -> list[Box]:
        """Return the responses since the last call. They must be complete boxes, whatever the input was."""
        found: list[Box] = []
        data = self.transport.value()
        self.transport.clear()
        assert parse_boxes(data, found) == len(data)
        return found

    def call(self, command: bytes, fields: bytes = b"") -> Box:
        """Send a well-formed request and return its response."""
        self.tag += 1
        self.send(codec.request(self.tag, command, fields))
        (answer,) = self.responses()
        assert answer.get(b"_answer") == b"%d" % self.tag, answer
        return answer


class FuzzedConnection(Connection):
    """A connection that sends arbitrary input and validates the responses."""

    def __init__(self, factory: Any) -> None:
        self._pending: dict[bytes, bytes] = {}
        super().__init__(factory)

    def connect(self) -> None:
        super().connect()
        self._pending.clear()

    def request(self, command: bytes, fields: bytes, *, tagged: bool = True, last: int | None = None) -> bytes:
        """Send a request and return its tag. `last` truncates it to that many bytes."""
        self.tag += 1
        tag = b"%d" % self.tag
        box = (field(b"_ask", tag) if tagged else b"") + field(b"_command", command) + fields + b"\0\0"
        self.is_desynchronised = self.is_desynchronised or last is not None
        if tagged and not self.is_desynchronised:
            self._pending[tag] = command
        self.send(box[:last])
        return tag

    def check_responses(self) -> dict[bytes, Box]:
        """Return the responses by tag, asserting that each matches a request and uses only declared error codes."""
        found: dict[bytes, Box] = {}
        for box in self.responses():
            tag = box.get(b"_answer") or box.get(b"_error") or b""
            code = box.get(b"_error_code")
            assert code != b"INTERNAL_ERROR", box
            if self.is_desynchronised and tag not in self._pending:
                continue  # later bytes completed a partial box into a request that is unknown here
            command = self._pending.pop(tag)
            found[tag] = box
            if code is not None:
                assert code in CODES.get(command, ()) or code in (b"UNHANDLED", b"REFUSED"), (command, box)
                line = box[b"_error_description"].decode(errors="replace")
                assert line and line.isprintable(), line
        return found


def _check_no_leaks(factory: RPCServerFactory, clock: Clock) -> None:
    assert (factory.in_flight.count, factory.in_flight.size_bytes, len(factory.connections)) == (0, 0, 0)
    assert not clock.getDelayedCalls(), clock.getDelayedCalls()


# --- Servers ----------------------------------------------------------------------------------------------------------

OWNED = Ownership(1, (KeyRange(b"", b"m"), KeyRange(b"m", b"t")))
KEYS = (b"a", b"b", b"m", b"s\xff", b"z", b"k" * 511, b"k" * 512, b"")
HONEST = b"honest"
ALIASES = {b"seconds": b"age", b"number": b"epoch", b"expected": b"pairs", b"ttls": b"found", b"before": b"end"}
"""Arguments that copy a drawn field. Drawing them too would change the meaning of every input in the corpus."""


def solo_server(data: bytes) -> None:
    """The client port of a server without a manager."""
    clock: Any = Clock()
    replica = started_replica(MemoryStore(), clock)
    _server(data, clock, replica, server_factory(clock, replica, b"s0", b"boot"))


def clustered_server(data: bytes) -> None:
    """The client port of a clustered server that owns part of the keyspace."""
    clock: Any = Clock()
    replica = Alone(clock).replica
    replica.propose(AssignRanges(OWNED), lambda outcome: None)
    _server(data, clock, replica, server_factory(clock, replica, b"s0", b"", is_clustered=True))


def _server(data: bytes, clock: Clock, replica: Replica, factory: ServerContext) -> None:
    if HONEST in data or b"session" in data:
        return  # keys and session ids are not secrets, so input that guesses them may act as the honest client
    factory.scan_page_pairs = 2
    draw = Draw(data)
    pairs: dict[bytes, bytes] = {}
    with no_logged_failures():
        fuzzed, honest = FuzzedConnection(factory), Connection(factory)
        session = codec.take_answer_integer(honest.call(codec.OPEN_SESSION, field(b"client_id", b"h" * 16)), b"session")
        sequence, seconds_left = 0, SessionLimits().unused_ms / 1000
        while draw.more:
            action = draw.byte() % 16
            if action < 8:
                _simple_call(draw, fuzzed, pairs, OWNED if factory.is_clustered else None)
            elif action < 11:
                command = draw.choice((*COMMANDS, b"None", b""))
                box = drawn_box(draw)
                if box.get(b"session") == b"%d" % session:
                    continue
                box |= {name: box[drawn] for name, drawn in ALIASES.items() if drawn in box}
                is_complete = draw.byte() < 200
                names = sorted(box, key=lambda name: name in (b"_ask", b"_command"))
                fields = b"".join(field(name, box[name]) for name in names if name not in (b"_ask", b"_command"))
                fuzzed.request(command, fields, tagged=draw.byte() < 200, last=None if is_complete else draw.byte())
                pairs = _all_pairs(honest)
            elif action == 11:
                fuzzed.is_desynchronised = True
                fuzzed.send(draw.text())
                pairs = _all_pairs(honest)
            elif action == 12:
                seconds = min(draw.byte(), seconds_left)
                seconds_left -= seconds
                clock.advance(seconds)
            elif action == 13:
                fuzzed.protocol.pauseProducing()
                fuzzed.request(codec.GET, field(b"key", b"a"))
                fuzzed.protocol.resumeProducing()
            else:
                sequence += 1
                fields = field(b"key", HONEST) + blob(b"value", b"%d" % sequence)
                answer = honest.call(b"Swap", fields + session_fields(session, sequence, sequence))
                assert codec.take_value(answer) == (b"%d" % (sequence - 1) if sequence > 1 else None)
            fuzzed.check_responses()
            if fuzzed.is_dropped:
                fuzzed.connect()
        if fuzzed.is_desynchronised:
            clock.advance(BOX_SECONDS_MAX)
            clock.advance(1)
        assert not honest.is_dropped
        expected = None if not sequence else b"%d" % sequence
        assert codec.take_value(honest.call(codec.GET, field(b"key", HONEST))) == expected
        fuzzed.close()
        honest.close()
        replica.stop()
    assert not len(factory.cursors)
    _check_no_leaks(factory, clock)


def _all_pairs(honest: Connection) -> dict[bytes, bytes]:
    """Scan the server's ranges over the honest connection, and return all pairs but that client's own."""
    found: list[tuple[bytes, bytes]] = []
    fields = field(b"start", b"") + field(b"end", b"\xff" * 511)
    cursor: bytes | None = None
    while True:
        page, cursor = codec.take_page(
            honest.call(codec.SCAN, fields if cursor is None else fields + field(b"cursor", cursor))
        )
        found += page
        if cursor is None:
            assert [key for key, _ in found] == sorted({key for key, _ in found})
            return {key: value for key, value in found if key != HONEST}


def _simple_call(draw: Draw, fuzzed: FuzzedConnection, pairs: dict[bytes, bytes], owned: Ownership | None) -> None:
    """Send a well-formed request and check its response against the model, unless the stream is desynchronised."""
    command = draw.choice((b"Put", b"Swap", codec.GET, b"Delete", codec.SCAN))
    key, value = draw.choice(KEYS), draw.text()
    fuzzed.check_responses()
    if command == codec.SCAN:
        tag = fuzzed.request(command, field(b"start", key[:511]) + field(b"end", draw.choice(KEYS)[:511]))
    else:
        has_value = command in (b"Put", b"Swap")
        tag = fuzzed.request(command, field(b"key", key) + (blob(b"value", value) if has_value else b""))
    answer = fuzzed.check_responses().get(tag)
    if fuzzed.is_desynchronised:
        return
    assert answer is not None and not fuzzed.is_dropped
    if command == codec.SCAN:
        assert b"_error" not in answer or answer[b"_error_code"] == b"WRONG_PARTITION"
        return
    code = answer.get(b"_error_code")
    if not 1 <= len(key) <= 511:
        assert code == b"INVALID_ARGUMENT"
        return
    if owned is not None and owned.range_of(key) is None:
        assert code == b"WRONG_PARTITION"
        return
    assert code is None
    old = pairs.get(key)
    if command == codec.GET:
        assert codec.take_value(answer) == old
    elif command == b"Swap":
        assert codec.take_value(answer) == old
        pairs[key] = value
    elif command == b"Put":
        assert codec.take_found(answer) is (old is not None)
        pairs[key] = value
    else:
        assert codec.take_found(answer) is (old is not None)
        pairs.pop(key, None)


# --- Managers ---------------------------------------------------------------------------------------------------------


def manager(data: bytes) -> None:
    """The port for clients, servers and operators of one manager in a group of three."""
    draw = Draw(data)
    with no_logged_failures():
        fixture = Manager()
        if draw.byte() % 8:
            fixture.found()
            fixture.register_all(*range(draw.byte() % 3))
        factory = fixture.factory
        clock: Any = factory._clock
        fuzzed, honest = FuzzedConnection(factory), Connection(factory)
        fixture.client.protocol.connectionLost()
        honest.call(codec.STATUS)  # a connection that never sends a request is soon closed
        first_configurations = dict(fixture.fsm.first_configurations)
        while draw.more:
            action = draw.byte() % 8
            if action < 3:
                fuzzed.request(codec.REGISTER, _registration(draw))
            elif action == 3:
                node = draw.choice((b"m.1", b"s0.0", b"s1", b"m", b""))
                fuzzed.request(codec.REPLACE_DISK, field(b"node", node or draw.text()[:65_535]))
            elif action < 6:
                box = drawn_box(draw)
                fields = b"".join(field(name, box[name]) for name in box if name not in (b"_ask", b"_command"))
                is_complete = draw.byte() < 200
                command = draw.choice((*COMMANDS, b"None"))
                fuzzed.request(command, fields, tagged=draw.byte() < 200, last=None if is_complete else draw.byte())
            elif action == 6:
                fuzzed.is_desynchronised = True
                fuzzed.send(draw.text())
            else:
                clock.advance(draw.byte())
            fuzzed.check_responses()
            if fuzzed.is_dropped:
                fuzzed.connect()
            assert b"status" in honest.call(codec.STATUS)
        for partition, first in first_configurations.items():
            assert fixture.fsm.first_configurations[partition] == first, "a group's initial configuration changed"
        for (partition, replica), slot in fixture.fsm.slots.items():
            assert fixture.fsm.group_size(partition) > replica and len(slot.disk) == 16
        assert not honest.is_dropped
        fuzzed.close()
        honest.close()
        fixture.replica.stop()
    _check_no_leaks(factory, clock)


REGISTER_NAMES = ("cluster", "disk", "api_port", "p2p_port", "peers", "rf", "has_vote", "partition", "replica")


def _registration(draw: Draw) -> bytes:
    """Draw a valid registration with up to three fields altered."""
    changed: dict[str, Any] = {}
    for _ in range(draw.byte() % 4):
        name = draw.choice(REGISTER_NAMES)
        changed[name] = draw.text()[:65_535] if draw.byte() % 2 else draw.choice((None, b"0", b"1", b"3", b"True"))
    partition, replica = draw.byte() % 3, draw.byte() % 4
    return register_fields(SETTINGS, partition, replica, **changed)


# --- Replicas ---------------------------------------------------------------------------------------------------------

_MANAGERS = (1000, 1001, 1002)


def peers(data: bytes) -> None:
    """The peer port of a replica with two peers, or of a manager during bootstrap."""
    draw = Draw(data)
    clock: Any = MemoryReactorClock()
    received: list[Message] = []
    with no_logged_failures():
        bootstrap = Bootstrap(
            clock=clock,
            me=member(0),
            settings=SETTINGS,
            ports=_MANAGERS,
            send=lambda peer, claim: Deferred(),
            decided=lambda first: None,
            failed=lambda why: None,
        )

        async def introduce(box: Box) -> bytes:
            return bootstrap.respond(IntroduceRequest.read(box)).fields()

        addresses = {1: ("127.0.0.1", 1001), 2: ("127.0.0.1", 1002)}
        links = peer_links(
            clock, CLUSTER, member(0), 1000, addresses, RecordedEvents(received.append, lambda why: None)
        )
        has_started = bool(draw.byte() % 8)
        factory = PeerFactory(clock, "a node", lambda: links if has_started else None, introduce=introduce)
        fuzzed, honest = FuzzedConnection(factory), Connection(factory)
        sent = 0
        if has_started:
            honest.call(codec.PEER_HELLO, hello_fields(replica=2, disk=b"h" * 16))
        while draw.more:
            action = draw.byte() % 8
            if action < 2:
                fuzzed.request(codec.PEER_HELLO, hello_fields(**_hello(draw)))
            elif action == 2:
                fuzzed.send(field(b"_command", codec.RAFT) + blob(b"message", draw.text()) + b"\0\0")
            elif action == 3:
                fuzzed.send(_message(draw))
            elif action == 4:
                claim = IntroduceRequest(member(draw.byte() % 4), _MANAGERS, draw.byte(), SETTINGS).fields()
                fuzzed.request(codec.INTRODUCE, claim[: len(claim) - draw.byte() % 2 * draw.byte()])
            elif action == 5:
                box = drawn_box(draw)
                fields = b"".join(field(name, box[name]) for name in box if name not in (b"_ask", b"_command"))
                fuzzed.request(draw.choice((*COMMANDS, b"None")), fields)
            elif action == 6:
                fuzzed.is_desynchronised = True
                fuzzed.send(draw.text())
            elif sent < 8 and has_started:
                sent += 1
                honest.send(raft_box(Heartbeat(Member(2, b"h" * 16), member(0), sent, 0, 0)))
            fuzzed.check_responses()
            if fuzzed.is_dropped:
                fuzzed.connect()
        assert [each.term for each in received if each.sender == Member(2, b"h" * 16)] == list(range(1, sent + 1))
        assert all(each.to == member(0) and each.sender.replica in (1, 2) for each in received)
        assert len(links.incoming) <= 2
        assert not honest.is_dropped
        clock.advance(UNIDENTIFIED_SECONDS_MAX + BOX_SECONDS_MAX)
        fuzzed.close()
        honest.close()
        bootstrap.stop()
    assert not links.incoming and not factory.connections
    assert not clock.getDelayedCalls()


def _hello(draw: Draw) -> dict[str, Any]:
    changed: dict[str, Any] = {}
    for _ in range(draw.byte() % 3):
        name = draw.choice(("version", "cluster", "group", "replica", "disk", "to", "ports"))
        changed[name] = draw.text()[:65_535] if draw.byte() % 2 else draw.choice((None, b"0", b"1", b"2", b"x" * 16))
    return changed


def _message(draw: Draw) -> bytes:
    """Draw a valid Raft message, possibly with one corrupted byte."""
    sender, to = member(draw.byte() % 4, draw.choice((b"d", b"x"))), member(0, draw.choice((b"d", b"x")))
    heartbeat = Heartbeat(sender, to, draw.number(8), draw.number(8), draw.number(8))
    box = bytearray(raft_box(heartbeat if draw.byte() % 2 else snapshot_piece(sender.replica, 0, draw.take(9))))
    if draw.byte() % 2:
        box[draw.byte() % len(box)] ^= draw.byte()
    return bytes(box)
