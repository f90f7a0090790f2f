"""The HTTP port: a few paths, GET and HEAD, and a bound on everything that a client can send or leave open.

A request is a line and headers of at most 16 KiB together, without a body. The port closes the connection of a client
that does not finish its request or read the answer in time, or that sends another request before the answer. When there
are too many connections, the one that has been idle for longest is closed for the newest. The headers of every answer
forbid browsers to cache it, guess its type, frame it, or load anything from other sites.

On loopback the port answers no request whose Host is a name. Otherwise a website whose own name leads to 127.0.0.1 for
a moment could read the answers in the browser of its visitor.
"""

from collections.abc import Callable, Coroutine, Mapping
from io import BytesIO
from typing import Any

import attrs
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import connectionDone
from twisted.logger import LimitedHistoryLogObserver, Logger
from twisted.python.failure import Failure
from twisted.web import http

from madkv.addresses import show_address
from madkv.limits import HTTP_CONNECTIONS_MAX, HTTP_HEADERS_MAX, HTTP_REQUEST_SECONDS_MAX
from madkv.rpc.log_throttle import ThrottledLog

HEADERS = {
    b"cache-control": b"no-store",
    b"content-security-policy": b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    b"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    b"cross-origin-resource-policy": b"same-origin",
    b"referrer-policy": b"no-referrer",
    b"server": b"MadKV",
    b"x-content-type-options": b"nosniff",
}
TEXT, JSON = b"text/plain; charset=utf-8", b"application/json"
MISDIRECTED = 421


@attrs.frozen
class Response:
    """The answer to one request."""

    content_type: bytes
    body: bytes
    code: int = http.OK


_log = Logger()
Route = Callable[[], Coroutine[Deferred[Any], Any, Response]]


def _is_address(host: bytes) -> bool:
    """Return whether a Host header, with or without a port, is an IP address or `localhost`."""
    name, bracket, rest = host.decode("latin-1").partition("]")
    if bracket:
        return name.startswith("[") and isIPv6Address(name[1:]) and (not rest or rest.startswith(":"))
    name = name.partition(":")[0].lower()
    return name == "localhost" or isIPAddress(name)


