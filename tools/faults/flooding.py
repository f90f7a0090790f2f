"""The load generator of `flood`: idle and silent connections, large writes, unread responses and partial messages.

    python -m tools.faults.flooding server=HOST:PORT machines=HOST:PORT,… idle=N half=N seconds=N

The flood starts once all idle connections are established. Afterwards, `Counts` is printed as JSON.
"""

import json
import resource
import select
import socket
import time
from collections.abc import Callable, Sequence

import attrs

from madkv.limits import BOX_BYTES_MAX, KIB, PEER_BOX_BYTES_MAX, VALUE_BYTES_MAX
from madkv.model.addresses import Address, parse_address, parse_addresses
from madkv.wire import codec
from madkv.wire.boxes import blob, field
from tools.common.options import Parser, whole

IDLE_BATCH = 200
"""Idle connections opened per batch, before waiting for their handshakes."""
FLOOD_KEYS = 64
UNREAD_CALLS = 1000
SILENT_INTERVAL_SECONDS = 0.05
SILENT_BATCH = 5
SILENT_OPEN_MAX = 1000
"""`SILENT_BATCH` silent connections are opened every `SILENT_INTERVAL_SECONDS`, and the latest `SILENT_OPEN_MAX` stay
open. With more, the port would reach its limit and legitimately evict idle connections.
"""
RETRY_SECONDS = 5.0
CONNECT_SECONDS_MAX = 30.0
HELLO = codec.request(1, codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION))
VALUE = blob(b"value", b"v" * VALUE_BYTES_MAX)


@attrs.define
class Counts:
    """The results of a flood. Timestamps are monotonic."""

    began_ns: int = 0
    """When the flood started."""
    ended_ns: int = 0
    idle: int = 0
    """Idle connections that completed the handshake."""
    idle_closed: int = 0
    puts: int = 0
    """Values that the flood stored."""
    puts_refused: int = 0
    closed: int = 0
    """Flooding, non-reading and partial-message connections that the server closed."""
    silent: int = 0
    silent_closed: int = 0


