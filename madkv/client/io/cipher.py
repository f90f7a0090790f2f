"""The TLS handshake and records of one connection, for the blocking and asyncio clients."""

import socket
import ssl

from madkv.client.io.interrupts import is_from_signal_handler
from madkv.errors import TLSError
from madkv.model.roles import NODES, identities_among, role_mismatch
from madkv.rpc.alternative_names import URI, alternative_names, texts
from madkv.tls import NO_TLS, certificate_error, explain, with_priority

RECORD_BYTES = 1 << 14
"""The most plaintext in one TLS record."""


def why_failed(error: OSError) -> str:
    """Explain a failed handshake in one line."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return certificate_error(error.verify_code)
    if isinstance(error, ssl.SSLEOFError) or not isinstance(error, ssl.SSLError):
        return NO_TLS
    return explain(error.reason or str(error))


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


class Cipher:
    """The TLS state of one connection, without I/O.

    A read then takes one system call, whereas an `ssl.SSLSocket` makes two per record. asyncio's TLS transport would
    raise an exception internally for each read.
    """

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host.removesuffix("."))

    def handshake(self, sock: socket.socket, received: bytes, has_priority: bool = False) -> bool:
        """Advance the handshake, and return whether it is complete. Raises TLSError, or OSError from `sendall`."""
        if received:
            self._incoming.write(received)
        is_complete = False
        try:
            self.tls.do_handshake()
            is_complete = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._send_alert(sock)
            raise TLSError(why_failed(error)) from None
        data = self._outgoing.read()
        if has_priority and not received:
            data = with_priority(data)
        sock.sendall(data)  # This fails the connection unless its empty send buffer has room for all of it.
        return is_complete

    def _send_alert(self, sock: socket.socket) -> None:
        """Send the pending TLS alert, if that is possible without blocking."""
        try:
            sock.send(self._outgoing.read())
        except OSError as error:
            if is_from_signal_handler(error):
                raise

    def encrypt(self, data: bytes) -> bytes:
        """Return the records that carry this data."""
        self.tls.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes | None:
        """Return the plaintext of all records that this data completes: None if there is none, or b"" if the server has
        closed the connection. Raises TLSError.
        """
        incoming = self._incoming
        incoming.write(data)
        chunks = []
        try:
            while chunk := self.tls.read(RECORD_BYTES):
                chunks.append(chunk)
                if not incoming.pending:  # OpenSSL does not read ahead, so it holds no further record
                    break
        except ssl.SSLWantReadError:
            if not chunks:
                return None
        except ssl.SSLError as error:
            raise TLSError(why_failed(error)) from None
        return b"".join(chunks)
