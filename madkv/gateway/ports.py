"""The gateway's listening sockets, and TLS towards Redis clients."""

import errno
import os
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from OpenSSL import SSL
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IOpenSSLServerConnectionCreator
from twisted.logger import Logger
from zope.interface import implementer

from madkv.errors import InvalidArgument, Rejected
from madkv.model.addresses import Address, show_address
from madkv.system.os_errors import explain, holder_of_port
from madkv.system.small_files import versions_of
from madkv.tls import due, expiry

BACKLOG = 1024
SOCKET_MODE = 0o660


def listen(reactor: Any, where: Address | Path, factory: Any) -> Any:
    """Return a listening port or Unix socket. Raises Rejected."""
    try:
        if isinstance(where, Path):
            _remove_if_stale(where)
            return reactor.listenUNIX(str(where), factory, BACKLOG, SOCKET_MODE)
        return reactor.listenTCP(where[1], factory, BACKLOG, where[0])
    except CannotListenError as error:
        why: Any = error.socketError
        if isinstance(where, Path):
            raise Rejected(f"cannot listen on {where}: {why.strerror or why}") from None
        holder = f" by {holder_of_port(where[1])}" if why.errno == errno.EADDRINUSE else ""
        raise Rejected(f"cannot listen on {show_address(where)}: {why.strerror}{holder}") from None


def _remove_if_stale(path: Path) -> None:
    """Remove the socket that a killed gateway has left behind, but no other file and no socket that is in use."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as trial:
        trial.setblocking(False)
        if path.is_socket() and trial.connect_ex(str(path)) == errno.ECONNREFUSED:
            path.unlink()


@implementer(IOpenSSLServerConnectionCreator)
class ListenCertificate:
    """The certificate of --listen-cert. New connections use a renewed one as soon as both files are replaced."""

    log = Logger()

    def __init__(self, certificate: Path, key: Path) -> None:
        """Raises InvalidArgument and OSError."""
        self._paths = certificate, key
        self._versions = versions_of(self._paths)
        self._context = self._load()

    def _load(self) -> SSL.Context:
        certificate, key = self._paths
        for path in self._paths:
            path.open("rb").close()  # OpenSSL would not say why it cannot read a file
        context = SSL.Context(SSL.TLS_SERVER_METHOD)
        context.set_min_proto_version(SSL.TLS1_2_VERSION)
        context.set_passwd_cb(lambda *_: b"")  # otherwise OpenSSL would prompt on the terminal
        try:
            context.use_certificate_chain_file(os.fsencode(certificate))
        except SSL.Error:
            raise InvalidArgument(f"--listen-cert: {certificate} has no usable certificate in PEM format") from None
        try:
            context.use_privatekey_file(os.fsencode(key))
            context.check_privatekey()
        except SSL.Error:
            raise InvalidArgument(f"--listen-key: {key} is not the unencrypted PEM key of {certificate}") from None
        return context

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Return the TLS state for a new connection."""
        return self._new_connection()

    def has_expired(self) -> bool:
        """Return whether the certificate that a new connection would get has expired."""
        _, expires = self._validity()
        return expires < time.time()

    def due_at(self) -> float:
        """Return the Unix time at which the certificate is due for renewal."""
        return due(*self._validity())

    def warn_if_due(self) -> None:
        """Log a warning if the certificate is due for renewal."""
        if time.time() >= self.due_at():
            _, expires = self._validity()
            left = expiry(int(expires - time.time()))
            self.log.warn("the certificate of --listen-cert {left}: replace the files", left=left)

    def _validity(self) -> tuple[float, float]:
        certificate = self._new_connection().get_certificate(as_cryptography=True)
        assert certificate is not None
        return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()

    def _new_connection(self) -> SSL.Connection:
        if (versions := versions_of(self._paths)) != self._versions:
            self._versions = versions
            try:
                self._context = self._load()
            except (InvalidArgument, OSError) as error:
                why = explain(error) if isinstance(error, OSError) else str(error)
                self.log.warn("keeping the previous certificate: {why}", why=why)
        return SSL.Connection(self._context, None)
