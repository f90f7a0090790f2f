"""One node of a replicated dictionary on PySyncObj, Python's best-known Raft library, with a client listener.

`tools.bench.peers.pysyncobj_node CLIENT_PORT OWN PEERS DIRECTORY` listens for clients on CLIENT_PORT and for peers on
OWN. Reads go through the replicated log too, because the library has no other linearizable read.

`appendEntriesUseBatch=False` is the library's low-latency setting; by default a call waits up to 0.1 s to be sent.
Client sockets share the library's poll loop on a single thread, which is cheaper than its default second thread.

The journal is a memory-mapped file that the library never syncs, so this module adds one msync per batch. A follower
syncs before it responds; the leader syncs after sending and before advancing its commit index. An acknowledged write is
therefore durable on a majority. Set `MADKV_PYSYNCOBJ_SYNC=no` to leave the journal unsynced.
"""

import os
import signal
import socket
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.journal import FileJournal
from pysyncobj.poller import POLL_EVENT_TYPE
from pysyncobj.transport import TCPTransport
from sortedcontainers import SortedDict

from tools.bench.peers import framed

TICK_SECONDS = 0.05


class SyncedJournal(FileJournal):
    """The library's journal, extended to track unsynced writes."""

    latest: "SyncedJournal"

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.is_dirty = False
        SyncedJournal.latest = self

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry."""
        super().add(command, idx, term)
        self.is_dirty = True

    def sync(self) -> None:
        """Flush unsynced writes to disk."""
        if self.is_dirty:
            self.flush()
            self.is_dirty = False


class SyncingTransport(TCPTransport):
    """Syncs the journal before sending any message except a leader's new entries."""

    def send(self, node: Any, message: Any) -> bool:
        """Send to a peer."""
        if message["type"] != "append_entries":
            SyncedJournal.latest.sync()
        return bool(super().send(node, message))


class Dictionary(SyncObj):
    """The replicated state. Values are immutable, so results need no copying."""

    def __init__(self, own: str, others: list[str], conf: SyncObjConf, transport: type) -> None:
        super().__init__(own, others, conf, transportClass=transport)
        self._pairs = SortedDict()

    @replicated
    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value and return the old one."""
        old = self._pairs.get(key)
        self._pairs[key] = value
        return old

    @replicated
    def read(self, key: bytes) -> bytes | None:
        """Return the value at this log position."""
        return self._pairs.get(key)

    @replicated
    def remove(self, key: bytes) -> bytes | None:
        """Remove a key and return its value."""
        return self._pairs.pop(key, None)

    @replicated
    def range(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs from `start` to `end` at this log position."""
        return [(key, self._pairs[key]) for key in self._pairs.irange(start, end)]


class ClientListener:
    """Accepts and serves a node's client connections."""

    def __init__(self, dictionary: Dictionary, port: int) -> None:
        self._dictionary = dictionary
        self._poller = dictionary._poller
        self._clients: dict[int, tuple[socket.socket, framed.Requests]] = {}
        self._listener = socket.create_server(("127.0.0.1", port), backlog=128)
        self._poller.subscribe(self._listener.fileno(), self._accept, POLL_EVENT_TYPE.READ)

    def _accept(self, number: int, event: int) -> None:
        client, _ = self._listener.accept()
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._clients[client.fileno()] = client, framed.Requests()
        self._poller.subscribe(client.fileno(), self._read, POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR)

    def _read(self, number: int, event: int) -> None:
        client, requests = self._clients[number]
        try:
            data = client.recv(framed.READ_BYTES)
        except OSError:
            data = b""
        if not data:
            self._drop(number)
        for each in requests.feed(data):
            self._call(number, client, *each)

    def _drop(self, number: int) -> None:
        if number in self._clients:
            self._poller.unsubscribe(number)
            self._clients.pop(number)[0].close()

    def _call(self, number: int, client: socket.socket, letter: bytes, key: bytes, value: bytes) -> None:
        dictionary = self._dictionary

        def done(result: Any, failure: int) -> None:
            if failure:
                # Retry, as an application would: the leader may have changed, or the library dropped the entry.
                print(f"retrying a call: FAIL_REASON {failure}", file=sys.stderr, flush=True)
                self._call(number, client, letter, key, value)
                return
            try:
                client.sendall(framed.answer(_payload(letter, result)))
            except OSError:
                self._drop(number)

        if letter == framed.GET:
            dictionary.read(key, callback=done)
        elif letter in (framed.PUT, framed.SWAP):
            dictionary.swap(key, value, callback=done)
        elif letter == framed.SCAN:
            dictionary.range(key, value, callback=done)
        elif letter == framed.DELETE:
            dictionary.remove(key, callback=done)
        elif letter == framed.LEADS:
            done(dictionary._isLeader() and dictionary.isReady(), 0)
        else:
            self._drop(number)


def _payload(letter: bytes, result: Any) -> bytes:
    if letter in (framed.GET, framed.SWAP):
        return framed.optional(result)
    if letter == framed.SCAN:
        return framed.pairs(result)
    is_yes = result if letter == framed.LEADS else result is not None
    return framed.YES if is_yes else framed.NO


def main(port: str, own: str, others: str, directory: str) -> None:
    """Run until SIGTERM."""
    root = Path(directory)
    root.mkdir(parents=True, exist_ok=True)
    syncs = os.environ.get("MADKV_PYSYNCOBJ_SYNC") != "no"
    if syncs:
        # The library has no hook for a custom journal.
        pysyncobj.syncobj.createJournal = SyncedJournal
    conf = SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        journalFile=str(root / "journal"),
        fullDumpFile=str(root / "dump"),
    )
    dictionary = Dictionary(own, others.split(","), conf, SyncingTransport if syncs else TCPTransport)
    if syncs:
        dictionary.addOnTickCallback(SyncedJournal.latest.sync)
    ClientListener(dictionary, int(port))
    stopping = False

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal stopping
        stopping = True

    signal.signal(signal.SIGTERM, stop)
    while not stopping:
        dictionary.doTick(TICK_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
