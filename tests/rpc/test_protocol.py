"""The base protocol: time and memory bounds, backpressure, and direct socket writes."""

import errno
import random
from collections import deque
from collections.abc import Callable
from typing import Any
from unittest import mock

from twisted.internet.error import ConnectionAborted
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from madkv.limits import BOX_BYTES_MAX, BOX_FIELDS_MAX, BOX_SECONDS_MAX, MIB
from madkv.rpc import protocol
from madkv.rpc.admission import Admission
from madkv.rpc.client import RPCClientProtocol
from madkv.rpc.protocol import BATCH_RESPONSES, FLUSH_BYTES, SLICE_SECONDS, BoxProtocol
from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, join_blob, parse_boxes
from tests import throttling
from tests.rpc.sockets import SocketCase
from tools.fixtures.replicas import replica_in_memory
from tools.fixtures.servers import server_factory

READ_BYTES = 64 * 1024


def box(number: int, size: int = 0) -> bytes:
    return field(b"n", b"%d" % number) + blob(b"fill", b"f" * size) + b"\0\0"


class Collector(BoxProtocol):
    """A protocol that records the boxes it receives, and calls a replaceable hook for each."""

    def __init__(self, clock: Clock, admission: Admission | None = None) -> None:
        super().__init__(clock, admission)
        self.received_numbers: list[int] = []
        self.then: Callable[[int], None] = lambda number: None

    def box_received(self, box: Box) -> None:
        number = int(box[b"n"])
        self.received_numbers.append(number)
        self.then(number)


