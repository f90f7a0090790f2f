"""A box-aware TCP proxy that injects connection faults between a client and a server."""

import random
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Self

from madkv.errors import MadKVError
from madkv.model.addresses import parse_address
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, ERROR_CODE, Box, join_blob, parse_boxes
from madkv.wire.outcomes import decode_outcomes
from madkv.wire.writes import take_writes
from tests.hosts import port_that, wake_accept
from tests.processes import ServerProcess


class Fate(Enum):
    """What the proxy does with a box."""

    PASS = "passed on"
    CUT = "not passed on; the connection is cut"
    HALF = "half of it is passed on, then the connection is cut"
    PASS_AND_CUT = "passed on, then the connection is cut"
    LOSE = "not passed on; the connection stays"
    CUT_FOR_LONG = "not passed on; the connection is cut, and others are refused until `refuse` is cleared"
    HOLD = "kept, with all that follows it, until the proxy ends"


Decide = Callable[[str, Box], Fate]
"""Called with "request" or "reply" and the box. Calls come from several threads, but are serialised."""


def always_pass(direction: str, box: Box) -> Fate:
    """Forward every box."""
    return Fate.PASS


def at_random(seed: int, share: float) -> Decide:
    """Drop the connection on this fraction of the boxes, in both directions and with every kind of fault."""
    rng = random.Random(seed)

    def decide(direction: str, box: Box) -> Fate:
        if rng.random() >= share:
            return Fate.PASS
        return rng.choice([Fate.CUT, Fate.HALF, Fate.PASS_AND_CUT])

    return decide


WRITES = (b"Put", b"Swap", b"Delete", b"Write")


class LoseOnce:
    """Injects a fault for one box of a command, and forwards the rest. `Write` matches any write."""

    def __init__(self, command: bytes, direction: str, fate: Fate) -> None:
        self._command = command
        self._direction = direction
        self._fate = fate
        self._asked = b""
        self.lost = False
        self.happened = threading.Event()

    def __call__(self, direction: str, box: Box) -> Fate:
        if direction == "request":
            self._asked = box[COMMAND]
        fits = self._asked == self._command or (self._asked == b"Write" and self._command in WRITES)
        if self.lost or direction != self._direction or not fits:
            return Fate.PASS
        self.lost = True
        self.happened.set()
        return self._fate


class Relay:
    """A context manager that listens at `address`, and relays each connection to a server.

    Subclasses implement `_pump` to carry the bytes, and must set their own attributes before calling this constructor.
    """

    def __init__(self, host: str, port: int) -> None:
        self.target = host, port
        self.refuse = threading.Event()
        """While set, new connections are closed immediately."""
        self.connections = 0
        self._ended = threading.Event()
        self._lock = threading.Lock()
        self._sockets: set[socket.socket] = set()
        self._listening = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.address = f"127.0.0.1:{self._listening.getsockname()[1]}"
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        wake_accept(self._listening)
        with self._lock:
            for sock in self._sockets:
                _cut(sock)
        for thread in self._threads:
            thread.join(10)
            assert not thread.is_alive()
        self._listening.close()
        for sock in self._sockets:
            sock.close()

    def _accept(self) -> None:
        while not self._ended.is_set():
            try:
                client, _ = self._listening.accept()
            except OSError:
                return
            if self.refuse.is_set() or self._ended.is_set():
                client.close()
                continue
            try:
                server = socket.create_connection(self.target)
            except OSError:
                client.close()
                continue
            with self._lock:
                self.connections += 1
                self._sockets |= {client, server}
                for args in ((client, server, "request"), (server, client, "reply")):
                    thread = threading.Thread(target=self._pump, args=args, daemon=True)
                    self._threads.append(thread)
                    thread.start()

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        raise NotImplementedError


