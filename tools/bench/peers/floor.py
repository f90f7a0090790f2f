"""The bare floor: a lower bound on replicated Put latency, with three processes, two sockets and one LMDB commit each.

`tools.bench.peers.floor follower PORT DIRECTORY` commits and acknowledges each entry it receives.
`tools.bench.peers.floor leader PORT DIRECTORY FOLLOWERS` serves one client at a time (`framed.py`). It sends each PUT
to both followers, commits it locally in parallel, and responds once its own commit and one follower's are done.

There are no elections, terms, sessions, ownership, reads, retries or checks, so no real store built from these
components can be faster. Entries are appended under increasing numbers, and LMDB syncs every commit, its default.
"""

import selectors
import socket
import statistics
import struct
import sys
import time
from pathlib import Path

import lmdb

from madkv.model.addresses import parse_address
from tools.bench.peers import framed

MAP_BYTES = 64 << 30
TIMES = b"T"
"""Request for the median PUT latency measured inside the leader, in nanoseconds."""
DONE = b"."
CONNECT_SECONDS_MAX = 30.0


class Log:
    """An append-only log on disk."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._environment = lmdb.open(str(directory), map_size=MAP_BYTES)
        self._last = 0

    def close(self) -> None:
        """Close the database."""
        self._environment.close()

    def append(self, entry: bytes) -> None:
        """Durably append an entry."""
        self._last += 1
        with self._environment.begin(write=True) as transaction:
            transaction.put(struct.pack("!Q", self._last), entry, append=True)


def serve_follower(port: int, directory: Path) -> None:
    """Commit and acknowledge entries, serving one leader connection at a time."""
    log = Log(directory)
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:  # readiness probes connect without sending anything
            leader, _ = listener.accept()
            leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests = framed.Requests()
            while data := leader.recv(framed.READ_BYTES):
                for _, key, value in requests.feed(data):
                    log.append(key + value)
                    leader.sendall(DONE)
            leader.close()


class Leader:
    """Replicates entries to its own log and two followers."""

    def __init__(self, directory: Path, followers: list[str]) -> None:
        self._log = Log(directory)
        self._poll = selectors.DefaultSelector()
        self._unacknowledged: dict[socket.socket, int] = {}
        """Unacknowledged entries per follower."""
        self.durations_ns: list[int] = []
        for each in followers:
            follower = socket.create_connection(parse_address(each), CONNECT_SECONDS_MAX)
            follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._unacknowledged[follower] = 0
            self._poll.register(follower, selectors.EVENT_READ)

    def close(self) -> None:
        """Disconnect from the followers and close the log."""
        for follower in self._unacknowledged:
            follower.close()
        self._poll.close()
        self._log.close()

    def put(self, key: bytes, value: bytes) -> None:
        """Make an entry durable locally and on at least one follower."""
        started_ns = time.monotonic_ns()
        entry = framed.request(framed.PUT, key, value)
        for follower in self._unacknowledged:
            follower.sendall(entry)
            self._unacknowledged[follower] += 1
        self._log.append(key + value)
        while all(self._unacknowledged.values()):
            for selected, _ in self._poll.select():
                follower = selected.fileobj  # type: ignore[assignment]
                acknowledged = len(follower.recv(framed.READ_BYTES))
                if not acknowledged:
                    raise ConnectionError("a follower disconnected")
                self._unacknowledged[follower] -= acknowledged
        self.durations_ns.append(time.monotonic_ns() - started_ns)


def serve_leader(port: int, directory: Path, followers: list[str]) -> None:
    """Serve clients sequentially."""
    leader = Leader(directory, followers)
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:
            client, _ = listener.accept()
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests = framed.Requests()
            while data := client.recv(framed.READ_BYTES):
                for letter, key, value in requests.feed(data):
                    client.sendall(framed.answer(handle_request(leader, letter, key, value)))
            client.close()


def handle_request(leader: Leader, letter: bytes, key: bytes, value: bytes) -> bytes:
    """Return the response payload for a request. No pairs are indexed, so GET and PUT never find a key."""
    if letter == framed.PUT:
        leader.put(key, value)
        return framed.NO
    if letter == framed.GET:
        return framed.optional(None)
    if letter == framed.LEADS:
        return framed.YES
    if letter == TIMES:
        return b"%d" % statistics.median(leader.durations_ns) if leader.durations_ns else b"0"
    raise ConnectionError(f"unsupported request {letter!r}")


def inside_p50_us(address: str) -> float:
    """Return the leader's internal median PUT latency, which excludes the client and its socket."""
    store = framed.FramedStore(address, CONNECT_SECONDS_MAX)
    try:
        return int(store.call(TIMES)) / 1000
    finally:
        store.close()


def main(role: str, port: str, directory: str, *followers: str) -> None:
    """Run a leader or a follower."""
    if role == "leader":
        serve_leader(int(port), Path(directory), list(followers))
    else:
        serve_follower(int(port), Path(directory))


if __name__ == "__main__":
    main(*sys.argv[1:])
