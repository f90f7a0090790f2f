"""TLS for Twisted's connections. Both sides show a certificate, and check the other's before they send other data.

A protocol learns of its connection when TLS is established: the other side has shown a certificate of the CA with an
expected name and, if this side connected, the address that it connected to. This has a time limit. If a side refuses
the other, the attempt to connect fails with a one-line error, and the side that accepts connections logs a line.
"""

import time
from typing import Any

import attrs
from OpenSSL import SSL, crypto
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import (
    IAddress,
    IDelayedCall,
    IHandshakeListener,
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    IStreamClientEndpoint,
    ITCPTransport,
)
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.addresses import Address
from madkv.alternative_names import URI, alternative_names, texts
from madkv.errors import TLSError
from madkv.limits import TLS_HANDSHAKE_SECONDS_MAX, TLS_REFUSALS_KEPT, TLS_UNVERIFIED_MAX
from madkv.rpc.log_throttle import DeduplicatedLog
from madkv.rpc.protocol import send_now, unsent_in
from madkv.rpc.tls_context import Wanted, read_context, reason_of
from madkv.tls import DAY_SECONDS, NO_TLS, NODES, TLSFiles, certificate_error, due, explain, identities_among

_HANDSHAKE_RECORD = 0x16
"""The first byte of a TLS connection; no box begins with it."""
SELF_SIGNED = 18
"""OpenSSL's number for a certificate that was signed with its own key."""
_WANTS_TLS = b"\x15\x03\x03\x00\x02\x02\x46"
"""TLS's fatal alert "protocol version", which clients without TLS recognise."""


@implementer(IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator)
class Credentials:
    """The certificate and key that this process shows, and the CAs that it trusts."""

    def __init__(self, files: TLSFiles, *nodes: str) -> None:
        """Read the files. Raises InvalidArgument if they cannot be used.

        `nodes` are those that the certificate must name. Without any, every name is accepted, and only the other sides
        check the certificate.
        """
        self._files = files
        self._nodes = nodes
        self.enrol_factory: Factory | None = None
        """Answers those who show a certificate that no CA has issued, within TLS_HANDSHAKE_SECONDS_MAX. They reach
        nothing else. None: they are refused."""
        self.reload()

    def reload(self) -> None:
        """Read the files again, for new connections. Raises InvalidArgument, and keeps what it has."""
        self.context, chain = read_context(self._files, self._nodes)
        lives = [(each.not_valid_before_utc.timestamp(), each.not_valid_after_utc.timestamp()) for each in chain]
        self.expires = min(expires for _, expires in lives)
        """When the first certificate from the node's own up to the CA's expires, in seconds since 1970."""
        self.due = min(due(*life) for life in lives)
        """The time from which the operator is warned."""

    @property
    def seconds_left(self) -> int:
        """Return for how many seconds the certificate is still valid."""
        return int(self.expires - time.time())

    @property
    def is_due(self) -> bool:
        """Return whether it is time for a new certificate."""
        return time.time() >= self.due

    def facts(self) -> dict[str, Any]:
        """Return the values about the certificate for a node's status."""
        left = self.seconds_left
        return {"certificate_days": left // DAY_SECONDS, "certificate_seconds": left, "certificate_due": self.is_due}

    def connecting(
        self, endpoint: IStreamClientEndpoint, reactor: Any, address: Address, node: str = ""
    ) -> "TLSEndpoint":
        """Return an endpoint that connects with TLS, to `node` or, if that is empty, to any node at the address."""
        return TLSEndpoint(self, endpoint, reactor, Wanted(frozenset(NODES), node, address[0]))

    def listening(self, factory: Factory, reactor: Any, roles: frozenset[str]) -> Factory:
        """Return a factory that puts TLS under another one, and accepts certificates with one of these roles."""
        secured: Any = _Factory(self, reactor, Wanted(roles), factory, is_client=False)
        return secured

    def clientConnectionForTLS(self, tlsProtocol: "_Transport") -> SSL.Connection:  # type: ignore[override]
        """Return OpenSSL's object for a connection, with the current credentials. Both sides need the same."""
        connection = SSL.Connection(self.context, None)
        connection.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, tlsProtocol.verify)
        return connection

    serverConnectionForTLS = clientConnectionForTLS


# --- One connection ---------------------------------------------------------------------------------------------------


