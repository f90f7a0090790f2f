"""Sends raw bytes, bulk writes and background calls to a real server."""

import random
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

from madkv.client.blocking import BlockingClient
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, parse_boxes
from tests.processes import ServerProcess
from tests.waiting import wait_until

SECONDS_MAX = 60.0


class RawConnection:
    """A raw socket to the server, for data that no client would send."""

    def __init__(self, server: ServerProcess) -> None:
        self._socket = socket.create_connection((server.host, server.port), SECONDS_MAX)
        self._rest = b""
        self._boxes: list[Box] = []

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def send(self, data: bytes) -> None:
        """Send all of `data`. Raises OSError if the server has closed the connection."""
        self._socket.sendall(data)

    def box(self) -> Box:
        """Return the next box from the server."""
        while not self._boxes:
            data = self._socket.recv(1 << 18)
            assert data, "the server closed the connection"
            self._rest += data
            self._rest = self._rest[parse_boxes(self._rest, self._boxes) :]
        return self._boxes.pop(0)

    def closed_by_server(self) -> bool:
        """Wait until the server closes the connection. Return False if it sends data instead."""
        try:
            return self._socket.recv(1) == b""
        except ConnectionError:
            return True


@contextmanager
def raw(server: ServerProcess) -> Iterator[RawConnection]:
    with closing(RawConnection(server)) as connection:
        yield connection


@contextmanager
def witness(server: ServerProcess) -> Iterator[None]:
    """Run a background client that must be unaffected by whatever the test does."""
    key = b"witness-%d" % random.getrandbits(64)
    noticed: list[str] = []
    wrong: list[str] = []
    calls = 0
    stop = threading.Event()
    working = threading.Event()

    def work() -> None:
        nonlocal calls
        with BlockingClient(server.address, notice=noticed.append) as client:
            last: bytes | None = None
            while not stop.is_set():
                value = b"%d" % calls
                swapped = client.swap(key, value)
                got = client.get(key)
                if swapped != last or got != value:
                    wrong.append(f"swap {swapped!r} for {last!r}, get {got!r} for {value!r}")
                last = value
                calls += 1
                working.set()

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    assert working.wait(SECONDS_MAX)
    before = calls
    try:
        yield
        goal = calls + 2
        wait_until(
            lambda: calls >= goal or not worker.is_alive(), lambda: "the witness has stalled", poll_seconds=0.001
        )
    finally:
        stop.set()
        worker.join(SECONDS_MAX)
    assert not worker.is_alive() and not wrong and not noticed, (wrong, noticed)
    assert calls > before


def load(server: ServerProcess, pairs: list[tuple[bytes, bytes]]) -> None:
    """Put all pairs, with pipelined requests."""
    with raw(server) as connection:
        for start in range(0, len(pairs), 500):
            batch = pairs[start : start + 500]
            connection.send(
                b"".join(
                    codec.request(tag, b"Put", field(b"key", key) + blob(b"value", value))
                    for tag, (key, value) in enumerate(batch)
                )
            )
            for _ in batch:
                codec.raise_if_error(connection.box(), b"Put")
