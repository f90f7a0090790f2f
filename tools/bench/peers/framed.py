"""A minimal length-prefixed protocol, and its line client, for peers that are libraries without a server.

A request is an opcode letter, the key and value lengths, then the key and value. A response is a length and a payload:
`1` or `0` for PUT and DELETE; empty, or `+` and the value, for GET and SWAP; length-prefixed pairs for SCAN.
"""

import socket
import struct
import sys
from collections.abc import Iterable

from madkv.model.addresses import parse_address
from tools.bench.peers.serving import serve

PUT, SWAP, GET, DELETE, SCAN, LEADS = b"P", b"S", b"G", b"D", b"C", b"L"
"""Opcodes. LEADS queries whether the node is the leader: `1` or `0`."""
HEAD = struct.Struct("!cII")
LENGTH = struct.Struct("!I")
PAIR = struct.Struct("!II")
READ_BYTES = 1 << 16
YES, NO = b"1", b"0"

Request = tuple[bytes, bytes, bytes]


class PeerError(Exception):
    """The peer closed the connection."""


class Requests:
    """Incremental parser for one client's requests."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[Request]:
        """Buffer `data` and return the requests that it completes."""
        data = self._rest + data
        at = 0
        found = []
        while len(data) - at >= HEAD.size:
            letter, key_bytes, value_bytes = HEAD.unpack_from(data, at)
            key_at = at + HEAD.size
            end = key_at + key_bytes + value_bytes
            if end > len(data):
                break
            found.append((letter, data[key_at : key_at + key_bytes], data[key_at + key_bytes : end]))
            at = end
        self._rest = data[at:]
        return found


def request(letter: bytes, key: bytes = b"", value: bytes = b"") -> bytes:
    """Encode a request."""
    return HEAD.pack(letter, len(key), len(value)) + key + value


def answer(payload: bytes) -> bytes:
    """Encode a response."""
    return LENGTH.pack(len(payload)) + payload


def optional(value: bytes | None) -> bytes:
    """Encode the payload of a GET or SWAP response."""
    return b"" if value is None else b"+" + value


def pairs(found: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode the payload of a SCAN response."""
    return b"".join([PAIR.pack(len(key), len(value)) + key + value for key, value in found])


class FramedStore:
    """A blocking client."""

    def __init__(self, address: str, timeout_seconds: float | None = None) -> None:
        self._socket = socket.create_connection(parse_address(address), timeout_seconds)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def call(self, letter: bytes, key: bytes = b"", value: bytes = b"") -> bytes:
        """Send a request and return the response payload. Raises PeerError or OSError."""
        self._socket.sendall(request(letter, key, value))
        data = b""
        while len(data) < LENGTH.size or len(data) < LENGTH.size + LENGTH.unpack_from(data)[0]:
            received = self._socket.recv(READ_BYTES)
            if not received:
                raise PeerError("the server closed the connection")
            data = data + received if data else received
        return data[LENGTH.size :]

    def put(self, key: bytes, value: bytes) -> bool:
        """Set the value and return whether the key existed."""
        return self.call(PUT, key, value) == YES

    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value and return the old one."""
        return self.call(SWAP, key, value)[1:] or None

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        return self.call(GET, key)[1:] or None

    def delete(self, key: bytes) -> bool:
        """Delete the key and return whether it existed."""
        return self.call(DELETE, key) == YES

    def scan(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs from `start` to `end`, in key order."""
        payload = self.call(SCAN, start, end)
        found = []
        at = 0
        while at < len(payload):
            key_bytes, value_bytes = PAIR.unpack_from(payload, at)
            key_at = at + PAIR.size
            at = key_at + key_bytes + value_bytes
            found.append((payload[key_at : key_at + key_bytes], payload[key_at + key_bytes : at]))
        return found


def leads(address: str, timeout_seconds: float) -> bool:
    """Return whether the node at `address` reports being the leader. Raises PeerError or OSError."""
    store = FramedStore(address, timeout_seconds)
    try:
        return store.call(LEADS) == YES
    finally:
        store.close()


if __name__ == "__main__":
    sys.exit(serve("tools.bench.peers.framed", FramedStore, (PeerError, OSError)))
