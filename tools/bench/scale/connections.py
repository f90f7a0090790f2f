"""Minimal connections to MadKV and etcd, with one call in flight each.

The callers of nine machines share one core. So these connections leave out what the full clients spend their time on:
Deferreds, timeouts, routing and retries.
"""

import os
import socket

from madkv.model.addresses import parse_address
from madkv.wire.boxes import ANSWER, ASK, COMMAND, ERROR, Box, field, parse_boxes
from madkv.wire.outcomes import encode_outcomes
from madkv.wire.writes import PUT, encode_write
from tools.bench.peers import etcd_messages as etcd
from tools.bench.peers import http2
from tools.harness.service import ServiceError

VALUE = b"v" * 1000
TIMEOUT_SECONDS = 60
_END = b"\0\0"
_HELLO, _OPEN_SESSION, _GET, _WRITE = (
    field(ASK, b"1") + field(COMMAND, name) for name in (b"Hello", b"OpenSession", b"Get", b"Write")
)
_REPLACED = encode_outcomes([True])


class SessionRefused(Exception):
    """A node has not opened a session, usually because it no longer leads."""


def _connect(address: str) -> socket.socket:
    connected = socket.create_connection(parse_address(address))
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected


def _read(connected: socket.socket) -> bytes:
    if data := connected.recv(4096):
        return data
    raise ServiceError("a machine closed a caller's connection")


class AmpConnection:
    """A connection to the leader of a partition, with a session of its own."""

    def __init__(self, address: str, partition: int) -> None:
        self.socket = _connect(address)
        self._unparsed = b""
        self._session = 0
        self._sequence = 0
        hello = _HELLO + field(b"version", b"1") + field(b"to", b"s%d" % partition) + _END
        self.socket.sendall(hello + _OPEN_SESSION + field(b"client_id", os.urandom(16)) + _END)

    def finish_handshake(self) -> None:
        """Wait for the session. This is a separate step, so that the leader can open many sessions at once."""
        self.socket.settimeout(TIMEOUT_SECONDS)
        while not self._session:
            for box in self._boxes():
                if ERROR in box:
                    raise SessionRefused(box)
                if b"session" in box:
                    self._session = int(box[b"session"])
        self.socket.settimeout(None)  # A timeout would double the system calls.

    def get(self, key: bytes) -> None:
        """Send a linearizable Get."""
        self.socket.sendall(_GET + field(b"key", key) + _END)

    def put(self, key: bytes) -> None:
        """Send a Put."""
        self._sequence += 1
        write = encode_write(self._session, PUT, self._sequence, key, VALUE)
        self.socket.sendall(_WRITE + field(b"writes", write) + _END)

    def receive(self) -> bool | None:
        """Read once. Return whether the call has succeeded, or None if its response is incomplete."""
        for box in self._boxes():
            if ANSWER in box or ERROR in box:
                return box.get(b"value") == VALUE or box.get(b"outcomes") == _REPLACED
        return None

    def _boxes(self) -> list[Box]:
        boxes: list[Box] = []
        data = self._unparsed + _read(self.socket)
        self._unparsed = data[parse_boxes(data, boxes) :]
        return boxes


class GrpcConnection:
    """A connection to a member of etcd."""

    def __init__(self, address: str) -> None:
        self.socket = _connect(address)
        self._http2 = http2.Connection(address)
        self._expected = b""

    def finish_handshake(self) -> None:
        """Send the HTTP/2 preface. Calls need not wait for the response."""
        self.socket.sendall(self._http2.greeting())

    def get(self, key: bytes) -> None:
        """Send a linearizable Get."""
        self._expected = VALUE
        self._call(etcd.RANGE, etcd.RangeRequest(key=key).SerializeToString())

    def put(self, key: bytes) -> None:
        """Send a Put, which does not ask for the old value."""
        self._expected = b""
        self._call(etcd.PUT, etcd.PutRequest(key=key, value=VALUE).SerializeToString())

    def receive(self) -> bool | None:
        """Read once. Return whether the call has succeeded, or None if its response is incomplete."""
        try:
            responses, reply = self._http2.receive(_read(self.socket))
        except http2.RpcError:
            return False
        if reply:
            self.socket.sendall(reply)
        return self._expected in responses[0][1] if responses else None

    def _call(self, path: str, message: bytes) -> None:
        _, data = self._http2.call(path, message)
        self.socket.sendall(data)


Connection = AmpConnection | GrpcConnection
