"""An etcd client for asyncio, with the methods of MadKV's. Where etcd lacks a call, it uses the usual recipe.

Leases are not renewed, so they must outlast their use. The address has the form that `etcd_thin` takes.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any, Self

from madkv.model.addresses import parse_address
from tools.bench.peers import etcd_messages as etcd
from tools.bench.peers.etcd_thin import tls_context
from tools.bench.peers.http2 import Connection, RpcError

TRANSACTION_BYTES_MAX = 1_000_000
"""etcd refuses a request of more than 1.5 MiB."""


class Channel(asyncio.Protocol):
    """gRPC calls over one connection. The requests of one iteration of the event loop are sent together."""

    transport: Any

    def __init__(self, authority: str) -> None:
        self._connection = Connection(authority)
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._listeners: dict[int, Callable[[bytes], None]] = {}
        self._outgoing: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP/2 connection preface."""
        self.transport = transport
        self._write(self._connection.greeting())

    async def call(self, path: str, request: Any, response: Any) -> Any:
        """Perform an RPC and return its response. Raises RpcError."""
        stream, data = self._connection.call(path, request.SerializeToString())
        pending = self._waiting[stream] = self._loop.create_future()
        self._write(data)
        return response.FromString(await pending)

    def open_stream(self, path: str, listener: Callable[[bytes], None]) -> Callable[[Any], None]:
        """Start a streaming call whose responses go to `listener`. Return a function that sends a request."""
        stream, data = self._connection.open_stream(path)
        self._listeners[stream] = listener
        self._write(data)
        return lambda request: self._write(self._connection.send(stream, request.SerializeToString()))

    def data_received(self, data: bytes) -> None:
        """Dispatch responses. If this raises RpcError, asyncio passes it to `connection_lost`."""
        done, reply = self._connection.receive(data)
        if reply:
            self._write(reply)
        for stream, message in done:
            self._waiting.pop(stream).set_result(message)
        for stream, listener in self._listeners.items():
            for message in self._connection.take_responses(stream):
                listener(message)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all pending calls."""
        for pending in self._waiting.values():
            pending.set_exception(error or RpcError("the connection to etcd was lost"))

    def _write(self, data: bytes) -> None:
        if not self._outgoing:
            self._loop.call_soon(self._flush)
        self._outgoing.append(data)

    def _flush(self) -> None:
        self.transport.write(b"".join(self._outgoing))
        self._outgoing.clear()


def _end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


class AsyncEtcd:
    """A client of one member. Reads are linearizable, etcd's default."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._watch_ids = count(1)
        self._watches: dict[int, asyncio.Queue[Any]] = {}
        self._send_watch_request: Callable[[Any], None] | None = None

    @classmethod
    async def connect(cls, address: str) -> Self:
        """Return a connected client. Raises OSError."""
        address, slash, directory = address.partition("/")
        tls = tls_context(f"/{directory}") if slash else None
        loop = asyncio.get_running_loop()
        _, channel = await loop.create_connection(lambda: Channel(address), *parse_address(address), ssl=tls)
        return cls(channel)

    async def close(self) -> None:
        """Close the connection."""
        self._channel.transport.close()

    def range(self, **fields: object) -> Awaitable[Any]:
        """Send a RangeRequest with these fields."""
        return self._channel.call(etcd.RANGE, etcd.RangeRequest(**fields), etcd.RangeResponse)

    async def commit(self, compares: Sequence[Any], pairs: Iterable[tuple[bytes, bytes]]) -> bool:
        """Write the pairs if all comparisons hold, and return whether they did."""
        puts = [{"put": {"key": key, "value": value}} for key, value in pairs]
        response = await self._channel.call(etcd.TXN, etcd.TxnRequest(compare=compares, success=puts), etcd.TxnResponse)
        return response.succeeded

    async def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        found = (await self.range(key=key)).kvs
        return found[0].value if found else None

    async def put(self, key: bytes, value: bytes, seconds: int | None = None, lease: int = 0) -> None:
        """Set the value. A TTL needs a lease of its own."""
        if seconds:
            lease = await self._grant(seconds)
        await self._channel.call(etcd.PUT, etcd.PutRequest(key=key, value=value, lease=lease), etcd.Ignored)

    async def compare_and_swap(self, key: bytes, expected: bytes, value: bytes) -> bool:
        """Set the value if it is the expected one, and return whether it was."""
        return await self.commit([etcd.Compare(key=key, target=etcd.VALUE, value=expected)], [(key, value)])

    async def get_versioned(self, key: bytes) -> tuple[bytes | None, int]:
        """Return the value or None, and the revision of its last write."""
        found = (await self.range(key=key)).kvs
        return (found[0].value, found[0].mod_revision) if found else (None, 0)

    async def put_if(self, key: bytes, value: bytes, version: int) -> int | None:
        """Set the value if its last write has this revision. Return the new revision, or None."""
        compare = etcd.Compare(key=key, target=etcd.MOD_REVISION, mod_revision=version)
        request = etcd.TxnRequest(compare=[compare], success=[{"put": {"key": key, "value": value}}])
        response = await self._channel.call(etcd.TXN, request, etcd.TxnResponse)
        return response.header.revision if response.succeeded else None

    async def put_next(self, prefix: bytes, value: bytes) -> bytes:
        """Write a key that ends with the next number of a counter, in a transaction. Return that key."""
        key = b""

        async def append(txn: EtcdTransaction) -> None:
            nonlocal key
            number = b"%019d" % (int(await txn.get(prefix) or 0) + 1)
            key = prefix + number
            txn.put(prefix, number)
            txn.put(key, value)

        await self.transact(append)
        return key

    async def add(self, key: bytes) -> None:
        """Increment a counter, in a transaction."""

        async def increment(txn: EtcdTransaction) -> None:
            txn.put(key, b"%d" % (int(await txn.get(key) or 0) + 1))

        await self.transact(increment)

    async def put_many(self, pairs: Mapping[bytes, bytes]) -> None:
        """Write pairs of equal size, in as few transactions as etcd allows."""
        items = list(pairs.items())
        step = TRANSACTION_BYTES_MAX // sum(map(len, items[0]))
        for at in range(0, len(items), step):
            await self.commit([], items[at : at + step])

    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Read the keys in one transaction."""
        request = etcd.TxnRequest(success=[{"range": {"key": key}} for key in keys])
        response = await self._channel.call(etcd.TXN, request, etcd.TxnResponse)
        return {pair.key: pair.value for each in response.responses for pair in each.range.kvs}

    async def count(self, prefix: bytes) -> int:
        """Return the number of keys with a prefix."""
        return (await self.range(key=prefix, range_end=_end_of(prefix), count_only=True)).count

    async def keys(self, prefix: bytes) -> AsyncIterator[bytes]:
        """Yield the keys with a prefix."""
        for pair in (await self.range(key=prefix, range_end=_end_of(prefix), keys_only=True)).kvs:
            yield pair.key

    async def transact(self, function: Callable[["EtcdTransaction"], Awaitable[None]]) -> None:
        """Call the function, and commit its writes. Repeat that if something that it read has changed."""
        while True:
            txn = EtcdTransaction(self)
            await function(txn)
            if await self.commit(txn.compares, txn.writes.items()):
                return

    @asynccontextmanager
    async def lease(self, seconds: int) -> AsyncIterator[Any]:
        """Hold a lease, which has an `id` and a `put`."""
        lease = await self._grant(seconds)
        yield SimpleNamespace(id=lease, put=partial(self.put, lease=lease))
        await self._channel.call(etcd.LEASE_REVOKE, etcd.LeaseRevokeRequest(id=lease), etcd.Ignored)

    @asynccontextmanager
    async def lock(self, name: bytes, seconds: int) -> AsyncIterator[None]:
        """Hold a lock of etcd's lock service. As in MadKV, it has a lease of its own, whose revocation releases it."""
        async with self.lease(seconds) as lease:
            await self._channel.call(etcd.LOCK, etcd.LockRequest(name=name, lease=lease.id), etcd.Ignored)
            yield

    async def watch(self, key: bytes, after: int | None = None) -> AsyncIterator[Any]:
        """Yield a key's present state, and then each change. With the revision `after`, yield only later changes."""
        if after is None:
            found, events = await self._read_and_watch(key, b"")
            yield SimpleNamespace(is_start=not found, position=found[0].mod_revision if found else None)
        else:
            events = await self._watch(key, b"", after)
        while True:
            yield (await events.get()).kv

    @asynccontextmanager
    async def live_copy(self, prefix: bytes) -> AsyncIterator[Any]:
        """Keep the pairs with a prefix in a dict. Unlike MadKV's immutable `pairs`, it is updated in place."""

        async def newer_than(pairs: dict[bytes, bytes]) -> dict[bytes, bytes]:
            event = await events.get()
            pairs[event.kv.key] = event.kv.value
            return pairs

        found, events = await self._read_and_watch(prefix, _end_of(prefix))
        yield SimpleNamespace(pairs={pair.key: pair.value for pair in found}, newer_than=newer_than)

    async def _grant(self, seconds: int) -> int:
        request = etcd.LeaseGrantRequest(ttl=seconds)
        return (await self._channel.call(etcd.LEASE_GRANT, request, etcd.LeaseGrantResponse)).id

    async def _read_and_watch(self, key: bytes, end: bytes) -> tuple[Any, asyncio.Queue[Any]]:
        """Return the pairs of a range, and a queue of the events after them."""
        found = await self.range(key=key, range_end=end)
        return found.kvs, await self._watch(key, end, found.header.revision)

    async def _watch(self, key: bytes, end: bytes, after: int) -> asyncio.Queue[Any]:
        """Return a queue of a range's events after a revision. All watches share one stream."""
        if self._send_watch_request is None:
            self._send_watch_request = self._channel.open_stream(etcd.WATCH, self._dispatch)
        watch_id = next(self._watch_ids)
        events = self._watches[watch_id] = asyncio.Queue()
        create = {"key": key, "range_end": end, "start_revision": after + 1, "watch_id": watch_id}
        self._send_watch_request(etcd.WatchRequest(create=create))
        await events.get()  # The first item confirms the watch.
        return events

    def _dispatch(self, message: bytes) -> None:
        response = etcd.WatchResponse.FromString(message)
        for event in [None] if response.created else response.events:
            self._watches[response.watch_id].put_nowait(event)


class EtcdTransaction:
    """Optimistic concurrency control: each read adds a comparison of revisions, and writes are buffered."""

    def __init__(self, client: AsyncEtcd) -> None:
        self._client = client
        self.compares: list[Any] = []
        self.writes: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes) -> None:
        """Buffer a write."""
        self.writes[key] = value

    async def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        found = (await self._client.range(key=key)).kvs
        revision = found[0].mod_revision if found else 0
        self.compares.append(etcd.Compare(key=key, target=etcd.MOD_REVISION, mod_revision=revision))
        return found[0].value if found else None

    async def scan(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs with a prefix. The commit does not notice if one is deleted meanwhile."""
        bounds = {"key": prefix, "range_end": _end_of(prefix)}
        found = await self._client.range(**bounds)
        newer = found.header.revision + 1
        self.compares.append(etcd.Compare(**bounds, target=etcd.MOD_REVISION, result=etcd.LESS, mod_revision=newer))
        return [(pair.key, pair.value) for pair in found.kvs]
