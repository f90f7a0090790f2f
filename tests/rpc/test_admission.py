"""Admission control: connection limits, memory limits and idle timeouts."""

from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import Logger

from madkv.limits import (
    BOX_SECONDS_MAX,
    EVICT_IDLE_SECONDS,
    HANDSHAKE_SECONDS_MAX,
    IDLE_SECONDS_MAX,
    KIB,
    LOG_THROTTLE_SECONDS,
    LONG_BOX_BURST_SECONDS,
    LONG_BOX_BYTES,
    LONG_BOX_BYTES_PER_SECOND,
    SWEEP_SECONDS,
    UNREAD_SECONDS_MAX,
    UNSENT_BYTES_MAX,
    UNTHROTTLED_CONNECTIONS_MAX,
)
from madkv.rpc.admission import Admission
from madkv.rpc.log_throttle import DeduplicatedLog
from madkv.wire.boxes import blob, field
from tests import throttling
from tests.rpc.sockets import ELSEWHERE, HERE, Sink, SocketCase
from tools.fixtures.peers import LogCase

CONNECTIONS_MAX = 10
BYTES_MAX = 1000 * KIB
PART = field(b"f", bytes(16 * KIB))
"""One field of a long box."""


def box(size: int = 0) -> bytes:
    return field(b"n", b"1") + blob(b"fill", b"f" * size) + b"\0\0"


