"""A minimal HTTP server: fixed routes, GET and HEAD only, and limits on everything that a client can send or hold open.

The request line and headers may total 16 KiB, and bodies are rejected. A connection is closed if the client is too slow
to send its request or read the response, or if it pipelines requests. At the connection limit, the longest-idle
connection is evicted for the new one. Response headers forbid caching, content sniffing, framing, and loading resources
from other origins.

On loopback, requests whose Host header is a DNS name are rejected. This prevents DNS rebinding, by which a website that
briefly resolves to 127.0.0.1 could read the responses through its visitor's browser.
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

from madkv.limits import HTTP_CONNECTIONS_MAX, HTTP_HEADERS_MAX, HTTP_REQUEST_SECONDS_MAX
from madkv.model.addresses import show_address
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
    """An HTTP response."""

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
        """Reject a request with a body before the body arrives."""
        self.content = BytesIO()
        if length != 0:
            self._is_refused = True
            self.channel.transport.write(
                b"HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            )
            self.channel.loseConnection()

    def handleContentChunk(self, data: bytes) -> None:
        """Discard body data."""

    def process(self) -> None:
        """Route the request, and respond."""
        if self._is_refused:
            return
        site: Site = self.channel.factory
        site.idle.pop(self.channel, None)
        if self.channel.clearLineBuffer():
            # Browsers and Prometheus do not pipeline. A single socket read can contain thousands of pipelined requests,
            # and serving them all would block the reactor.
            self.channel.persistent = False
            self.setHeader(b"connection", b"close")
        finished = self.notifyFinish()
        finished.addErrback(lambda failure: None)  # the client has disconnected
        if site.is_on_loopback and not all(map(_is_address, self.requestHeaders.getRawHeaders(b"host", []))):
            line = b"use an address, such as 127.0.0.1, or localhost: this port answers to no other name\n"
            self._respond(Response(TEXT, line, MISDIRECTED))
            return
        if self.method not in (b"GET", b"HEAD"):
            self.setHeader(b"allow", b"GET, HEAD")
            self._respond(Response(TEXT, b"only GET and HEAD\n", http.NOT_ALLOWED))
            return
        route = site.routes.get(self.path)
        if route is None:
            self._respond(Response(TEXT, b"this path does not exist\n", http.NOT_FOUND))
            return
        Deferred.fromCoroutine(route()).addErrback(self._failed).addCallback(self._respond)

    def _failed(self, failure: Failure) -> Response:
        _log.failure("an HTTP request failed unexpectedly", failure)
        return Response(TEXT, b"this request failed: see the node's log\n", http.INTERNAL_SERVER_ERROR)

    def _respond(self, response: Response) -> None:
        if self.channel is None:  # the client has disconnected
            return
        self.setResponseCode(response.code, b"Misdirected Request" if response.code == MISDIRECTED else None)
        for name, value in HEADERS.items():
            self.setHeader(name, value)
        self.setHeader(b"content-type", response.content_type)
        self.setHeader(b"content-length", b"%d" % len(response.body))
        self.write(response.body)
        self.finish()


class _Channel(http.HTTPChannel):
    """One connection."""

    factory: "Site"
    transport: Any
    requestFactory = _Request
    maxHeaders = HTTP_HEADERS_MAX
    abortTimeout = 5
    _log = Logger(observer=LimitedHistoryLogObserver(0))
    """Replaces Twisted's logger, which writes a line for every connection that times out."""

    def connectionMade(self) -> None:
        """Register the connection."""
        super().connectionMade()
        self.factory.connections.add(self)
        self.factory.idle[self] = None

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Unregister the connection."""
        super().connectionLost(reason)
        self.factory.connections.discard(self)
        self.factory.idle.pop(self, None)

    def requestDone(self, request: http.Request) -> None:
        """Mark the connection as idle."""
        self.factory.idle[self] = None
        super().requestDone(request)

    def timeoutConnection(self) -> None:
        """Close a slow or idle connection."""
        self._log_closed(f"no request, or an answer that it did not read, for {HTTP_REQUEST_SECONDS_MAX:g} seconds")
        super().timeoutConnection()

    def evict(self) -> None:
        """Close this connection, the longest idle one, to make room for a new one."""
        self._log_closed("it was idle, and there are too many others")
        self.transport.abortConnection()

    def _log_closed(self, why: str) -> None:
        peer = self.transport.getPeer()
        self.factory.closings.emit(
            f"closed the connection from {show_address((peer.host, peer.port))} over HTTP: {why}"
        )

    def resetTimeout(self) -> None:
        """Do nothing. Twisted would restart the timeout on every byte, but ours covers the whole request."""


class Site(http.HTTPFactory):
    """Accepts and tracks the connections to the port."""

    noisy = False
    protocol: Any = _Channel

    def __init__(self, reactor: Any, routes: Mapping[bytes, Route]) -> None:
        super().__init__(timeout=HTTP_REQUEST_SECONDS_MAX, reactor=reactor)
        self.routes = routes
        self.is_on_loopback = False
        """Whether the port is reachable only from this machine. If not, any Host header is accepted."""
        self.connections: set[_Channel] = set()
        self.idle: dict[_Channel, None] = {}
        """The connections without a pending response, longest idle first."""
        self.closings = ThrottledLog(reactor, _log)

    def startFactory(self) -> None:
        """Do not start Twisted's access log timer, since there is no access log."""

    def stopFactory(self) -> None:
        """Do nothing, as in `startFactory`."""

    def log(self, request: http.Request) -> None:
        """Log nothing, because each open status page sends a request every second."""

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return a protocol for a connection, or None to refuse it if the limit is reached and no connection is idle.

        Idle connections must not lock out a probe, because a supervisor would then restart this process.
        """
        if len(self.connections) >= HTTP_CONNECTIONS_MAX:
            if not self.idle:
                return None
            oldest = next(iter(self.idle))
            del self.idle[oldest]
            self.connections.discard(oldest)  # it is actually closed in the next reactor iteration
            oldest.evict()
        return super().buildProtocol(addr)

    def close_connections(self) -> None:
        """Abort all connections."""
        for connection in list(self.connections):
            connection.transport.abortConnection()
