"""Encryption and decryption of TLS records, in memory. The hot path of every daemon that uses TLS."""

from contextlib import suppress
from typing import Any

from OpenSSL import SSL

RECORD_BYTES = 1 << 14
"""The most plaintext in one TLS record."""
BUFFER_BYTES = 2 * RECORD_BYTES
"""Room for a record with its overhead."""
PYOPENSSL_PRIVATE = "_from_ssl", "_into_ssl", "_raise_ssl_error", "_ssl"
"""The private names of a pyOpenSSL connection that DirectRecords uses."""
OPENSSL_FUNCTIONS = "BIO_get_mem_data", "BIO_read", "BIO_write", "SSL_read", "SSL_write"
"""The functions that DirectRecords calls. `cryptography` binds only those that pyOpenSSL needs."""

_lib: Any = getattr(SSL, "_lib", None)
_ffi: Any = getattr(SSL, "_ffi", None)


class Records:
    """The records of a connection without a socket, through pyOpenSSL's public methods. All may raise SSL.Error."""

    def __init__(self, connection: SSL.Connection) -> None:
        self.connection = connection

    def encrypt(self, data: bytes) -> bytes:
        """Return the records that carry this data, after any other output that is pending."""
        records = []
        for at in range(0, len(data), RECORD_BYTES):  # one at a time, because OpenSSL's output buffer never shrinks
            self.connection.sendall(data[at : at + RECORD_BYTES])
            records.append(self.drain())
        return b"".join(records)

    def drain(self) -> bytes:
        """Return the pending output."""
        chunks = []
        with suppress(SSL.WantReadError):
            while True:
                chunks.append(self.connection.bio_read(BUFFER_BYTES))
                if len(chunks[-1]) < BUFFER_BYTES:
                    break
        return b"".join(chunks)

    def decrypt(self, data: bytes, chunks: list[bytes]) -> None:
        """Append the plaintext of each record that this data completes. May raise WantReadError after the last one."""
        if data:
            self.connection.bio_write(data)
        while True:
            chunks.append(self.connection.recv(RECORD_BYTES))


class DirectRecords(Records):
    """Records that calls OpenSSL directly. pyOpenSSL's methods cost twice as much as the work that they wrap, and can
    only report the end of the input by an exception.

    All connections share one buffer, so only the reactor's thread may use them.
    """

    _buffer: Any = _ffi and _ffi.new("char[]", BUFFER_BYTES)
    _view: Any = _ffi and _ffi.buffer(_buffer)
    _unused: Any = _ffi and _ffi.new("char **")

    def encrypt(self, data: bytes) -> bytes:
        if not 0 < len(data) <= RECORD_BYTES:
            return b"".join([self.encrypt(data[at : at + RECORD_BYTES]) for at in range(0, len(data), RECORD_BYTES)])
        connection = self.connection
        written = _lib.SSL_write(connection._ssl, data, len(data))
        if written <= 0:
            connection._raise_ssl_error(connection._ssl, written)
        size = _lib.BIO_read(connection._from_ssl, self._buffer, BUFFER_BYTES)
        records: bytes = self._view[:size]
        if size == BUFFER_BYTES:
            records += self.drain()
        if written < len(data):  # the remote side has asked for shorter records
            records += super().encrypt(data[written:])
        return records

    def decrypt(self, data: bytes, chunks: list[bytes]) -> None:
        connection = self.connection
        if _lib.BIO_write(connection._into_ssl, data, len(data)) < len(data):
            raise MemoryError
        while True:
            size = _lib.SSL_read(connection._ssl, self._buffer, BUFFER_BYTES)
            if size <= 0:
                connection._raise_ssl_error(connection._ssl, size)
            chunks.append(self._view[:size])
            # OpenSSL does not read ahead, so it holds no further record.
            if not _lib.BIO_get_mem_data(connection._into_ssl, self._unused):
                return


def records_of(connection: SSL.Connection) -> Records:
    """Return DirectRecords if this release of pyOpenSSL has all that it needs, or else Records."""
    has_names = all(hasattr(connection, name) for name in PYOPENSSL_PRIVATE)
    has_functions = _ffi is not None and all(hasattr(_lib, name) for name in OPENSSL_FUNCTIONS)
    return DirectRecords(connection) if has_names and has_functions else Records(connection)
