"""Line client for OxideDB, and a node launcher that syncs every commit.

`tools.bench.peers.oxidedb_line HOST:PORT,HOST:PORT,…` runs a line client on top of OxideDB's own client. GET and SCAN
are `strong` reads (ReadIndex at the leader); PUT and SWAP are transactions that read the old value and write the new
one, retried on conflict. `tools.bench.peers.oxidedb_line node …` runs `oxidedb-launcher` with SQLite's
`synchronous=FULL`. The default, `NORMAL`, does not sync commits in WAL mode, so a power loss could lose acknowledged
writes.
"""

import sys
from collections.abc import Callable
from typing import TypeVar

from oxidedb import launcher
from oxidedb.cli import ClusterStore
from oxidedb.storage.engine import SQLiteEngine
from oxidedb.transaction.coordinator import SerializationError

from tools.bench.peers.serving import serve

T = TypeVar("T")

ATTEMPTS = 1000
"""Attempt limit for a conflicting call; OxideDB's own client gives up sooner."""
REFUSALS = (RuntimeError, SerializationError)
AFTER = b"\x01"
"""Suffix that turns a key into its successor, since OxideDB keys contain no zero bytes."""


class OxideStore:
    """Maps line interface calls to OxideDB calls."""

    def __init__(self, addresses: str) -> None:
        self._store = ClusterStore(addresses.split(","))
        self._store.wait_until_routable()
        self._client = self._store._client

    def put(self, key: bytes, value: bytes) -> bool:
        """Set the value and return whether the key existed."""
        return self.swap(key, value) is not None

    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value and return the old one."""
        old: list[bytes | None] = []

        def work(transaction: int) -> None:
            old[:] = [self._client.read(transaction, key)]
            self._client.add_write(transaction, key, value)

        with_retries(lambda: self._client.run(work))
        return old[0]

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        value: bytes | None = with_retries(lambda: self._client.get(key))
        return value

    def delete(self, key: bytes) -> bool:
        """Delete the key and return whether it existed just before. OxideDB's delete is not transactional."""
        existed = self.get(key) is not None
        self._client.delete(key)
        return existed

    def scan(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs from `start` to `end`, in key order."""
        if start > end:
            return []
        pairs: list[tuple[bytes, bytes]] = with_retries(lambda: self._client.scan(start, end + AFTER))
        return pairs


def with_retries(call: Callable[[], T]) -> T:
    """Retry `call` on conflict, up to ATTEMPTS attempts."""
    for _ in range(ATTEMPTS - 1):
        try:
            return call()
        except REFUSALS:
            pass
    return call()


def node(words: list[str]) -> int:
    """Run a node until SIGTERM."""
    SQLiteEngine.__init__.__defaults__ = ("FULL",)
    return int(launcher.main(words) or 0)


if __name__ == "__main__":
    if sys.argv[1:2] == ["node"]:
        sys.exit(node(sys.argv[2:]))
    sys.exit(serve("tools.bench.peers.oxidedb_line", OxideStore, (*REFUSALS, OSError)))
