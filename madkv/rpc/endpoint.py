"""Endpoints that connect to an IP address or a host name."""

import socket
from collections.abc import Callable
from typing import Any

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, FailureGroup, race
from twisted.internet.error import ConnectError, DNSLookupError
from twisted.internet.interfaces import IAddress, IProtocolFactory, IResolutionReceiver, IStreamClientEndpoint
from twisted.internet.protocol import ClientCreator, Factory, Protocol
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.limits import CONNECT_SECONDS_MAX
from madkv.model.addresses import Address
from madkv.system.lookups import Lookup

ATTEMPT_SECONDS = 0.3
_ADDRESS_TYPES: dict[int, Any] = {socket.AF_INET: IPv4Address, socket.AF_INET6: IPv6Address}


def endpoint_to(
    address: Address, reactor: Any, seconds: float, attempt_seconds: float = ATTEMPT_SECONDS, source: str = ""
) -> Any:
    """Return an endpoint that connects to an address within `seconds`.

    If a host name resolves to several addresses, attempts are staggered by `attempt_seconds`. `source` is the local IP
    address to bind, used only if its IP version matches. If it is empty, the system chooses.
    """
    host, port = address
    if isIPAddress(host):
        return _IPEndpoint(IPv4Address("TCP", host, port), reactor, seconds, source)
    if isIPv6Address(host):
        return _IPEndpoint(IPv6Address("TCP", host, port), reactor, seconds, source)
    return _NameEndpoint(address, reactor, seconds, attempt_seconds, source)


def connect[P: Protocol](endpoint: Any, build: Callable[[], P]) -> Deferred[P]:
    """Connect once. The Deferred fires with the protocol that `build` returns."""
    factory = Factory.forProtocol(build)
    factory.noisy = False
    connecting: Deferred[P] = endpoint.connect(factory)
    return connecting


@implementer(IStreamClientEndpoint)
class _IPEndpoint:
    """An endpoint for an IP address. Unlike Twisted's, it puts no wrapper between the transport and the protocol."""

    def __init__(self, address: IPv4Address | IPv6Address, reactor: Any, seconds: float, source: str) -> None:
        self._address = address
        self._reactor = reactor
        self._seconds = seconds
        self._source = (source, 0) if source and isIPAddress(source) == isIPAddress(address.host) else None

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        """Connect. The Deferred may fail with Twisted's ConnectError."""
        creator = ClientCreator(self._reactor, protocolFactory.buildProtocol, self._address)
        connecting: Deferred[Any] = creator.connectTCP(
            self._address.host, self._address.port, timeout=self._seconds, bindAddress=self._source
        )
        return connecting.addErrback(_one_line)


def _one_line(failure: Failure) -> Failure:
    """Return a connection failure with a one-line message.

    If the peer closes the connection during setup, Twisted embeds a traceback in the message.
    """
    reason = failure.value.args[0] if type(failure.value) is ConnectError else None
    return (
        Failure(ConnectError(string=reason.getErrorMessage().rstrip("."))) if isinstance(reason, Failure) else failure
    )


@implementer(IStreamClientEndpoint)
class _NameEndpoint:
    """An endpoint for a host name, which uses the first of its addresses that accepts.

    Twisted's HostnameEndpoint does the same, but rejects names with `_` or `--`, which IDNA 2008 forbids and container
    networks use. It also imports OpenSSL, which accounts for a fifth of a daemon's start-up time.
    """

    def __init__(self, address: Address, reactor: Any, seconds: float, attempt_seconds: float, source: str) -> None:
        self._address = address
        self._reactor = reactor
        self._seconds = seconds
        self._attempt_seconds = attempt_seconds
        self._source = source

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        """Connect. The Deferred may fail with DNSLookupError, or with the first address's ConnectError.

        The resolver sorts unusable addresses last, such as IPv6 addresses on a host without IPv6.
        """
        return Deferred.fromCoroutine(self._connect(protocolFactory))

    async def _connect(self, factory: IProtocolFactory) -> Any:
        addresses = await self._resolve()
        if not addresses:
            raise DNSLookupError(f"no results for hostname lookup: {self._address[0]}")
        attempts: list[Deferred[Any]] = [
            deferLater(
                self._reactor,
                number * self._attempt_seconds,
                _IPEndpoint(address, self._reactor, self._seconds, self._source).connect,
                factory,
            )
            for number, address in enumerate(addresses)
        ]
        try:
            _, protocol = await race(attempts)
        except FailureGroup as group:
            group.failures[0].raiseException()
        return protocol

    async def _resolve(self) -> list[Any]:
        """Return the host's addresses; none if its name is unknown, or does not resolve in time.

        A resolver that the program has installed is used. Twisted's default is not, because it runs in the reactor's
        thread pool, where slow lookups would hold up other names, disk writes and the reactor's shutdown.
        """
        resolver = self._reactor.nameResolver
        if type(resolver).__name__ != "GAIResolver":
            receiver = _Addresses()
            resolver.resolveHostName(receiver, *self._address)
            return await receiver.complete
        try:
            lookup = Lookup(*self._address, max(self._seconds, CONNECT_SECONDS_MAX))
            while (found := lookup.result()) is None:
                await deferLater(self._reactor, lookup.pause_seconds)
        except OSError:
            return []
        return [_ADDRESS_TYPES[family]("TCP", *at) for family, _, _, _, at in found if family in _ADDRESS_TYPES]


@implementer(IResolutionReceiver)
class _Addresses:
    """A receiver that collects the addresses of a name."""

    def __init__(self) -> None:
        self._found: list[Any] = []
        self.complete: Deferred[list[Any]] = Deferred()
        """Fires with all addresses."""

    def resolutionBegan(self, resolutionInProgress: Any) -> None:
        """Do nothing: the lookup cannot be cancelled."""

    def addressResolved(self, address: IAddress) -> None:
        """Collect an address."""
        self._found.append(address)

    def resolutionComplete(self) -> None:
        """Fire with the addresses."""
        self.complete.callback(self._found)