class _Request(http.Request):
    """One request."""

    channel: Any
    _is_refused = False

    def gotLength(self, length: int | None) -> None:
        """Refuse a request with a body before the body arrives."""
        self.content = BytesIO()
        if length != 0:
            self._is_refused = True
            self.channel.transport.write(
                b"HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            )
            self.channel.loseConnection()

    def handleContentChunk(self, data: bytes) -> None:
        """Ignore a part of a body."""

    def process(self) -> None:
        """Answer the request."""
        if self._is_refused:
            return
        site: Site = self.channel.factory
        site.silent.pop(self.channel, None)
        if self.channel.clearLineBuffer():
            # Browsers and Prometheus wait for an answer before they ask again. One read of the socket may contain
            # thousands of requests, and answering all of them would block the reactor.
            self.channel.persistent = False
            self.setHeader(b"connection", b"close")
        ended = self.notifyFinish()
        ended.addErrback(lambda failure: None)  # the client has disconnected
        if site.is_on_loopback and not all(map(_is_address, self.requestHeaders.getRawHeaders(b"host", []))):
            line = b"use an address, such as 127.0.0.1, or localhost: this port answers to no other name\n"
            self._answer(Response(TEXT, line, MISDIRECTED))
            return
        if self.method not in (b"GET", b"HEAD"):
            self.setHeader(b"allow", b"GET, HEAD")
            self._answer(Response(TEXT, b"only GET and HEAD\n", http.NOT_ALLOWED))
            return
        route = site.routes.get(self.path)
        if route is None:
            self._answer(Response(TEXT, b"this path does not exist\n", http.NOT_FOUND))
            return
        Deferred.fromCoroutine(route()).addErrback(self._failed).addCallback(self._answer)

    def _failed(self, failure: Failure) -> Response:
        _log.failure("an HTTP request failed unexpectedly", failure)
        return Response(TEXT, b"this request failed: see the node's log\n", http.INTERNAL_SERVER_ERROR)

    def _answer(self, answer: Response) -> None:
        if self.channel is None:  # the client has disconnected
            return
        self.setResponseCode(answer.code, b"Misdirected Request" if answer.code == MISDIRECTED else None)
        for name, value in HEADERS.items():
            self.setHeader(name, value)
        self.setHeader(b"content-type", answer.content_type)
        self.setHeader(b"content-length", b"%d" % len(answer.body))
        self.write(answer.body)
        self.finish()


class _Channel(http.HTTPChannel):
    """One connection."""

    factory: "Site"
    transport: Any
    requestFactory = _Request
    maxHeaders = HTTP_HEADERS_MAX
    abortTimeout = 5
    _log = Logger(observer=LimitedHistoryLogObserver(0))
    """Replaces Twisted's own, which logs a line about each connection that takes too long."""

    def connectionMade(self) -> None:
        """Register the connection."""
        super().connectionMade()
        self.factory.connections.add(self)
        self.factory.silent[self] = None

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Forget the connection."""
        super().connectionLost(reason)
        self.factory.connections.discard(self)
        self.factory.silent.pop(self, None)

    def requestDone(self, request: http.Request) -> None:
        """Note that the client has its answer and may ask again."""
        self.factory.silent[self] = None
        super().requestDone(request)

    def timeoutConnection(self) -> None:
        """Close a connection that takes too long or is no longer used."""
        self._tell_closed(f"no request, or an answer that it did not read, for {HTTP_REQUEST_SECONDS_MAX:g} seconds")
        super().timeoutConnection()

    def give_way(self) -> None:
        """Close this connection for a newer one, since it has been idle for longest."""
        self._tell_closed("it was idle, and there are too many others")
        self.transport.abortConnection()

    def _tell_closed(self, why: str) -> None:
        peer = self.transport.getPeer()
        self.factory.closings.emit(
            f"closed the connection from {show_address((peer.host, peer.port))} over HTTP: {why}"
        )

    def resetTimeout(self) -> None:
        """Do nothing. Twisted would restart the time-out with every byte; here it is for the whole request."""


class Site(http.HTTPFactory):
    """All connections to the port."""

    noisy = False
    protocol: Any = _Channel

    def __init__(self, reactor: Any, routes: Mapping[bytes, Route]) -> None:
        super().__init__(timeout=HTTP_REQUEST_SECONDS_MAX, reactor=reactor)
        self.routes = routes
        self.is_on_loopback = False
        """Whether only this machine can reach the port. Elsewhere the port may have any name."""
        self.connections: set[_Channel] = set()
        self.silent: dict[_Channel, None] = {}
        """Connections that wait for no answer; the one that has been idle for longest comes first."""
        self.closings = ThrottledLog(reactor, _log)

    def startFactory(self) -> None:
        """Do not start Twisted's clock for its log of requests, since there is no such log."""

    def stopFactory(self) -> None:
        """Do nothing, as in `startFactory`."""

    def log(self, request: http.Request) -> None:
        """Log nothing: a viewer sends a request each second."""

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return a protocol for a connection; None, which closes it, if there are too many and all wait for answers.

        Idle connections must not keep out a probe, because a process manager would then restart this process.
        """
        if len(self.connections) >= HTTP_CONNECTIONS_MAX:
            if not self.silent:
                return None
            oldest = next(iter(self.silent))
            del self.silent[oldest]
            self.connections.discard(oldest)  # it closes in the reactor's next iteration
            oldest.give_way()
        return super().buildProtocol(addr)

    def close_connections(self) -> None:
        """Close all connections at once."""
        for connection in list(self.connections):
            connection.transport.abortConnection()