class BoxProtocolTest(SynchronousTestCase):
    """The base protocol on an in-memory transport."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.transport = StringTransport()
        self.protocol = Collector(self.clock)
        self.protocol.makeConnection(self.transport)

    def tearDown(self) -> None:
        self.protocol.connectionLost()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_boxes_are_parsed_under_any_fragmentation(self) -> None:
        data = box(1) + box(2, 300) + box(3)
        for byte in data:
            self.protocol.dataReceived(bytes([byte]))
        self.assertEqual(self.protocol.received_numbers, [1, 2, 3])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_a_burst_of_boxes_is_time_sliced(self) -> None:
        """Each box takes over half a slice, so two are handled per slice. Reading resumes only after the last."""

        def take_time(number: int) -> None:
            self.clock.rightNow += SLICE_SECONDS * 0.6

        self.protocol.then = take_time
        self.protocol.dataReceived(b"".join(box(number) for number in range(5)) + box(5)[:3])
        self.assertEqual(self.protocol.received_numbers, [0, 1])
        self.assertEqual(self.transport.producerState, "paused")
        self.clock.advance(0)  # on this clock, all remaining slices are already due
        self.assertEqual(self.protocol.received_numbers, [0, 1, 2, 3, 4])
        self.assertEqual(self.transport.producerState, "producing")
        self.protocol.dataReceived(box(5)[3:])
        self.assertEqual(self.protocol.received_numbers[-1], 5)

    def test_busy_connections_divide_one_slice(self) -> None:
        """Otherwise fifty busy connections would make everyone else wait for fifty full slices."""

        def take_time(number: int) -> None:
            self.clock.rightNow += SLICE_SECONDS * 0.3

        admission: Any = Admission(self.clock, 10)
        protocols = []
        for _ in range(4):
            protocols.append(Collector(self.clock, admission))
            protocols[-1].then = take_time
            protocols[-1].makeConnection(StringTransport())
        for each in protocols:
            each.dataReceived(b"".join(box(number) for number in range(40)))
        self.assertEqual([len(each.received_numbers) for each in protocols], [4, 2, 2, 1])
        self.assertEqual(admission.busy, 4)
        protocols.pop().connectionLost()
        self.assertEqual(admission.busy, 3)
        self.clock.advance(0)
        self.assertEqual([len(each.received_numbers) for each in protocols], [40] * 3)
        self.assertEqual(admission.busy, 0)
        for each in protocols:
            each.connectionLost()

    def test_a_held_connection_does_not_count_as_busy(self) -> None:
        """A throttled connection, for example, would otherwise shorten everyone's slices while it waits."""
        admission: Any = Admission(self.clock, 10)
        waiting = Collector(self.clock, admission)
        waiting.makeConnection(StringTransport())

        def wait(number: int) -> None:
            self.clock.rightNow += SLICE_SECONDS * 1.1
            if number == 2:
                waiting.hold()

        waiting.then = wait
        waiting.dataReceived(b"".join(box(number) for number in range(5)))
        self.assertEqual((waiting.received_numbers, admission.busy), ([0], 1))
        self.clock.advance(0)
        self.assertEqual((waiting.received_numbers, admission.busy), ([0, 1, 2], 0))
        waiting.release()
        self.clock.advance(0)
        self.assertEqual((waiting.received_numbers, admission.busy), ([0, 1, 2, 3, 4], 0))
        waiting.hold()
        waiting.connectionLost()
        self.assertEqual(admission.busy, 0)

    @throttling.counts("time_slice")
    def test_a_connection_may_close_between_slices(self) -> None:
        def take_time(number: int) -> None:
            self.clock.rightNow += SLICE_SECONDS * 1.1

        self.protocol.then = take_time
        self.protocol.dataReceived(box(1) + box(2))
        self.protocol.connectionLost()
        self.clock.advance(1)
        self.assertEqual(self.protocol.received_numbers, [1])

    def count_parses(self) -> list[int]:
        """Return a list that records the input length of each parse."""
        parses: list[int] = []

        def counted(data: bytes, boxes: deque[Box], bytes_max: int) -> int:
            parses.append(len(data))
            return parse_boxes(data, boxes, bytes_max)

        self.patch(protocol, "parse_boxes", counted)
        return parses

    def test_a_long_field_is_not_parsed_for_every_byte(self) -> None:
        parses = self.count_parses()
        for byte in box(1, 3000):
            self.protocol.dataReceived(bytes([byte]))
        self.assertEqual(self.protocol.received_numbers, [1])
        self.assertLess(len(parses), 20)

    def test_a_long_box_is_not_parsed_for_every_field(self) -> None:
        parses = self.count_parses()
        data = box(1, MIB) + box(2)
        for start in range(0, len(data), READ_BYTES):
            self.protocol.dataReceived(data[start : start + READ_BYTES])
        self.assertEqual(self.protocol.received_numbers, [1, 2])
        self.assertEqual(parses, [READ_BYTES, len(data)])

    def test_a_box_with_too_many_fields_is_rejected_early(self) -> None:
        for _ in range(BOX_FIELDS_MAX + 2):
            self.assertFalse(self.transport.disconnecting)
            self.protocol.dataReceived(field(b"n", b""))
        self.assertTrue(self.transport.disconnecting)

    def test_a_partial_box_times_out(self) -> None:
        self.protocol.dataReceived(box(1) + box(2)[:-1])
        self.clock.advance(BOX_SECONDS_MAX - 0.1)
        self.assertFalse(self.transport.disconnecting)
        self.clock.advance(0.2)
        self.assertTrue(self.transport.disconnecting)
        self.assertEqual(self.protocol.received_numbers, [1])

    def test_trickling_bytes_do_not_extend_the_deadline(self) -> None:
        for byte in box(1, 100)[:40]:
            self.protocol.dataReceived(bytes([byte]))
            self.clock.advance(1)
        self.assertTrue(self.transport.disconnecting)

    def test_each_complete_box_resets_the_deadline(self) -> None:
        halves = [half for number in range(20) for half in (box(number)[:3], box(number)[3:])]
        self.protocol.dataReceived(halves[0])
        for late, early in zip(halves[1::2], [*halves[2::2], b""], strict=True):
            self.clock.advance(BOX_SECONDS_MAX - 1)
            self.protocol.dataReceived(late + early)
        self.assertEqual(self.protocol.received_numbers, list(range(20)))
        self.clock.advance(BOX_SECONDS_MAX * 10)
        self.assertFalse(self.transport.disconnecting, "without a partial box there is no deadline")

    def test_the_deadline_does_not_run_while_reading_is_paused(self) -> None:
        self.protocol.dataReceived(box(1)[:5])
        self.protocol.hold()
        self.clock.advance(BOX_SECONDS_MAX * 2)
        self.assertFalse(self.transport.disconnecting)
        self.protocol.release()
        self.clock.advance(BOX_SECONDS_MAX + 0.1)
        self.assertTrue(self.transport.disconnecting)

    def test_an_endless_box_stays_within_bounds(self) -> None:
        piece = field(b"n", b"v" * 60_000)
        sent = 0
        while not self.transport.disconnecting:
            self.protocol.dataReceived(piece)
            sent += len(piece)
            self.assertLessEqual(self.protocol._rest.size_bytes, BOX_BYTES_MAX + READ_BYTES)
        self.assertLessEqual(sent, BOX_BYTES_MAX + 2 * len(piece))
        self.assertEqual(self.protocol._rest, [])

    def test_foreign_protocols_are_identified_in_the_log(self) -> None:
        for data, word in (
            (b"\x16\x03\x01\x02\x00\x01", "TLS"),
            (b"GET / HTTP/1.1\r\n", "HTTP"),
            (b"SSH-2.0-x\r\n", "SSH"),
            (random.Random(1).randbytes(100_000), "not an AMP box"),
            (random.Random(2).randbytes(3), "not an AMP box"),
            (b"HTTP/1.1 400 Bad Request", "not an AMP box: it looks like an HTTP response"),
            (b"\0\0", "an empty box"),
            (field(b"a", b"b") * 1000 + b"\0\0", "fields"),
        ):
            lines: list[str] = []
            protocol, transport = Collector(self.clock), StringTransport()
            protocol.makeConnection(transport)
            protocol.drop, real_drop = lambda why, lines=lines: lines.append(str(why)), protocol.drop  # type: ignore
            protocol.dataReceived(data)
            self.assertEqual(len(lines), 1)
            self.assertIn(word, lines[0])
            real_drop(lines[0])
            self.assertTrue(transport.disconnecting)
            protocol.connectionLost()

    def test_hold_pauses_the_delivery_of_boxes_until_release(self) -> None:
        self.protocol.then = lambda number: self.protocol.hold() if number % 2 == 0 else None
        self.protocol.dataReceived(b"".join(map(box, range(5))))
        self.assertEqual(self.protocol.received_numbers, [0])
        self.assertEqual(self.transport.producerState, "paused")
        self.protocol.release()
        self.assertEqual(self.protocol.received_numbers, [0, 1, 2])
        self.assertEqual(self.transport.producerState, "paused")
        self.protocol.release()
        self.assertEqual(self.protocol.received_numbers, [0, 1, 2, 3, 4])
        self.protocol.release()
        self.assertEqual(self.transport.producerState, "producing")
        self.protocol.release()
        self.assertEqual(self.transport.producerState, "producing")

    def test_release_inside_a_handler_is_safe(self) -> None:
        def then(number: int) -> None:
            self.protocol.hold()
            self.protocol.release()

        self.protocol.then = then
        self.protocol.dataReceived(b"".join(map(box, range(5))))
        self.assertEqual(self.protocol.received_numbers, list(range(5)))
        self.assertEqual(self.transport.producerState, "producing")

    def test_reading_pauses_while_the_peer_does_not_read(self) -> None:
        self.protocol.pauseProducing()
        self.assertEqual(self.transport.producerState, "paused")
        self.protocol.dataReceived(box(1))
        self.assertEqual(self.protocol.received_numbers, [])
        self.protocol.hold()
        self.protocol.resumeProducing()
        self.assertEqual((self.protocol.received_numbers, self.transport.producerState), ([], "paused"))
        self.protocol.release()
        self.assertEqual((self.protocol.received_numbers, self.transport.producerState), ([1], "producing"))

    def test_responses_are_coalesced_in_order(self) -> None:
        writes: list[int] = []
        write = self.transport.write
        self.transport.write = lambda data: (writes.append(len(data)), write(data))  # type: ignore
        self.protocol.then = lambda number: self.protocol.send(box(number, 1000))
        self.protocol.dataReceived(b"".join(map(box, range(100))))
        self.assertEqual(self.transport.value(), b"".join(box(number, 1000) for number in range(100)))
        self.assertLessEqual(max(writes), FLUSH_BYTES + 2000)
        self.assertLessEqual(len(writes), 3)

    def test_a_batch_is_flushed_when_full_or_in_the_next_iteration(self) -> None:
        sent = [box(number) for number in range(BATCH_RESPONSES + 2)]
        for data in sent[: BATCH_RESPONSES - 1]:
            self.protocol.send_batched(data)
        self.assertEqual(self.transport.value(), b"")
        self.protocol.send_batched(sent[BATCH_RESPONSES - 1])
        self.assertEqual(self.transport.value(), b"".join(sent[:BATCH_RESPONSES]))
        self.protocol.send_batched(sent[BATCH_RESPONSES])
        self.protocol.send_batched(sent[BATCH_RESPONSES + 1])
        self.assertEqual(self.transport.value(), b"".join(sent[:BATCH_RESPONSES]))
        self.clock.advance(0)
        self.assertEqual(self.transport.value(), b"".join(sent))

    def test_a_large_box_is_not_batched(self) -> None:
        self.protocol.send_batched(box(1, FLUSH_BYTES))
        self.assertEqual(self.transport.value(), box(1, FLUSH_BYTES))
        self.clock.advance(0)

    def test_an_immediate_send_does_not_overtake_a_batch(self) -> None:
        self.protocol.send_batched(box(1))
        self.protocol.send(box(2))
        self.clock.advance(0)
        self.assertEqual(self.transport.value(), box(1) + box(2))

    def test_nothing_is_sent_or_handled_after_close(self) -> None:
        self.protocol.hold()
        self.protocol.dataReceived(box(1) + box(2)[:3])
        self.protocol.connectionLost()
        self.protocol.release()
        self.protocol.resumeProducing()
        self.protocol.send(box(3))
        self.protocol.drop("again")
        self.assertEqual((self.protocol.received_numbers, self.transport.value()), ([], b""))
        self.assertFalse(self.transport.disconnecting)