class AdmissionTest(LogCase):
    """A port limited to ten connections and 1,000 KiB."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.admission = Admission(self.clock, CONNECTIONS_MAX, BYTES_MAX)
        self.open: list[Sink] = []

    def tearDown(self) -> None:
        for protocol in self.open:
            self.close(protocol)
        self.assertEqual((self.admission.count, self.admission.held_bytes), (0, 0))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def connect(self, host: str = HERE) -> Sink:
        protocol = Sink(self.clock, self.admission)
        protocol.makeConnection(StringTransport(peerAddress=IPv4Address("TCP", host, 54321)))
        self.open.append(protocol)
        return protocol

    def close(self, protocol: Sink) -> None:
        if protocol.open:
            protocol.connectionLost()

    def is_closing(self, protocol: Sink) -> bool:
        return bool(protocol.transport.disconnecting)

    # --- Connection limit -------------------------------------------------------------------------------------------

    def test_connections_beyond_the_limit_are_refused(self) -> None:
        for _ in range(CONNECTIONS_MAX):
            self.assertTrue(self.admission.admits(HERE))
            self.connect()
        self.assertFalse(self.admission.admits(HERE))
        self.close(self.open[3])
        self.assertTrue(self.admission.admits(HERE))

    @throttling.counts("connections")
    def test_idle_connections_of_the_host_with_the_most_are_evicted_for_other_hosts(self) -> None:
        """Otherwise a host that took every connection could keep them all by sending a byte an hour."""
        for _ in range(CONNECTIONS_MAX):
            self.connect()
            self.clock.advance(0.1)
        talks, waits, holds = self.open[:3]
        waits.calls = 1
        holds.dataReceived(box()[:-1])
        self.assertFalse(self.admission.admits(ELSEWHERE), "no connection has been idle for long enough")
        self.clock.advance(EVICT_IDLE_SECONDS)
        talks.dataReceived(box())
        for closed in self.open[3:7]:
            self.assertFalse(self.is_closing(closed))
            self.assertTrue(self.admission.admits(ELSEWHERE))
            self.assertTrue(self.is_closing(closed), "the longest idle connection is evicted")
            self.connect(ELSEWHERE)
        self.assertFalse(self.admission.admits(ELSEWHERE), "six here, four there")
        self.assertEqual(sum(map(self.is_closing, self.open)), 4)
        self.assertEqual(self.logged("evicted at the connection limit: longest idle on the host with the most"), 1)

    def test_the_host_with_the_most_connections_can_evict_its_own_idle_one(self) -> None:
        """A client on the same host as a connection hog can reconnect after being evicted."""
        for _ in range(CONNECTIONS_MAX):
            self.connect()
        self.assertFalse(self.admission.admits(HERE))
        self.clock.advance(EVICT_IDLE_SECONDS)
        self.assertTrue(self.admission.admits(HERE))
        self.assertEqual([protocol for protocol in self.open if self.is_closing(protocol)], self.open[:1])

    def test_a_connection_active_since_the_last_search_is_not_evicted(self) -> None:
        for _ in range(CONNECTIONS_MAX):
            self.connect()
        self.clock.advance(EVICT_IDLE_SECONDS)
        self.assertTrue(self.admission.admits(ELSEWHERE))
        self.connect(ELSEWHERE)
        for protocol in self.open[1:9]:
            protocol.dataReceived(box())
        self.close(self.open[9])
        self.connect(ELSEWHERE)
        self.assertFalse(self.admission.admits(ELSEWHERE))
        self.assertEqual([protocol for protocol in self.open if self.is_closing(protocol)], self.open[:1])

    def test_a_refusal_does_not_scan_all_connections(self) -> None:
        for _ in range(CONNECTIONS_MAX):
            self.connect()
        self.clock.advance(EVICT_IDLE_SECONDS)
        checks: list[Sink] = []
        self.patch(Sink, "has_requests", property(lambda protocol: checks.append(protocol) is None))
        for _ in range(1000):
            self.assertFalse(self.admission.admits(ELSEWHERE))
        self.assertEqual(len(checks), CONNECTIONS_MAX)

    def test_refusals_are_logged_once_a_second(self) -> None:
        for _ in range(CONNECTIONS_MAX):
            self.connect()
        for _ in range(1000):
            self.admission.admits(HERE)
        self.assertEqual(self.logged("refused a connection: there are 10 already, which is the limit"), 1)
        self.clock.advance(LOG_THROTTLE_SECONDS)
        self.admission.admits(HERE)
        self.assertEqual(self.logged("refused a connection"), 2)
        self.assertEqual(self.logged("(999 similar lines suppressed)"), 1)

    def test_closed_connections_are_logged_once_a_second(self) -> None:
        for _ in range(1000):
            protocol = self.connect()
            protocol.dataReceived(b"garbage")
            self.assertTrue(self.is_closing(protocol))
            self.close(protocol)
        self.assertEqual(self.logged("closed the connection from"), 1)
        self.assertEqual(self.logged("not an AMP box"), 1)
        self.clock.advance(LOG_THROTTLE_SECONDS)
        self.connect().dataReceived(b"\0\0")
        self.assertEqual(self.logged("an empty box (999 similar lines suppressed)"), 1)

    def test_repeated_lines_are_deduplicated(self) -> None:
        lines = DeduplicatedLog(self.clock, Logger(), 3)
        for _ in range(2):
            for number in range(3):
                lines.emit(number, f"line {number} of somebody")
        self.assertEqual(self.lines, [f"line {number} of somebody" for number in range(3)])
        for number in range(1000):
            lines.emit(number % 9, f"another line {number}")
        self.assertEqual(self.logged("another line"), 1)
        self.clock.advance(LOG_THROTTLE_SECONDS)
        lines.emit(9, "the last one")
        self.assertEqual(self.logged("the last one ("), 1)

    # --- Memory limit -----------------------------------------------------------------------------------------------

    @throttling.counts("buffers")
    def test_the_longest_stalled_connection_is_shed_first(self) -> None:
        first, second, third = (self.connect() for _ in range(3))
        for protocol in (first, second, third):
            protocol.dataReceived(box(300 * KIB)[:-10])
        first.dataReceived(box(300 * KIB)[-10:] + box(300 * KIB)[:-10])  # Completing a box counts as progress.
        self.assertGreater(self.admission.held_bytes, 900 * KIB)
        fourth = self.connect()
        fourth.dataReceived(box(200 * KIB)[:-10])
        self.assertEqual(
            [self.is_closing(each) for each in (first, second, third, fourth)], [False, True, False, False]
        )
        self.assertLess(self.admission.held_bytes, BYTES_MAX)
        self.assertEqual(self.logged("connection buffers exceeded the memory limit"), 1)
        third.dataReceived(box(300 * KIB)[-10:])
        self.assertFalse(self.is_closing(third))

    def test_handled_boxes_hold_no_memory(self) -> None:
        protocol = self.connect()
        protocol.dataReceived(box(300 * KIB)[:-1])
        self.assertGreater(self.admission.held_bytes, 300 * KIB)
        protocol.dataReceived(b"\0" + box() * 10)
        self.assertEqual(self.admission.held_bytes, 0)

    def test_queued_boxes_from_several_reads_count_as_held(self) -> None:
        """TLS delivers one socket read record by record, even to a paused protocol."""
        protocol = self.connect()
        protocol.hold()
        for _ in range(4):
            protocol.dataReceived(box(16 * KIB))
        self.assertGreater(self.admission.held_bytes, 64 * KIB)
        self.assertLess(self.admission.held_bytes, 80 * KIB)
        protocol.release()
        self.assertEqual(self.admission.held_bytes, 0)

    def test_queued_boxes_count_with_their_overhead(self) -> None:
        """Tiny boxes take more memory than their encoded size."""
        protocol = self.connect()
        protocol.hold()
        protocol.dataReceived(box() * 1000)
        self.assertGreater(self.admission.held_bytes, 300 * KIB)
        protocol.release()
        self.assertEqual(self.admission.held_bytes, 0)

    @throttling.counts("unread_responses")
    def test_a_client_that_does_not_read_is_paused(self) -> None:
        protocol = self.connect()
        protocol.pauseProducing()
        self.assertEqual(protocol.transport.producerState, "paused")

    def test_long_boxes_on_a_few_connections_are_not_paced(self) -> None:
        few = [self.connect() for _ in range(UNTHROTTLED_CONNECTIONS_MAX)]
        for protocol in few:
            for _ in range(3):
                protocol.dataReceived(PART)
        self.assertEqual({each.transport.producerState for each in few}, {"producing"})
        for protocol in few:
            protocol.dataReceived(b"\0\0")
        self.assertEqual(self.admission.held_bytes, 0)

    @throttling.counts("long_message")
    def test_pacing_long_boxes_does_not_delay_short_ones(self) -> None:
        many = [self.connect() for _ in range(UNTHROTTLED_CONNECTIONS_MAX + 2)]
        for protocol in many:
            for _ in range(LONG_BOX_BYTES * 2 // len(PART)):
                protocol.dataReceived(PART)
        late = many[-1]
        for _ in range(20):
            late.dataReceived(PART * 2)
        self.assertEqual(late.transport.producerState, "paused")
        short = many[0]
        short.dataReceived(b"\0\0" + box() * 3)
        self.assertEqual(short.transport.producerState, "producing")
        self.clock.advance(40 * len(PART) / LONG_BOX_BYTES_PER_SECOND + LONG_BOX_BURST_SECONDS)
        self.assertEqual(late.transport.producerState, "producing")

    # --- Idle timeouts ----------------------------------------------------------------------------------------------

    def test_a_connection_that_never_sends_times_out(self) -> None:
        silent, speaking = self.connect(), self.connect()
        speaking.dataReceived(box())
        self.clock.pump([SWEEP_SECONDS] * int((HANDSHAKE_SECONDS_MAX - 1) // SWEEP_SECONDS))
        self.assertFalse(self.is_closing(silent))
        self.clock.pump([SWEEP_SECONDS] * 2)
        self.assertTrue(self.is_closing(silent))
        self.assertEqual(self.logged("it has sent nothing for 30 seconds"), 1)
        self.assertFalse(self.is_closing(speaking))

    def test_an_idle_connection_times_out(self) -> None:
        silent, speaking = self.connect(), self.connect()
        silent.dataReceived(box())
        for _ in range(int(IDLE_SECONDS_MAX // SWEEP_SECONDS)):
            self.assertFalse(self.is_closing(silent))
            speaking.dataReceived(box())
            self.clock.advance(SWEEP_SECONDS)
        self.clock.pump([SWEEP_SECONDS] * 2)
        self.assertTrue(self.is_closing(silent))
        self.assertFalse(self.is_closing(speaking))

    def test_a_partial_box_times_out(self) -> None:
        protocol = self.connect()
        protocol.dataReceived(box(100)[:-1])
        self.clock.pump([1.0] * int(BOX_SECONDS_MAX))
        self.assertTrue(self.is_closing(protocol))

    def test_an_aborted_connection_tolerates_further_calls(self) -> None:
        protocol = self.connect()
        protocol.hold()
        protocol.dataReceived(box() * 3)
        protocol.abandon()
        protocol.release()
        protocol.send(box())
        protocol.dataReceived(box())
        self.assertTrue(self.is_closing(protocol))


class UnreadTest(SocketCase, LogCase):
    """A client that does not read."""

    def setUp(self) -> None:
        super().setUp()
        self.admission = Admission(self.clock, CONNECTIONS_MAX)
        self.protocol = Sink(self.clock, self.admission)
        self.connect(self.protocol)

    def close(self) -> None:
        super().close()
        if self.protocol.open:
            self.protocol.connectionLost()

    def read(self) -> None:
        """Drain the socket, so that more can be sent."""
        for _ in range(3):
            try:
                self.peer.recv(256 * KIB)
            except BlockingIOError:
                pass
            self.reactor.doIteration(0)

    def sweep(self, seconds: float, *, reading: bool) -> None:
        self.protocol.dataReceived(box())  # Avoid the idle timeout.
        for _ in range(int(seconds // SWEEP_SECONDS)):
            if reading:
                self.read()
            self.clock.advance(SWEEP_SECONDS)

    def test_a_client_that_never_reads_times_out(self) -> None:
        self.protocol.send(bytes(UNSENT_BYTES_MAX))
        self.sweep(UNREAD_SECONDS_MAX - SWEEP_SECONDS, reading=False)
        self.assertFalse(self.protocol._is_abandoned)
        self.sweep(2 * SWEEP_SECONDS, reading=False)
        self.assertTrue(self.protocol._is_abandoned)
        self.assertEqual(self.logged("it has not read its responses for 60 seconds"), 1)

    def test_a_slow_reader_does_not_time_out(self) -> None:
        self.protocol.send(bytes(UNSENT_BYTES_MAX))
        self.sweep(2 * UNREAD_SECONDS_MAX, reading=True)
        self.assertGreater(self.protocol.unsent_bytes, 0)
        self.assertFalse(self.protocol._is_abandoned)

    def test_unread_responses_are_bounded(self) -> None:
        """Dropping responses is safe: the session records their outcomes, and a retry returns them."""
        for _ in range(2 * UNSENT_BYTES_MAX // BYTES_MAX):
            self.protocol.send(bytes(BYTES_MAX))
        self.assertTrue(self.protocol._is_abandoned)
        self.assertEqual(self.logged("its unread responses exceed"), 1)
        self.assertLessEqual(self.protocol.unsent_bytes, UNSENT_BYTES_MAX + BYTES_MAX)

    def test_unread_responses_count_as_held(self) -> None:
        self.protocol.send(bytes(UNSENT_BYTES_MAX))
        self.assertEqual(self.admission.held_bytes, self.protocol.unsent_bytes)
        self.assertGreater(self.admission.held_bytes, UNSENT_BYTES_MAX // 2)
        while self.protocol.unsent_bytes:
            self.read()
        self.protocol.dataReceived(box())
        self.assertEqual(self.admission.held_bytes, 0)
