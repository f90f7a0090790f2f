"""Pipelined single-connection etcd client, for comparison with MadKV's TwistedClient."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure

from madkv.model.addresses import parse_address
from tools.bench.peers import etcd_messages as etcd
from tools.bench.peers.http2 import Connection, RpcError


class GrpcProtocol(Protocol):
    """gRPC calls over one connection. Requests issued while handling a read are batched into one write."""

    transport: Any

    def __init__(self, authority: str) -> None:
        self._connection = Connection(authority)
        self._waiting: dict[int, Deferred[bytes]] = {}
        self._outgoing: list[bytes] = []
        self._is_reading = False

    def connectionMade(self) -> None:
        """Send the HTTP/2 connection preface."""
        self.transport.setTcpNoDelay(True)
        self.transport.write(self._connection.greeting())

    def call(self, path: str, message: bytes) -> Deferred[bytes]:
        """Send a request and return a Deferred for the response message."""
        stream, data = self._connection.call(path, message)
        pending = self._waiting[stream] = Deferred()
        if self._is_reading:
            self._outgoing.append(data)
        else:
            self._write(data)
        return pending

    def dataReceived(self, data: bytes) -> None:
        """Dispatch responses to their Deferreds."""
        try:
            done, reply = self._connection.receive(data)
        except RpcError as error:
            self._fail(error)
            self.transport.abortConnection()
            return
        self._is_reading = True
        self._outgoing.append(reply)
        for stream, message in done:
            self._waiting.pop(stream).callback(message)
        self._is_reading = False
        outgoing = b"".join(self._outgoing)
        self._outgoing.clear()
        if outgoing:
            self._write(outgoing)

    def _write(self, data: bytes) -> None:
        """Write directly to the socket if the send buffer is empty, as MadKV's client does."""
        transport = self.transport
        if transport.connected and transport.dataBuffer == b"" and transport._tempDataLen == 0:
            sent = transport.writeSomeData(data)
            if not isinstance(sent, int) or sent == len(data):
                return
            data = data[sent:]
        transport.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all pending calls."""
        self._fail(RpcError("the connection to etcd was lost"))

    def _fail(self, error: RpcError) -> None:
        waiting, self._waiting = self._waiting, {}
        for pending in waiting.values():
            pending.errback(error)


class PipelinedEtcd:
    """Pipelined puts and gets against one member. Reads are linearizable, etcd's default."""

    def __init__(self, reactor: Any, address: str) -> None:
        self._reactor = reactor
        self._address = address
        self._protocol = GrpcProtocol(address)

    async def connect(self) -> None:
        """Connect; required before any other call."""
        host, port = parse_address(self._address)
        await connectProtocol(TCP4ClientEndpoint(self._reactor, host, port), self._protocol)

    def put(self, key: bytes, value: bytes) -> Deferred[None]:
        """Set the value. To tell whether the key existed, etcd would have to read and send its old value."""
        message = etcd.PutRequest(key=key, value=value).SerializeToString()
        return self._protocol.call(etcd.PUT, message).addCallback(lambda _: None)

    def get(self, key: bytes) -> Deferred[bytes | None]:
        """Read a key; fires with its value, or None."""
        message = etcd.RangeRequest(key=key).SerializeToString()
        return self._protocol.call(etcd.RANGE, message).addCallback(_value)

    def close(self) -> Deferred[None]:
        """Close the connection."""
        self._protocol.transport.loseConnection()
        closed: Deferred[None] = Deferred()
        self._reactor.callLater(0, closed.callback, None)
        return closed


def _value(response: bytes) -> bytes | None:
    found = etcd.RangeResponse.FromString(response).kvs
    return found[0].value if found else None
