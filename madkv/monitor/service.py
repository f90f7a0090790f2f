"""The HTTP port of a daemon: its paths, and the looks at the cluster that the status page shows."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.interfaces import IListeningPort
from twisted.internet.task import LoopingCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.web import http

from madkv import __version__
from madkv.addresses import Address, is_loopback, show_address
from madkv.monitor.daemon import NodeInternals
from madkv.monitor.metrics import CONTENT_TYPE, Metrics
from madkv.monitor.port import JSON, Response, Route, Site
from madkv.monitor.probes import not_ready, told, unhealthy
from madkv.monitor.view import STEP_SECONDS, View
from madkv.status.survey import ClusterStatus, Survey

LOOK_SECONDS = 0.9
"""How old the look at the cluster may be that a viewer gets. Viewers ask once a second."""
PAGE = Path(__file__).with_name("page")
FILES = {
    b"/": ("index.html", b"text/html; charset=utf-8"),
    b"/page.css": ("page.css", b"text/css; charset=utf-8"),
    b"/icon.svg": ("icon.svg", b"image/svg+xml"),
    b"/page.js": ("page.js", b"text/javascript; charset=utf-8"),
}


class MonitorService(Service):
    """The HTTP port."""

    log = Logger()

    def __init__(self, process: Any, address: Address) -> None:
        self._process = process
        self._address = address
        self._port: IListeningPort | None = None
        self._site: Site | None = None

    def startService(self) -> None:
        """Listen, or end the process with one line."""
        super().startService()
        process, inside = self._process, self._process.inside()
        node = self._node = inside.service.node.decode()
        self._metrics = Metrics(node, process.inside, process.reactor.seconds)
        self._watch = Watch(node, process)
        routes: dict[bytes, Route] = {path: _file(*file) for path, file in FILES.items()}
        routes |= {
            b"/cluster.json": self._cluster,
            b"/metrics": self._scrape,
            b"/healthz": partial(self._probe, unhealthy),
            b"/readyz": partial(self._probe, not_ready),
        }
        self._site = Site(process.reactor, routes)
        port = self._port = process.listen(self._address, self._site, None)
        self._metrics.start()
        where: Any = port.getHost()
        self._site.is_on_loopback = is_loopback(where.host)
        inside.service.http = show_address((where.host, where.port))
        url = f"http://{inside.service.http}/"
        self.log.info("the status page of {node} is at {url}", node=node, url=url)
        self._watch.start()

    async def _stop(self) -> None:
        if self._port is not None and self._site is not None:
            self._metrics.stop()
            self._watch.stop()
            await maybeDeferred(self._port.stopListening)
            self._site.close_connections()

    def stopService(self) -> Deferred[None]:
        """Close the port."""
        super().stopService()
        return Deferred.fromCoroutine(self._stop())

    async def _scrape(self) -> Response:
        return Response(CONTENT_TYPE, self._metrics.text())

    async def _probe(self, reasons_of: Callable[[NodeInternals], list[str]]) -> Response:
        inside = self._process.inside()
        reasons = reasons_of(inside)
        body = json.dumps(told(inside, self._node, reasons), indent=2).encode() + b"\n"
        return Response(JSON, body, http.SERVICE_UNAVAILABLE if reasons else http.OK)

    async def _cluster(self) -> Response:
        return Response(JSON, await self._watch.seen())


class Watch:
    """Looks at the cluster: every few seconds for the history, and once a second while viewers ask, for all of them."""

    log = Logger()

    def __init__(self, node: str, process: Any) -> None:
        self._node = node
        self._process = process
        self._looker = Survey(process.tls_files)
        self._view = View(node)
        self._body = b""
        self._looked_at = float("-inf")
        self._turns = DeferredLock()
        self._looking = LoopingCall(self._look_for_history)
        self._looking.clock = process.reactor

    def start(self) -> None:
        """Look every few seconds, also without viewers, so that the history begins before an incident."""
        self._looking.start(STEP_SECONDS, now=False)

    def stop(self) -> None:
        """Look only when a viewer asks."""
        self._looking.stop()

    def _look_for_history(self) -> Deferred[None]:
        return self.seen().addCallbacks(
            lambda body: None, lambda failure: self.log.failure("cannot look at the cluster", failure)
        )

    def seen(self) -> Deferred[bytes]:
        """Return the state of the cluster, as JSON. Viewers that ask during a look wait for it."""
        return self._turns.run(self._fresh)

    async def _fresh(self) -> bytes:
        seconds = self._process.reactor.seconds
        if seconds() - self._looked_at >= LOOK_SECONDS:
            look = await self._look()
            self._body, self._looked_at = json.dumps(self._view.told(look)).encode(), seconds()
        return self._body

    def _look(self) -> Deferred[ClusterStatus]:
        inside, node, reactor = self._process.inside(), self._node, self._process.reactor
        own = {"node": node, "version": __version__, **inside.service.counted(), **inside.service.status()}
        look = self._looker.poll_from
        return deferToThreadPool(reactor, reactor.getThreadPool(), look, node, own, inside.managers, inside.servers)


def _file(name: str, content_type: bytes) -> Route:
    answer = Response(content_type, (PAGE / name).read_bytes())

    async def get() -> Response:
        return answer

    return get