class Flooder:
    """Drives all connections from one epoll loop."""

    def __init__(self, server: Address, machines: list[Address], half: int) -> None:
        self._server = server
        self._poll = select.epoll()
        self._by_fd: dict[int, tuple[socket.socket, Callable[[int], None]]] = {}
        self._retries: list[tuple[float, Callable[[], None]]] = []
        self._next_silent = 0.0
        self._silent: dict[socket.socket, None] = {}
        self._tag = 0
        self.counts = Counts()
        self._partial_boxes = [(server, _partial_box(b"Put", BOX_BYTES_MAX))] * (half - half // 2)
        peer_box = _partial_box(codec.PEER_HELLO, PEER_BOX_BYTES_MAX)  # The command routes it to the peer service.
        self._partial_boxes += [(machines[number % len(machines)], peer_box) for number in range(half // 2)]

    def connect_idle(self, count: int) -> None:
        """Open connections that send only Hello. Raises OSError."""
        while self.counts.idle < count:
            batch = [self._connected() for _ in range(min(IDLE_BATCH, count - self.counts.idle))]
            for connection in batch:
                if not connection.recv(KIB):
                    raise ConnectionError(f"connection closed with {self.counts.idle:,} others open")
                self.counts.idle += 1
                self._add(connection, select.EPOLLIN, self._idle_closed(connection))

    def _connected(self) -> socket.socket:
        connection = socket.create_connection(self._server, CONNECT_SECONDS_MAX)
        connection.sendall(HELLO)
        return connection

    def _idle_closed(self, connection: socket.socket) -> Callable[[int], None]:
        def ready(event: int) -> None:
            self.counts.idle_closed += 1
            self._remove(connection)

        return ready

    def run(self, seconds: int) -> None:
        """Flood the server for `seconds`."""
        self.counts.began_ns = time.monotonic_ns()
        self.counts.ended_ns = self.counts.began_ns + seconds * 10**9
        self._flood()
        self._read_nothing()
        for address, box in self._partial_boxes:
            self._hold_partial_box(address, box)
        while time.monotonic_ns() < self.counts.ended_ns:
            now = time.monotonic()
            if now >= self._next_silent:
                self._next_silent = now + SILENT_INTERVAL_SECONDS
                for _ in range(SILENT_BATCH):
                    self._open_silent()
            due = [start for at, start in self._retries if at <= now]
            self._retries = [(at, start) for at, start in self._retries if at > now]
            for start in due:
                start()
            for fd, event in self._poll.poll(SILENT_INTERVAL_SECONDS):
                if fd in self._by_fd:
                    self._by_fd[fd][1](event)

    # --- Connection behaviours --------------------------------------------------------------------------------------

    def _flood(self) -> None:
        """Write maximum-size values as fast as the server accepts them, and read the responses."""
        connection = self._connect(self._server)
        rest = memoryview(b"")

        def ready(event: int) -> None:
            nonlocal rest
            try:
                if event & select.EPOLLIN:
                    data = connection.recv(64 * KIB)
                    if not data:
                        raise ConnectionError
                    self.counts.puts += data.count(b"_answer")
                    self.counts.puts_refused += data.count(b"_error_code")
                if event & select.EPOLLOUT:
                    if not rest:
                        self._tag += 1
                        key = field(b"key", b"flood-%d" % (self._tag % FLOOD_KEYS))
                        rest = memoryview(codec.request(self._tag, b"Put", key + VALUE))
                    rest = rest[connection.send(rest) :]
            except BlockingIOError:
                pass
            except OSError:
                self._closed(connection, self._flood)

        self._add(connection, select.EPOLLIN | select.EPOLLOUT, ready)

    def _read_nothing(self) -> None:
        """Request maximum-size values without reading the responses."""
        connection = self._connect(self._server, receive_bytes=4 * KIB)
        put = codec.request(1, b"Put", field(b"key", b"unread") + VALUE)
        gets = b"".join(codec.request(tag, codec.GET, field(b"key", b"unread")) for tag in range(2, UNREAD_CALLS))
        self._send_and_hold(connection, put + gets, self._read_nothing)

    def _hold_partial_box(self, address: Address, box: bytes) -> None:
        """Send a partial message and wait. Reconnect after the server closes the connection."""
        self._send_and_hold(self._connect(address), box, lambda: self._hold_partial_box(address, box))

    def _open_silent(self) -> None:
        """Open one more silent connection."""
        connection = self._connect(self._server)
        self.counts.silent += 1

        def ready(event: int) -> None:
            self.counts.silent_closed += 1
            del self._silent[connection]
            self._remove(connection)

        self._add(connection, select.EPOLLIN, ready)
        self._silent[connection] = None
        if len(self._silent) > SILENT_OPEN_MAX:
            oldest = next(iter(self._silent))
            del self._silent[oldest]
            self._remove(oldest)

    # --- Helpers ----------------------------------------------------------------------------------------------------

    def _send_and_hold(self, connection: socket.socket, data: bytes, retry: Callable[[], None]) -> None:
        rest = memoryview(data)

        def ready(event: int) -> None:
            nonlocal rest
            try:
                if event & (select.EPOLLHUP | select.EPOLLERR):
                    raise ConnectionError
                if event & select.EPOLLRDHUP:
                    raise ConnectionError
                rest = rest[connection.send(rest) :]
                if not rest:
                    self._poll.modify(connection.fileno(), select.EPOLLRDHUP)
            except BlockingIOError:
                pass
            except OSError:
                self._closed(connection, retry)

        self._add(connection, select.EPOLLOUT | select.EPOLLRDHUP, ready)

    def _connect(self, address: Address, receive_bytes: int | None = None) -> socket.socket:
        connection = socket.socket()
        if receive_bytes is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        connection.setblocking(False)
        connection.connect_ex(address)
        return connection

    def _add(self, connection: socket.socket, events: int, ready: Callable[[int], None]) -> None:
        self._by_fd[connection.fileno()] = connection, ready
        self._poll.register(connection.fileno(), events)

    def _remove(self, connection: socket.socket) -> None:
        del self._by_fd[connection.fileno()]
        connection.close()

    def _closed(self, connection: socket.socket, retry: Callable[[], None]) -> None:
        self.counts.closed += 1
        self._remove(connection)
        self._retries.append((time.monotonic() + RETRY_SECONDS, retry))


def _partial_box(command: bytes, bytes_max: int) -> bytes:
    """Return a message near a size limit, without its last byte."""
    return codec.request(1, command, field(b"key", b"half") + blob(b"value", b"v" * (bytes_max - KIB)))[:-1]


def main(argv: Sequence[str] | None = None) -> None:
    """Run the flood and print the counts."""
    parser = Parser(prog="flooding", description=__doc__)
    parser.add_argument("--server", type=parse_address, required=True, help="the server to flood")
    parser.add_argument(
        "--machines",
        type=parse_addresses,
        required=True,
        help="they receive half of the partial messages, as if from peers",
    )
    parser.add_argument("--idle", type=whole, required=True, help="idle connections")
    parser.add_argument("--half", type=whole, required=True, help="connections with a partial message")
    parser.add_argument("--seconds", type=whole, required=True, help="duration of the flood")
    options = parser.parse_args(argv)
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    flooder = Flooder(options.server, options.machines, options.half)
    flooder.connect_idle(options.idle)
    flooder.run(options.seconds)
    print(json.dumps(attrs.asdict(flooder.counts)))


if __name__ == "__main__":
    main()
