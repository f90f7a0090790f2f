"""A TLS byte stream over a Twisted TCP transport: handshake, records and shutdown. tls.py decides who may connect.

It replaces Twisted's TLSMemoryBIOProtocol, which raises two exceptions internally for each read.
"""

from contextlib import suppress
from typing import Any

from OpenSSL import SSL
from twisted.internet.error import ConnectionLost
from twisted.internet.protocol import connectionDone
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure

from madkv.rpc.protocol import READ_BYTES, send_now, unsent_in
from madkv.rpc.tls_records import Records, records_of


class TLSStream(ProtocolWrapper):
    """The transport of a protocol that runs over TLS. Subclasses implement `established` and `tls_failure`."""

    transport: Any
    wrappedProtocol: Any
    dataBuffer = None
    """None, so that BoxProtocol does not write plaintext to the TCP socket."""
    _records: Records
    _is_established = False
    _reason: Failure | None = None  # why TLS closed the connection

    def start(self, transport: Any, connection: SSL.Connection) -> None:
        """Attach to a TCP transport, and begin the handshake of a connection that knows its side."""
        self._records = records_of(connection)
        super().makeConnection(transport)
        self._handshake(b"")

    def established(self) -> None:
        """Handle the end of the handshake. No plaintext is delivered before this call."""
        raise NotImplementedError

    def tls_failure(self, error: SSL.Error) -> Failure:
        """Return the reason to give the wrapped protocol for an error from OpenSSL."""
        raise NotImplementedError

    def _handshake(self, data: bytes) -> None:
        connection = self._records.connection
        try:
            if data:
                connection.bio_write(data)
            connection.do_handshake()
        except SSL.WantReadError:
            pass
        except SSL.Error as error:
            self._close(error)
        else:
            self._is_established = True
            self.established()
        self._flush()

    def dataReceived(self, data: bytes) -> None:
        """Deliver the plaintext of all records that this data completes."""
        if len(data) > READ_BYTES:  # OpenSSL's input buffer never shrinks, so keep it small.
            for at in range(0, len(data), READ_BYTES):
                self.dataReceived(data[at : at + READ_BYTES])
            return
        if not self._is_established and not self.disconnecting:
            self._handshake(data)
            data = b""  # OpenSSL has it, including any records after the handshake
        if self.disconnecting or not self._is_established:
            return
        chunks: list[bytes] = []
        try:
            self._records.decrypt(data, chunks)
        except SSL.WantReadError:
            pass
        except SSL.ZeroReturnError as error:
            if chunks:  # the remote side sent this before it closed the connection
                self.wrappedProtocol.dataReceived(b"".join(chunks))
            self._close(error)
            return
        except SSL.Error as error:
            self._close(error)
        if chunks:
            self.wrappedProtocol.dataReceived(b"".join(chunks))

    def encrypt(self, data: bytes) -> bytes:
        """Return the records that carry this data, which the caller must write to `transport` next.

        Returns nothing once the connection is closing.
        """
        if self.disconnecting:
            return b""
        try:
            return self._records.encrypt(data)
        except SSL.Error as error:
            self._close(error)
            return b""

    def write(self, data: bytes) -> None:
        """Encrypt and send data."""
        self._send(self.encrypt(data))

    def writeSequence(self, data: Any) -> None:
        """Encrypt and send several pieces of data."""
        self.write(b"".join(data))

    def _flush(self) -> None:
        self._send(self._records.drain())

    def _send(self, data: bytes) -> None:
        if data and (data := send_now(self.transport, data)):
            self.transport.write(data)

    @property
    def unsent_bytes(self) -> int:
        """Return the bytes queued because the remote side reads slowly."""
        return unsent_in(self.transport)

    def getPeerCertificate(self) -> Any:
        """Return the remote certificate."""
        return self._records.connection.get_peer_certificate()

    # --- Closing ------------------------------------------------------------------------------------------------------

    def loseConnection(self) -> None:
        """Close the connection once all output is flushed, without waiting for the remote side's TLS shutdown."""
        if not self.disconnecting:
            self._shut_down()
            self.transport.unregisterProducer()  # Otherwise Twisted would wait for the protocol to produce more.
            self.transport.loseConnection()

    def abortConnection(self) -> None:
        """Abort the connection. The reactor calls `connectionLost` later."""
        if not self.disconnecting:
            self._shut_down()
        self.transport.abortConnection()

    def _close(self, error: SSL.Error) -> None:
        if self._reason is None:
            self._reason = connectionDone if isinstance(error, SSL.ZeroReturnError) else self.tls_failure(error)
        self.loseConnection()

    def _shut_down(self) -> None:
        """Send the alert that OpenSSL has prepared for an error, or else `close_notify`."""
        self.disconnecting = True
        if self._is_established and self._reason in (None, connectionDone):
            with suppress(SSL.Error):
                self._records.connection.shutdown()
        self._flush()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Report the closure to the protocol. Without `close_notify`, it is not a clean one."""
        self.connected, self.disconnecting = False, True
        super().connectionLost(self._reason or Failure(ConnectionLost()))
        del self._records  # the verification callback forms a reference cycle with this object
