"""Sends malformed traffic over real sockets. It runs as a separate process, so that it does not stall the real clients.

    python -m tools.fuzzing.garbage SEED SECONDS KIND=HOST:PORT ...         KIND: client, manager or peer

Prints the number of connections opened and the number that the nodes closed, and exits with status 0. It never sends
operator commands, a real server's or replica's identity, or another client's session: those are legitimate input from
anyone who may connect.
"""

import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from random import Random

from madkv.model.addresses import parse_address
from madkv.wire import codec
from madkv.wire.boxes import blob, field
from tools.fixtures.writes import session_fields

THREADS_PER_PORT = 2
IO_SECONDS_MAX = 2.0
READ_BYTES = 1 << 16
SESSION = 2**62
"""A session id that belongs to no client."""
INTERESTING = (b"\0", b"\xff", b"\0\0", b"\xff\xff", b"\0\0\0\1", b"\1\0", b"_ask", b"_error", b"value", b".1")


class Payload:
    """Generates the bytes for one connection from a seeded RNG."""

    def __init__(self, random: Random, kind: str) -> None:
        self._random = random
        self._kind = kind
        self._tag = 0

    def data(self) -> bytes:
        """Return everything that the connection sends."""
        generators: tuple[Callable[[], bytes], ...] = (
            self._noise,
            self._greeting,
            self._mutated,
            self._mutated,
            self._truncated,
            self._huge,
            self._tiny,
            self._out_of_order,
        )
        return self._random.choice(generators)()

    def _noise(self) -> bytes:
        return self._random.randbytes(self._random.choice((1, 7, 100, 5000, 200_000)))

    def _greeting(self) -> bytes:
        greetings = (
            b"GET / HTTP/1.1\r\nHost: h\r\n\r\n",
            b"\x16\x03\1\2\0\1\0\1\xfc\3\3",
            b"SSH-2.0-x\r\n",
            b"\0\0",
            b"{}\n",
        )
        return self._random.choice(greetings)

    def _mutated(self) -> bytes:
        """Return a valid conversation with one to four mutations."""
        payload = bytearray(self._conversation())
        for _ in range(self._random.randint(1, 4)):
            at = self._random.randrange(len(payload) + 1)
            removed = self._random.choice((0, 0, 1, 2, 9))
            payload[at : at + removed] = self._random.choice((*INTERESTING, self._random.randbytes(3), b""))
        return bytes(payload)

    def _truncated(self) -> bytes:
        payload = self._conversation()
        return payload[: self._random.randrange(1, len(payload))]

    def _huge(self) -> bytes:
        """Return an unterminated box, or one that is at or just over a size limit."""
        long_field = field(b"n", bytes(65_535))
        generators = (
            lambda: long_field * 40,
            lambda: b"".join(field(b"%d" % number, bytes(65_535)) for number in range(31)) + b"\0\0",
            lambda: field(b"f", b"") * 200,
            lambda: self._call(b"Put", field(b"key", b"garbage") + blob(b"value", bytes((1 << 20) + 1))),
            lambda: self._call(codec.GET, field(b"key", bytes(65_535))),
            lambda: self._call(b"x" * 60_000, b""),
            lambda: self._call(codec.SCAN, field(b"start", b"") + field(b"end", b"\xff" * 511)) * 50,
            lambda: self._call(codec.REGISTER, self._registration("é." * 10_000)),
            lambda: b"\0\1x\xff\xff",
        )
        return self._random.choice(generators)()

    def _tiny(self) -> bytes:
        """Return many minimal boxes."""
        return self._random.choice((b"\0\1a\0\0\0\0", self._call(codec.GET, field(b"key", b"g")))) * 5000

    def _out_of_order(self) -> bytes:
        """Return messages that would be valid in another context."""
        generators = (
            lambda: codec.answer(b"1", field(b"value", b"v")) + self._conversation(),
            lambda: field(b"_command", codec.RAFT) + blob(b"message", self._random.randbytes(90)) + b"\0\0",
            lambda: self._hello() * 2,
            lambda: self._hello() + field(b"_command", codec.RAFT) + field(b"message", b"\1\5") + b"\0\0",
            lambda: self._call(codec.INTRODUCE, field(b"replica", b"0") + field(b"settings", b"[" * 30_000)),
            lambda: self._call(codec.HELLO, codec.integer(b"version", 2)),
            lambda: field(b"_error", b"1") + field(b"_error_code", b"BUSY") + b"\0\0",
        )
        return self._random.choice(generators)()

    def _conversation(self) -> bytes:
        """Return a few well-formed requests, not necessarily meant for this kind of port."""
        value = blob(b"value", self._random.randbytes(self._random.choice((0, 10, 1000, 70_000))))
        key = field(b"key", b"garbage.%d" % self._random.randrange(9))
        calls = (
            lambda: self._call(codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION)),
            lambda: self._call(codec.OPEN_SESSION, field(b"client_id", self._random.randbytes(16))),
            lambda: self._call(b"Put", key + value),
            lambda: self._call(b"Swap", key + value + session_fields(SESSION, 7, 3)),
            lambda: self._call(b"Delete", key),
            lambda: self._call(codec.GET, key),
            lambda: self._call(codec.SCAN, field(b"start", b"garbage") + field(b"end", b"garbagf")),
            lambda: self._call(codec.STATUS, b""),
            lambda: self._call(codec.GET_MAP, b""),
            lambda: self._call(codec.REGISTER, self._registration("127.0.0.1:1")),
            lambda: self._hello(),
        )
        return b"".join(self._random.choice(calls)() for _ in range(self._random.randint(1, 12)))

    def _call(self, command: bytes, fields: bytes) -> bytes:
        self._tag += 1
        return codec.request(self._tag, command, fields)

    def _registration(self, peers: str) -> bytes:
        """Return the registration fields of a server that belongs to no cluster."""
        return (
            field(b"cluster", self._random.choice((b"", b"nobody's\n")))
            + codec.integer(b"partition", 49)
            + codec.integer(b"replica", 8)
            + field(b"disk", bytes(16))
            + codec.integer(b"api_port", 1)
            + codec.integer(b"p2p_port", 1)
            + field(b"peers", peers.encode())
            + codec.integer(b"rf", 2)
        )

    def _hello(self) -> bytes:
        """Return the handshake of a replica that belongs to no cluster."""
        return self._call(
            codec.PEER_HELLO,
            codec.fields(
                version=codec.PROTOCOL_VERSION,
                cluster="nobody's",
                group="s0",
                replica=1,
                disk=bytes(16),
                to=0,
                ports=(1, 2, 3),
            ),
        )