class SocketTest(SocketCase):
    def read(self, most: int = READ_BYTES) -> bytes:
        try:
            return self.peer.recv(most)
        except BlockingIOError:
            return b""

    def test_data_is_not_skipped_after_a_transient_error(self) -> None:
        """macOS and the BSDs report ENOBUFS while network buffers are scarce, and the connection stays open."""
        protocol = Collector(self.clock)
        self.connect(protocol)
        with mock.patch("socket.socket.send", side_effect=OSError(errno.ENOBUFS, "No buffer space available")):
            protocol.send(box(1))
        protocol.send(box(2))
        self.reactor.doIteration(0)
        self.assertEqual(self.read(), box(1) + box(2))

    def test_unsent_data_is_freed_on_close(self) -> None:
        """Transport and protocol form a cycle, so their buffers could otherwise linger until garbage collection."""
        protocol = Collector(self.clock)
        transport = self.connect(protocol)
        protocol.send(bytes(8 * 1024 * 1024))
        self.assertGreater(protocol.unsent_bytes, 4 * 1024 * 1024)
        transport.connectionLost(Failure(ConnectionAborted()))
        held = len(transport.dataBuffer) + sum(map(len, transport._tempDataBuffer))
        self.assertEqual((held, transport._tempDataLen, protocol.unsent_bytes), (0, 0, 0))

    def test_unsent_data_is_freed_immediately_on_abort(self) -> None:
        """Nothing may follow, or the peer would read it as the rest of the truncated response."""
        protocol = Collector(self.clock)
        self.connect(protocol)
        protocol.send(bytes(8 * 1024 * 1024))
        protocol.abandon()
        self.assertEqual(protocol.unsent_bytes, 0)
        while self.read():
            pass
        protocol.send(box(1))
        self.assertEqual(self.read(), b"")
        self.reactor.runUntilCurrent()
        self.assertFalse(protocol.open)

    def finish_with_a_slow_peer(self, protocol: BoxProtocol) -> None:
        self.connect(protocol)
        protocol.send(bytes(8 * MIB))
        protocol.finish()
        received = 0
        while received < 8 * MIB:
            self.reactor.doIteration(0)
            received += len(self.read(MIB))
        self.reactor.doIteration(0)
        self.assertFalse(protocol.open)

    def test_finish_closes_once_a_slow_peer_has_read_everything(self) -> None:
        self.finish_with_a_slow_peer(Collector(self.clock))

    def test_finish_also_closes_a_client_connection(self) -> None:
        """Unlike other protocols, a client never pauses for a slow peer."""
        self.finish_with_a_slow_peer(RPCClientProtocol(self.clock))

    def test_twisted_has_the_internals_that_direct_writes_need(self) -> None:
        transport = self.connect(Collector(self.clock))
        self.assertEqual((transport.dataBuffer, transport._tempDataLen, transport.connected), (b"", 0, 1))
        self.assertIs(transport.socket, self.socket)
        self.assertEqual(transport.writeSomeData(b"abc"), 3)
        transport.write(b"def")
        self.assertEqual(transport._tempDataLen, 3)
        self.assertEqual(self.read(), b"abc")

    def test_small_boxes_are_sent_without_a_reactor_iteration(self) -> None:
        protocol = Collector(self.clock)
        self.connect(protocol)
        protocol.send(box(1))
        self.assertEqual(self.read(), box(1))
        self.assertEqual(self.reactor.getWriters(), [])

    def test_order_is_kept_when_the_buffers_fill(self) -> None:
        protocol = Collector(self.clock)
        self.connect(protocol)
        sent = [box(number, size) for number, size in enumerate([10, 300_000, 0, 70_000, 5, MIB, 1, 2, 200_000] * 3)]
        received = bytearray()
        for number, data in enumerate(sent):
            protocol.send(data)
            if number % 3 == 2:
                self.assertTrue(self.reactor.getWriters(), "the buffers did not fill, so this test is vacuous")
                received += self.read(number * 40_000)
                self.reactor.doIteration(0)
        while len(received) < sum(map(len, sent)):
            self.reactor.doIteration(0)
            piece = self.read()
            self.assertTrue(piece or self.reactor.getWriters())
            received += piece
        self.assertEqual(bytes(received), b"".join(sent))
        protocol.send(box(99))
        self.assertEqual(self.read(), box(99), "once all is read, boxes are written through again")

    def test_a_peer_that_does_not_read_gets_backpressure(self) -> None:
        """The peer's buffered responses stay bounded however much it requests, and all arrive once it reads."""
        store = MemoryStore()
        store.put(b"k", b"v" * MIB)
        replica = replica_in_memory(store, self.clock, self.fail)
        replica.start()
        self.addCleanup(replica.stop)
        factory = server_factory(self.clock, replica, b"s0", b"boot")
        protocol = factory.buildProtocol(None)
        transport = self.connect(protocol)
        count = 40
        requests = b"".join(codec.request(number, codec.GET, field(b"key", b"k")) for number in range(count))
        self.assertEqual(self.peer.send(requests), len(requests))
        for _ in range(20):
            self.reactor.doIteration(0)
        self.assertNotIn(transport, self.reactor.getReaders())
        self.assertLess(len(transport.dataBuffer) + transport._tempDataLen, 3 * MIB)
        self.assertGreater(len(protocol._boxes), count // 2)
        boxes: list[Box] = []
        received = bytearray()
        while len(received) < count * MIB or not received.endswith(b"\0\0"):
            self.reactor.doIteration(0)
            received += self.read(MIB)
        self.assertEqual(parse_boxes(bytes(received), boxes), len(received))
        self.assertEqual([int(answer[b"_answer"]) for answer in boxes], list(range(count)))
        self.assertEqual({len(join_blob(answer, b"value") or b"") for answer in boxes}, {MIB})
        self.assertIn(transport, self.reactor.getReaders())

    def test_sending_to_a_closed_peer_closes_the_connection(self) -> None:
        protocol = Collector(self.clock)
        self.connect(protocol)
        self.peer.close()
        for _ in range(10):
            protocol.send(box(1, 1000))
        self.reactor.doIteration(0)
        self.assertFalse(protocol.open)
        protocol.send(box(2))
