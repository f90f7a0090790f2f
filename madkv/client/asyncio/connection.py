"""Connections for the asyncio client."""

import asyncio
import socket
import threading
from typing import Any

from madkv.client.io.cipher import Cipher, names_of
from madkv.client.io.event_loop import READ_BYTES
from madkv.client.io.tls import fresh_context
from madkv.errors import ProtocolError, TLSError
from madkv.limits import CONNECT_SECONDS_MAX, NEXT_ADDRESS_SECONDS
from madkv.model.addresses import Address, show_address
from madkv.system.lookups import Lookup
from madkv.tls import NO_TLS, TLSFiles, replacement_test
from madkv.wire.pending_calls import Caller


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(READ_BYTES))
        """The read buffer of all connections in this thread. Each read is copied out of it before the next."""


_per_thread = _PerThread()


class CallLost(ConnectionError):
    """The connection was lost with a request outstanding. The request may have been executed."""


class AsyncConnection(asyncio.BufferedProtocol, Caller):
    """A connection to a server, whose responses are Futures.

    It keeps reading responses while it has requests to send. Otherwise the two sides could deadlock, because a server
    stops reading requests while its responses go unread.
    """

    lost = CallLost
    open = False
    certified: frozenset[str] | None = None
    _transport: Any

    def __init__(self, try_seconds: float, cipher: Cipher | None = None) -> None:
        """See Caller. With TLS, `cipher` has completed its handshake. Raises TLSError if the server is no node."""
        super().__init__(try_seconds)
        self._cipher = cipher
        self.certified = None if cipher is None else names_of(cipher.tls)
        loop = asyncio.get_running_loop()
        self._now = loop.time
        self._later = lambda seconds, do: loop.call_later(seconds, do).cancel
        self.waiter, self.succeed, self.fail = loop.create_future, succeed, fail
        self._why_closed: str | ProtocolError = ""
        self._is_lost = loop.create_future()

    def fileno(self) -> int:
        """Return the socket's file descriptor."""
        descriptor: int = self._transport.get_extra_info("socket").fileno()
        return descriptor

    def abort(self) -> "asyncio.Future[None]":
        """Close the connection. The Future completes once it is closed and all its requests have failed."""
        self.drop("the connection was closed")
        return asyncio.shield(self._is_lost)

    def send(self, data: bytes) -> None:
        self._transport.write(data if self._cipher is None else self._cipher.encrypt(data))

    def drop(self, why: str | ProtocolError) -> None:
        if self.open:
            self.open = False
            self._why_closed = why
            self._transport.abort()

    # --- asyncio.BufferedProtocol -------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start accepting requests."""
        self._transport = transport
        self.open = True

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the read buffer. Without one, asyncio would allocate 256 KiB for each read."""
        return _per_thread.buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the bytes of one read."""
        self.data_received(_per_thread.buffer[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        """Dispatch the responses in this data."""
        try:
            plaintext = data if self._cipher is None else self._cipher.decrypt(data)
            if plaintext:
                self.received(plaintext)
            elif plaintext is not None:
                self.eof_received()
        except ProtocolError as error:
            self.drop(error.with_traceback(None))

    def eof_received(self) -> None:
        """Close the connection, because the server will not read any more requests."""
        self.drop("closed by the other side")

    def connection_lost(self, why: Exception | None) -> None:
        """Fail all outstanding requests."""
        self.open = False
        self.fail_all(self._why_closed or str(why or "the connection was lost"))
        self._is_lost.set_result(None)


async def connect(address: Address, try_seconds: float, tls: TLSFiles | None = None) -> AsyncConnection:
    """Connect to one of a host's addresses. Raises OSError (including TimeoutError) or TLSError."""
    lookup = Lookup(*address)
    while (found := lookup.result()) is None:
        await asyncio.sleep(lookup.pause_seconds)
    try:
        async with asyncio.timeout(CONNECT_SECONDS_MAX):
            is_replaced = None if tls is None else replacement_test(tls)
            cipher = None if tls is None else Cipher(fresh_context(tls), address[0])
            connection = await _connected(found, try_seconds, cipher)
            connection.is_certificate_replaced = is_replaced
            return connection
    except TimeoutError:
        raise TimeoutError(f"no connection to {show_address(address)} in time") from None


async def _connected(found: list[Any], try_seconds: float, cipher: Cipher | None) -> AsyncConnection:
    """Connect a socket, then attach the protocol to it.

    `create_connection` could try several addresses itself, but uvloop lacks `happy_eyeballs_delay`.
    """
    loop = asyncio.get_running_loop()
    sock = await (_connect_socket(found[0]) if len(found) == 1 else _connect_first(found))
    try:
        if cipher is not None:
            await _handshake(sock, cipher)
        connection = AsyncConnection(try_seconds, cipher)
        await loop.create_connection(lambda: connection, sock=sock)
        return connection
    except BaseException:
        sock.close()
        raise


async def _connect_first(found: list[Any]) -> socket.socket:
    """Race connections to a host's addresses, and return the first socket to connect. Raises the first OSError.

    Each attempt starts NEXT_ADDRESS_SECONDS after the previous one, or as soon as that one fails.
    """
    attempts: set[asyncio.Task[socket.socket]] = set()
    failures: list[OSError] = []
    try:
        for number, resolved in enumerate(found, 1):
            attempts.add(asyncio.get_running_loop().create_task(_connect_socket(resolved)))
            is_last = number == len(found)
            while attempts:
                seconds = None if is_last else NEXT_ADDRESS_SECONDS
                done, _ = await asyncio.wait(attempts, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    attempts.remove(attempt)
                    try:
                        return attempt.result()
                    except OSError as error:
                        failures.append(error)
                if not is_last:
                    break
        raise failures[0]
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_late)


def _close_late(attempt: "asyncio.Task[socket.socket]") -> None:
    """Close the socket of an attempt that succeeded before it could be cancelled."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def _connect_socket(resolved: Any) -> socket.socket:
    """Connect to one `getaddrinfo` result."""
    family, kind, protocol, _, address = resolved
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock


async def _handshake(sock: socket.socket, cipher: Cipher) -> None:
    """Perform the TLS handshake on this socket. Raises TLSError."""
    received = b""
    try:
        while not cipher.handshake(sock, received):
            if not (received := await asyncio.get_running_loop().sock_recv(sock, READ_BYTES)):
                raise TLSError(NO_TLS)
    except ConnectionError:
        raise TLSError(NO_TLS) from None


def succeed(waiter: "asyncio.Future[Any]", result: object) -> None:
    """Set a Future's result unless it is done. The coroutine resumes in the next loop iteration."""
    if not waiter.done():
        waiter.set_result(result)


def fail(waiter: "asyncio.Future[Any]", error: BaseException) -> None:
    """Raise the error in the coroutine that awaits `waiter`."""
    if not waiter.done():
        waiter.set_exception(error)
        waiter.exception()  # mark it as retrieved, or asyncio would log it if the coroutine is cancelled now