@implementer(IHandshakeListener)
class _Handshake(Protocol):
    """Stands in for the protocol of a connection until TLS is established."""

    transport: "_Transport"

    def handshakeCompleted(self) -> None:
        """Pass the connection on to its protocol."""
        self.transport.established()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Report why there is no TLS; the protocol never learns of this connection."""
        self.transport.refused(reason)


@implementer(ITCPTransport)
class _Transport(TLSMemoryBIOProtocol):
    """TLS between a TCP connection and a BoxProtocol, whose transport this becomes when TLS is established."""

    factory: "_Factory"
    transport: Any
    wrappedProtocol: Any
    dataBuffer = None
    """Tells BoxProtocol not to write to the TCP connection directly."""

    def __init__(self, factory: "_Factory", wrapped: Protocol) -> None:
        super().__init__(factory, _Handshake())
        self._protocol = wrapped
        self.certified_names: frozenset[str] = frozenset()
        """The names in the other side's certificate."""
        self._is_newcomer = False
        self._has_begun = False
        self._fault = ""
        self._awaited: Deferred[Protocol] | None = None
        self._overdue: IDelayedCall | None = None

    def when_up(self) -> Deferred[Protocol]:
        """Return a Deferred that fires with the protocol when TLS is established, or fails with TLSError.

        Cancelling it closes the connection. Call this only once.
        """
        self._awaited = Deferred(lambda _: self.abortConnection())
        if self.wrappedProtocol is self._protocol:
            self._awaited.callback(self._protocol)
        elif not self.connected:
            self._awaited.errback(TLSError(self._fault or NO_TLS))
        return self._awaited

    def verify(self, connection: SSL.Connection, certificate: crypto.X509, code: int, depth: int, is_good: int) -> bool:
        """Check a certificate of the chain; OpenSSL calls this for each, the other side's own one last."""
        if code == SELF_SIGNED and depth == 0 and self.factory.enrol_factory is not None:
            self._is_newcomer = True
        if self._is_newcomer:
            return code in (0, SELF_SIGNED)
        if not is_good:
            self._fault = self._fault or certificate_error(code)
        elif depth == 0:
            try:
                alternatives = alternative_names(crypto.dump_certificate(crypto.FILETYPE_ASN1, certificate))
                self._fault = self._fault or self.factory.wanted.fault(alternatives)
            except Exception:  # a certificate may contain anything
                self._fault = "its certificate cannot be read"
            else:
                self.certified_names = identities_among(texts(alternatives, URI))
        return not self._fault

    # --- For Twisted --------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        """Start the time-out for the other side's certificate."""
        line = f"no TLS within {TLS_HANDSHAKE_SECONDS_MAX:g} seconds"
        self._overdue = self.factory.clock.callLater(TLS_HANDSHAKE_SECONDS_MAX, self.give_up, line)
        self.factory.joined(self)
        transport.setTcpNoDelay(True)
        super().makeConnection(transport)

    def dataReceived(self, data: bytes) -> None:
        """Pass on the data, unless the other side does not speak TLS."""
        if not self._has_begun:
            self._has_begun = True
            if data[0] != _HANDSHAKE_RECORD and not self.factory.is_client:
                self._fault = "it does not speak TLS, which this port requires"
                self.transport.write(_WANTS_TLS)
                self.transport.loseConnection()
        if not self._fault:
            super().dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Tell the protocol why the connection ended; with a TLSError if TLS failed."""
        self._stop_waiting()
        if self._reason is not None and self._reason.check(SSL.Error):
            self._reason = Failure(TLSError(self._fault or explain(reason_of(self._reason.value))))
        super().connectionLost(reason)

    def abortConnection(self) -> None:
        """Close the connection at once. The reactor calls `connectionLost` only later."""
        self._stop_waiting()
        super().abortConnection()

    def established(self) -> None:
        """Pass this connection on to its protocol. `_Handshake` calls this and `refused`."""
        if self._is_newcomer:  # It stays among the strangers, and its time goes on.
            assert self.factory.enrol_factory is not None
            self.wrappedProtocol = self.factory.enrol_factory.buildProtocol(self.getPeer())
            self.wrappedProtocol.makeConnection(self)
            return
        if not self.certified_names:  # No certificate was checked: this would be a resumed session.
            self._fault = "it presented no certificate"
            self.abortConnection()
            return
        self._stop_waiting()
        self.wrappedProtocol = self._protocol
        self._protocol.makeConnection(self)
        if self._awaited is not None:
            self._awaited.callback(self._protocol)

    def refused(self, reason: Failure) -> None:
        """Report why this connection ended before TLS was established."""
        self._fault = self._fault or (str(reason.value) if reason.check(TLSError) else NO_TLS)
        if self._awaited is not None and not self._awaited.called:
            self._awaited.errback(TLSError(self._fault))
        self.factory.refused(self.getPeer(), self._fault)

    def give_up(self, why: str) -> None:
        """Close this connection, which has shown no certificate yet."""
        self._fault = why
        self.abortConnection()

    def _stop_waiting(self) -> None:
        self.factory.strangers.pop(self, None)
        if self._overdue is not None and self._overdue.active():
            self._overdue.cancel()

    # --- For the protocol above ---------------------------------------------------------------------------------------

    @property
    def protocol(self) -> Any:
        """The protocol that gets the data."""
        return self.wrappedProtocol

    @protocol.setter
    def protocol(self, protocol: Any) -> None:
        self.wrappedProtocol = protocol

    def getHandle(self) -> Any:
        """Return the socket."""
        return self.transport.getHandle()

    def loseConnection(self) -> None:
        """Close the connection when everything has been sent.

        Twisted would also wait for the producer, which here is the protocol and never finishes, and for the other side
        to close TLS.
        """
        if self.connected and not self.disconnecting:
            self.unregisterProducer()
            super().loseConnection()
            self.transport.loseConnection()

    @property
    def unsent_bytes(self) -> int:
        """Return how many bytes wait because the other side reads slowly."""
        return unsent_in(self.transport)

    def _flushSendBIO(self) -> None:
        """Write directly to the socket if nothing is waiting, as BoxProtocol does without TLS."""
        try:
            data = self._tlsConnection.bio_read(2**15)
        except SSL.WantReadError:
            return
        if data := send_now(self.transport, data):
            self.transport.write(data)


class _Factory(TLSMemoryBIOFactory):
    """Puts TLS under the protocols of another factory."""

    log = Logger()
    protocol = _Transport

    def __init__(self, credentials: Credentials, clock: Any, wanted: Wanted, wrapped: Any, is_client: bool) -> None:
        super().__init__(credentials, is_client, wrapped, clock)
        self.clock = clock
        self.wanted = wanted
        self.is_client = is_client
        self.enrol_factory = None if is_client else credentials.enrol_factory
        self._refusals = DeduplicatedLog(clock, self.log, TLS_REFUSALS_KEPT)
        self.strangers: dict[_Transport, None] = {}
        """Connections without a checked certificate, the oldest first."""

    def buildProtocol(self, addr: IAddress | None) -> _Transport | None:  # type: ignore[override]
        """Return a transport, unless the wrapped factory refuses the connection."""
        wrapped = self.wrappedFactory.buildProtocol(addr)
        return None if wrapped is None else _Transport(self, wrapped)

    def joined(self, transport: _Transport) -> None:
        """Register a new connection. If there are too many without a certificate, close the oldest."""
        self.strangers[transport] = None
        if len(self.strangers) > TLS_UNVERIFIED_MAX:
            oldest = next(iter(self.strangers))
            del self.strangers[oldest]
            oldest.give_up("too many connections have shown no certificate yet")

    def doStop(self) -> None:
        """Also close the connections without a checked certificate when the port closes."""
        super().doStop()
        if not self.is_client:
            for transport in list(self.strangers):
                transport.abortConnection()

    def refused(self, peer: Any, why: str) -> None:
        """Log a refusal, once for each host and reason."""
        if self.is_client:
            return  # the attempt to connect fails with it
        host = str(getattr(peer, "host", peer))
        self._refusals.emit((host, why), f"refused a connection of {host}:{peer.port}: {why}")


@implementer(IStreamClientEndpoint)
@attrs.frozen
class TLSEndpoint:
    """An endpoint with TLS. `connect` fires when the other side has shown an expected certificate."""

    _credentials: Credentials
    _endpoint: IStreamClientEndpoint
    _reactor: Any
    _wanted: Wanted

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        """Connect. The Deferred may also fail with TLSError."""
        factory = _Factory(self._credentials, self._reactor, self._wanted, protocolFactory, is_client=True)
        connecting: Deferred[Any] = self._endpoint.connect(factory)
        return connecting.addCallback(lambda transport: transport.when_up())
