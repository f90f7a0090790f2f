"""TLS for the blocking and asyncio clients, using the standard library's `ssl`. Imported only when TLS is used.

The files are reread for each connection, so that long-lived clients pick up renewed certificates without a restart.
"""

import socket
import ssl
import time

from madkv.addresses import Address
from madkv.alternative_names import URI, alternative_names, texts
from madkv.client.io.connection import Connection
from madkv.client.io.event_loop import READ_BYTES, Loop, is_from_system
from madkv.client.io.system import READABLE, is_from_signal_handler
from madkv.errors import InvalidArgument, TLSError
from madkv.limits import CONNECT_SECONDS_MAX
from madkv.tls import (
    NO_TLS,
    NODES,
    TLSFiles,
    certificate_error,
    explain,
    identities_among,
    read_pem,
    role_mismatch,
)


def ssl_context(files: TLSFiles) -> ssl.SSLContext:
    """Return a client context for these files. Raises InvalidArgument if they are unusable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust an intermediate CA without its root
    context.hostname_checks_common_name = False
    for option, path in (("tls-ca", files.ca), ("tls-cert", files.certificate), ("tls-key", files.key)):
        try:
            read_pem(option, path)
        except InvalidArgument as error:
            if isinstance(why := error.__context__, OSError) and is_from_signal_handler(why):
                raise why from None
            raise
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError:
        raise InvalidArgument(f"--tls-ca: {files.ca} holds no certificate in PEM format") from None
    try:
        # Without a passphrase callback, OpenSSL would prompt the user.
        context.load_cert_chain(files.certificate, files.key, lambda: b"")
    except ssl.SSLError as error:
        raise InvalidArgument(_unusable(files, error.reason or "")) from None
    return context


def _unusable(files: TLSFiles, reason: str) -> str:
    """Return the error message for a certificate and key that OpenSSL rejected for `reason`."""
    if reason == "KEY_VALUES_MISMATCH":
        return f"--tls-key: {files.key} does not match {files.certificate}"
    why = f" ({reason.lower().replace('_', ' ')})" if reason else ""
    return (
        f"--tls-cert, --tls-key: OpenSSL cannot use them{why}: {files.certificate} holds no certificate in PEM format, "
        f"or {files.key} holds no key without a passphrase"
    )


def fresh_context(files: TLSFiles) -> ssl.SSLContext:
    """Return the context for a new connection.

    Unusable files raise TLSError, which is retryable, because an operator may be in the middle of replacing them.
    """
    try:
        return ssl_context(files)
    except InvalidArgument as error:
        raise TLSError(str(error)) from None


def why_failed(error: OSError) -> str:
    """Explain a failed handshake in one line."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return certificate_error(error.verify_code)
    if isinstance(error, ssl.SSLEOFError) or not isinstance(error, ssl.SSLError):
        return NO_TLS
    return explain(error.reason or str(error))


def why_lost(error: OSError) -> str:
    """Explain the loss of an established connection in one line."""
    has_tls_reason = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
    return why_failed(error) if has_tls_reason else str(error)


def names_of(connection: ssl.SSLObject) -> frozenset[str]:
    """Return the identities in the server's certificate, whose chain and address `ssl` has already verified.

    Raises TLSError if it is not a node certificate.
    """
    try:
        names = identities_among(texts(alternative_names(connection.getpeercert(binary_form=True) or b""), URI))
    except ValueError:
        raise TLSError("its certificate cannot be read") from None
    if fault := role_mismatch(names, NODES):
        raise TLSError(fault)
    return names


class _Socket:
    """TLS over a non-blocking socket, with the socket methods that Connection uses.

    `recv` makes one system call, whereas an `ssl.SSLSocket` makes two per record.
    """

    def __init__(self, plain: socket.socket, context: ssl.SSLContext, host: str) -> None:
        self._plain = plain
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host.removesuffix("."))
        self.fileno = plain.fileno
        self.close = plain.close
        self.shutdown = plain.shutdown
        self.send = plain.send
        """The underlying socket's `send`. Its data must already have been passed through `encrypted`."""

    def handshake(self, received: bytes) -> tuple[bytes, bool]:
        """Advance the handshake. Return the bytes to send, and whether it is complete. Raises TLSError."""
        if received:
            self._incoming.write(received)
        is_complete = False
        try:
            self.tls.do_handshake()
            is_complete = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._send_alert()
            raise TLSError(why_failed(error)) from None
        return self._outgoing.read(), is_complete

    def _send_alert(self) -> None:
        """Send the pending TLS alert, if that is possible without blocking."""
        try:
            self._plain.send(self._outgoing.read())
        except OSError as error:
            if not is_from_system(error):
                raise

    def encrypted(self, data: bytes) -> bytes:
        """Encrypt data for `send`."""
        self.tls.write(data)
        return self._outgoing.read()

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Receive and decrypt the available data.

        Raises BlockingIOError if only part of a record has arrived, TLSError, or OSError.
        """
        data = self._plain.recv(size, flags)
        if not data:
            return data
        self._incoming.write(data)
        chunks = []
        try:
            while chunk := self.tls.read(size):
                chunks.append(chunk)
        except ssl.SSLWantReadError:
            if not chunks:
                raise BlockingIOError from None
        except ssl.SSLError as error:
            raise TLSError(why_failed(error)) from None
        return b"".join(chunks)


class SecureConnection(Connection):
    """A blocking client's connection over TLS."""

    socket: _Socket

    def __init__(self, loop: Loop, sock: _Socket, try_seconds: float) -> None:
        super().__init__(loop, sock, try_seconds)
        self.certified = names_of(sock.tls)

    def send(self, data: bytes) -> None:
        super().send(self.socket.encrypted(data))


async def secure(
    files: TLSFiles, loop: Loop, sock: socket.socket, address: Address, try_seconds: float
) -> SecureConnection:
    """Perform the TLS handshake on this socket, and return the connection. Raises TLSError."""
    deadline = time.monotonic() + CONNECT_SECONDS_MAX
    received = b""
    try:
        with_tls = _Socket(sock, fresh_context(files), address[0])
        while True:
            data, is_complete = with_tls.handshake(received)
            try:
                sock.send(data)  # the send buffer of a new connection has room for all of it
                if is_complete:
                    return SecureConnection(loop, with_tls, try_seconds)
                await loop.event(sock, READABLE, deadline)
                received = sock.recv(READ_BYTES)
            except OSError as error:
                if not is_from_system(error):
                    raise
                received = b""
            if not received:
                raise TLSError(NO_TLS)
    except BaseException:
        sock.close()
        raise
