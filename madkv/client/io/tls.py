"""TLS for clients without Twisted, with the standard library's `ssl`. Only clients that use TLS import this module.

Each new connection reads the files again, so that long-lived clients use new certificates without a restart.
"""

import socket
import ssl
import time

from madkv.addresses import Address
from madkv.alternative_names import URI, alternative_names, texts
from madkv.client.io.connection import Connection
from madkv.client.io.event_loop import READ_BYTES, Loop, is_from_system
from madkv.client.io.system import READABLE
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
    """Return the context for connections with these files. Raises InvalidArgument for unusable files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust a subordinate CA without its parent
    context.hostname_checks_common_name = False
    for option, path in (("tls-ca", files.ca), ("tls-cert", files.certificate), ("tls-key", files.key)):
        read_pem(option, path)
    try:
        context.load_verify_locations(files.ca)
    except ssl.SSLError:
        raise InvalidArgument(f"--tls-ca: {files.ca} holds no certificate in PEM format") from None
    try:
        # Without a function for the passphrase, OpenSSL would ask the user for it.
        context.load_cert_chain(files.certificate, files.key, lambda: b"")
    except ssl.SSLError as error:
        raise InvalidArgument(_unusable(files, error.reason or "")) from None
    return context


def _unusable(files: TLSFiles, reason: str) -> str:
    """Return a message about a certificate and key that OpenSSL refused for this reason."""
    if reason == "KEY_VALUES_MISMATCH":
        return f"--tls-key: {files.key} is not the key to {files.certificate}"
    why = f" ({reason.lower().replace('_', ' ')})" if reason else ""
    return (
        f"--tls-cert, --tls-key: OpenSSL cannot use them{why}: {files.certificate} holds no certificate in PEM format, "
        f"or {files.key} holds no key without a passphrase"
    )


def fresh_context(files: TLSFiles) -> ssl.SSLContext:
    """Return the context for a further connection. Raises TLSError, after which the client retries: the files may be
    incomplete while an operator replaces them."""
    try:
        return ssl_context(files)
    except InvalidArgument as error:
        raise TLSError(str(error)) from None


def why_failed(error: OSError) -> str:
    """Return one line that says why the handshake failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return certificate_error(error.verify_code)
    if isinstance(error, ssl.SSLEOFError) or not isinstance(error, ssl.SSLError):
        return NO_TLS
    return explain(error.reason or str(error))


def why_lost(error: OSError) -> str:
    """Return one line that says why an established connection was lost."""
    is_said = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
    return why_failed(error) if is_said else str(error)


def names_of(connection: ssl.SSLObject) -> frozenset[str]:
    """Return the names in the server's certificate. `ssl` has checked its chain and address.

    Raises TLSError if it is not the certificate of a node.
    """
    try:
        names = identities_among(texts(alternative_names(connection.getpeercert(binary_form=True) or b""), URI))
    except ValueError:
        raise TLSError("its certificate cannot be read") from None
    if fault := role_mismatch(names, NODES):
        raise TLSError(fault)
    return names


class _Socket:
    """TLS over a non-blocking socket, with the methods of a socket that Connection uses.

    `recv` makes one system call. An `ssl.SSLSocket` makes two for each record.
    """

    def __init__(self, plain: socket.socket, context: ssl.SSLContext, host: str) -> None:
        self._plain = plain
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self.fileno = plain.fileno
        self.close = plain.close
        self.send = plain.send
        """Sends encrypted data."""

    def shake_hands(self, received: bytes) -> tuple[bytes, bool]:
        """Continue the handshake. Return what to send, and whether the handshake is complete. Raises TLSError."""
        if received:
            self._incoming.write(received)
        is_over = False
        try:
            self.tls.do_handshake()
            is_over = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._farewell()
            raise TLSError(why_failed(error)) from None
        return self._outgoing.read(), is_over

    def _farewell(self) -> None:
        """Send the TLS alert with the reason, if that is possible without waiting."""
        try:
            self._plain.send(self._outgoing.read())
        except OSError:
            pass

    def encrypted(self, data: bytes) -> bytes:
        """Return the encrypted data for `send`."""
        self.tls.write(data)
        return self._outgoing.read()

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Return the decrypted data that has arrived.

        Raises BlockingIOError if only a part of a record has arrived, TLSError and OSError.
        """
        data = self._plain.recv(size, flags)
        if not data:
            return data
        self._incoming.write(data)
        pieces = []
        try:
            while piece := self.tls.read(size):
                pieces.append(piece)
        except ssl.SSLWantReadError:
            if not pieces:
                raise BlockingIOError from None
        except ssl.SSLError as error:
            raise TLSError(why_failed(error)) from None
        return b"".join(pieces)


class SecureConnection(Connection):
    """A connection of the blocking client with TLS."""

    socket: _Socket

    def __init__(self, loop: Loop, sock: _Socket, try_seconds: float) -> None:
        super().__init__(loop, sock, try_seconds)
        self.certified = names_of(sock.tls)

    def send(self, data: bytes) -> None:
        super().send(self.socket.encrypted(data))


async def secure(
    files: TLSFiles, loop: Loop, sock: socket.socket, address: Address, try_seconds: float
) -> SecureConnection:
    """Return a connection with TLS on this socket. Raises TLSError."""
    ends = time.monotonic() + CONNECT_SECONDS_MAX
    received = b""
    try:
        with_tls = _Socket(sock, fresh_context(files), address[0])
        while True:
            data, is_over = with_tls.shake_hands(received)
            try:
                sock.send(data)  # the first data on a new connection: the system takes it at once
                if is_over:
                    return SecureConnection(loop, with_tls, try_seconds)
                await loop.event(sock, READABLE, ends)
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