def fuzz_port(kind: str, address: tuple[str, int], random: Random, until: float, counts: Counter[str]) -> None:
    """Repeatedly connect, send a payload and read part of the response, until the deadline."""
    while time.monotonic() < until:
        counts["connections"] += 1
        payload = Payload(random, kind).data()
        with socket.create_connection(address, IO_SECONDS_MAX) as connection:
            try:
                if random.random() < 0.3:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                for at in range(0, len(payload), chunk := random.choice((11, 4096, 1 << 20))):
                    connection.sendall(payload[at : at + chunk])
                    if at > 100 * chunk:
                        break
                roll = random.random()
                if roll < 0.3:
                    connection.shutdown(socket.SHUT_WR)
                connection.settimeout(IO_SECONDS_MAX if roll < 0.3 else 0.02)
                while connection.recv(READ_BYTES):
                    # With a small receive buffer, a long response can outlast the deadline.
                    if time.monotonic() >= until:
                        raise TimeoutError("deadline reached")
                counts["closed"] += 1
            except TimeoutError:
                pass  # the node awaits the rest of a box, has nothing to send, or is blocked on writing
            except OSError:
                counts["closed"] += 1


def main(seed: int, seconds: float, ports: list[str]) -> None:
    """Fuzz the given ports and print the counts."""
    until = time.monotonic() + seconds
    counts: Counter[str] = Counter()
    threads = []
    for number, each in enumerate(ports * THREADS_PER_PORT):
        kind, _, where = each.partition("=")
        arguments = kind, parse_address(where), Random(f"{seed} {number}"), until, counts
        threads.append(threading.Thread(target=fuzz_port, args=arguments))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(counts["connections"], counts["closed"])


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
