"""The HTTP port of a machine that has no nodes yet, because it is waiting for its peers.

The machine is alive, so a supervisor must not restart it, but it is not ready. `MonitorService` later takes over the
open port, so that no probe finds it closed in between.
"""

import json
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.web import http

from madkv.errors import Rejected
from madkv.model.addresses import Address, is_loopback, show_address
from madkv.monitor.port import JSON, TEXT, Response, Site
from madkv.monitor.probes import STARTING, probe_body


class StartingPort:
    """Answers the probes, and tells visitors what the machine is waiting for."""

    def __init__(self, reactor: Any, address: Address) -> None:
        """Start listening. Raises Rejected."""
        self._reason = STARTING
        routes = dict.fromkeys((b"/", b"/cluster.json", b"/metrics"), self._unavailable)
        self.site = Site(reactor, {**routes, b"/healthz": self._healthz, b"/readyz": self._readyz})
        try:
            self.port = reactor.listenTCP(address[1], self.site, interface=address[0])
        except CannotListenError as error:
            why: Any = error.socketError
            raise Rejected(f"cannot listen on {show_address(address)}: {why.strerror}") from None
        self.site.is_on_loopback = is_loopback(self.port.getHost().host)

    def note_waiting(self, why: str) -> None:
        """Set the reason that the responses give."""
        self._reason = f"it is waiting: {why}"

    async def close(self) -> None:
        """Close the port and its connections, after a refused start."""
        await maybeDeferred(self.port.stopListening)
        self.site.close_connections()

    async def _healthz(self) -> Response:
        return _probe([])

    async def _readyz(self) -> Response:
        return _probe([self._reason])

    async def _unavailable(self) -> Response:
        return Response(TEXT, f"this machine does not serve yet: {self._reason}\n".encode(), http.SERVICE_UNAVAILABLE)


def _probe(reasons: list[str]) -> Response:
    body = json.dumps(probe_body(None, None, reasons), indent=2).encode() + b"\n"
    return Response(JSON, body, http.SERVICE_UNAVAILABLE if reasons else http.OK)
