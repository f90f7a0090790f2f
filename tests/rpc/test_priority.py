"""A prioritised connection moves long boxes in few reactor iterations."""

from madkv.limits import MIB
from madkv.rpc.protocol import READ_BYTES, Priority
from madkv.wire.boxes import blob
from tests.rpc.sockets import Sink, SocketCase

LONG_BOX = blob(b"fill", bytes(MIB)) + b"\0\0"


class RoomySocket:
    """A socket whose buffers hold any box. The size of real ones depends on the system's settings."""

    def __init__(self) -> None:
        self.buffered = b""
        self.reads: list[int] = []

    def send(self, data: bytes) -> int:
        self.buffered += data
        return len(data)

    def recv(self, size: int) -> bytes:
        self.reads.append(size)
        data, self.buffered = self.buffered[:size], self.buffered[size:]
        return data


class PriorityTest(SocketCase):
    def setUp(self) -> None:
        super().setUp()
        self.protocol = Sink(self.clock)
        self.transport = self.connect(self.protocol)
        self.roomy = RoomySocket()
        self.patch(self.transport, "socket", self.roomy)

    def receive(self, data: bytes) -> None:
        self.roomy.buffered = data
        while self.roomy.buffered:
            self.transport.doRead()

    def test_a_long_box_is_sent_at_once(self) -> None:
        self.protocol.prioritise(Priority.JOB)
        self.protocol.send(LONG_BOX)
        self.assertEqual(len(self.roomy.buffered), len(LONG_BOX))

    def test_a_long_box_takes_two_reads_and_the_next_read_is_short_again(self) -> None:
        self.protocol.prioritise(Priority.PEER)
        self.receive(LONG_BOX)
        self.assertEqual(len(self.roomy.reads), 2)
        self.receive(b"\0\1a\0\0\0\0")
        self.assertEqual(self.roomy.reads[-1], READ_BYTES)

    def test_a_client_gets_no_long_reads(self) -> None:
        self.receive(LONG_BOX)
        self.assertEqual(set(self.roomy.reads), {READ_BYTES})