class Proxy(Relay):
    """A relay with fault injection. `decide` may be replaced at any time."""

    def __init__(self, host: str, port: int, decide: Decide = always_pass) -> None:
        self.decide = decide
        self.holds = threading.Event()
        """Set once a box is being held."""
        self.requests: list[bytes] = []
        """Every request seen, whether or not it was forwarded."""
        self.broken = 0
        super().__init__(host, port)

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        rest = b""
        try:
            while data := source.recv(1 << 18):
                raw_boxes, rest = split_boxes(rest + data)
                for raw, box in raw_boxes:
                    if not self._pass(raw, box, sink, direction):
                        return
        except OSError:
            pass
        finally:
            _cut(source)
            _cut(sink)

    def _pass(self, raw: bytes, box: Box, sink: socket.socket, direction: str) -> bool:
        with self._lock:
            if direction == "request":
                self.requests.append(raw)
            fate = self.decide(direction, box)
            self.broken += fate is not Fate.PASS
        match fate:
            case Fate.CUT_FOR_LONG:
                self.refuse.set()
            case Fate.HOLD:
                self.holds.set()
                self._ended.wait()
            case Fate.HALF:
                sink.sendall(raw[: len(raw) // 2])
            case Fate.PASS | Fate.PASS_AND_CUT:
                sink.sendall(raw)
        return fate in (Fate.PASS, Fate.LOSE)


@contextmanager
def stranger(fields: bytes) -> Iterator[tuple[str, int]]:
    """Run a foreign service that responds to each connection's first request with these fields. Yield its address."""

    def answer(connection: socket.socket) -> None:
        connection.recv(1 << 16)
        connection.sendall(codec.answer(b"1", fields))
        connection.recv(1)

    with port_that(answer) as address:
        yield parse_address(address)


def _cut(sock: socket.socket) -> None:
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass


def split_boxes(data: bytes) -> tuple[list[tuple[bytes, Box]], bytes]:
    """Return each complete box, raw and parsed, and the remaining bytes."""
    found: list[tuple[bytes, Box]] = []
    start = position = 0
    while position + 2 <= len(data):
        length = int.from_bytes(data[position : position + 2], "big")
        if length:
            value_at = position + 2 + length
            position = value_at + 2 + int.from_bytes(data[value_at : value_at + 2], "big")
            continue
        position += 2
        boxes: list[Box] = []
        assert parse_boxes(data[start:position], boxes) == position - start
        found.append((data[start:position], boxes[0]))
        start = position
    return found, data[start:]


def is_write(box: Box) -> bool:
    """Whether this request is a write in a session."""
    return box.get(COMMAND) in WRITES


def is_written(box: Box) -> bool:
    """Whether this is the response to a write."""
    return b"found" in box or b"outcomes" in box


class SlowLink(Relay):
    """A link with limited bandwidth towards the server, in bytes per second."""

    CHUNK_BYTES = 16 * 1024

    def __init__(self, host: str, port: int, bytes_per_second: int) -> None:
        self._seconds_a_chunk = self.CHUNK_BYTES / bytes_per_second
        self.seconds = 0.0
        """The nominal duration of the transfers so far: a clock that a busy host does not advance."""
        super().__init__(host, port)

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        seconds = self._seconds_a_chunk if direction == "request" else 0.0
        try:
            while data := source.recv(self.CHUNK_BYTES):
                if delay := seconds * len(data) / self.CHUNK_BYTES:
                    self._ended.wait(delay)
                    self.seconds += delay
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            pass


def hold_writes(direction: str, box: Box) -> Fate:
    return Fate.HOLD if is_write(box) else Fate.PASS


def late_duplicates(server: ServerProcess, requests: list[bytes]) -> list[bytes]:
    """Resend each write on a new connection. Return the server's error codes, with b"" for success."""
    codes = []
    with socket.create_connection((server.host, server.port)) as connection:
        for raw in requests:
            connection.sendall(raw)
            received = b""
            while not (boxes := split_boxes(received)[0]):
                data = connection.recv(1 << 18)
                assert data, "the server closed the connection"
                received += data
            answer = boxes[0][1]
            if b"outcomes" in answer:  # use the first write's outcome
                count = take_writes(join_blob(split_boxes(raw)[0][0][1], b"writes")).writes
                outcome = decode_outcomes(answer[b"outcomes"], len(count))[0]
                codes.append(outcome.code if isinstance(outcome, MadKVError) else b"")
            else:
                codes.append(answer.get(ERROR_CODE, b""))
    return codes
