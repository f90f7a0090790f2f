"""A daemon's HTTP service: its routes, and the polling that feeds the status page."""

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

import attrs
from twisted.application.service import Service
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.interfaces import IListeningPort
from twisted.internet.task import LoopingCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.web import http

from madkv import __version__
from madkv.limits import PARTITIONS_MAX
from madkv.model.addresses import Address, is_loopback, show_address
from madkv.model.status import Status
from madkv.monitor.daemon import ChildNodes, MachineReadiness, NodeInternals
from madkv.monitor.metrics import CONTENT_TYPE, Metrics
from madkv.monitor.port import JSON, TEXT, Response, Route, Site
from madkv.monitor.probes import probe_body, process_not_ready, process_unhealthy
from madkv.monitor.starting import StartingPort
from madkv.monitor.view import STEP_SECONDS, View
from madkv.status.survey import ClusterStatus, Survey

POLL_SECONDS = 0.9
"""The maximum age of the cluster status that a browser receives. Browsers request it once a second."""
PAGE = Path(__file__).with_name("page")
FILES = {
    b"/": ("index.html", b"text/html; charset=utf-8"),
    b"/page.css": ("page.css", b"text/css; charset=utf-8"),
    b"/icon.svg": ("icon.svg", b"image/svg+xml"),
    b"/page.js": ("page.js", b"text/javascript; charset=utf-8"),
}

SHUTTING_DOWN = Response(TEXT, b"it is shutting down\n", http.SERVICE_UNAVAILABLE)
"""The response to a request that was waiting when the shutdown began. The stores may have been closed meanwhile."""


@attrs.define(eq=False, slots=False)
class MonitorService(Service):
    """Serves the HTTP routes for a node and any other nodes in the same process or its children."""

    log = Logger()

    _process: Any
    _where: Address | StartingPort
    """The address to listen on, or the port that a machine has already opened."""
    _children: ChildNodes | None = None
    _machine: MachineReadiness | None = None
    _port: IListeningPort | None = attrs.field(init=False, default=None)
    _site: Site | None = attrs.field(init=False, default=None)

    def startService(self) -> None:
        """Start listening. If that fails, the process exits with a one-line message."""
        super().startService()
        process, internals = self._process, self._process.internals()
        self._create_metrics()
        node = self._node
        colocated = [each.service.node.decode() for each in self._internals()[1:]]
        if self._machine is not None:  # It may be given any partition.
            colocated += [f"s{partition}.{process.setup.number}" for partition in range(PARTITIONS_MAX)]
        self._poller = Poller(node, process, colocated)
        routes: dict[bytes, Route] = {path: _file(*file) for path, file in FILES.items()}
        routes |= {
            b"/cluster.json": self._cluster,
            b"/metrics": self._scrape,
            b"/healthz": self._healthz,
            b"/readyz": self._readyz,
        }
        if isinstance(self._where, StartingPort):
            self._site, port = self._where.site, self._where.port
            self._site.routes = routes
        else:
            self._site = Site(process.reactor, routes)
            port = process.listen(self._where, self._site, None)
        self._port = port
        self._metrics.start()
        where: Any = port.getHost()
        self._site.is_on_loopback = is_loopback(where.host)
        for each in self._internals():
            each.service.port.note_status_page(show_address((where.host, where.port)))
        url = f"http://{internals.service.port.http}/"
        self.log.info("the status page of {node} is at {url}", node=node, url=url)
        self._poller.start()

    def _create_metrics(self) -> None:
        self._node = self._process.internals().service.node.decode()
        self._metrics = Metrics(self._node, self._internals, self._process.reactor.seconds)

    def speak_for(self, node: Any) -> None:
        """Make another node of the process the first, because the present one may move to another machine."""
        if node is not self._process:
            self._metrics.stop()
            self._process = node
            self._create_metrics()
            self._metrics.start()
            self._poller.speak_for(self._node, node)

    def _internals(self) -> list[NodeInternals]:
        """Return the components of every node in this process, starting with this node."""
        node = self._process
        return [node.internals(), *(other.internals() for other in node.process.nodes if other is not node)]

    async def _stop(self) -> None:
        if self._port is not None and self._site is not None:
            self._metrics.stop()
            self._poller.stop()
            await maybeDeferred(self._port.stopListening)
            self._site.close_connections()

    def stopService(self) -> Deferred[None]:
        """Close the port."""
        super().stopService()
        return Deferred.fromCoroutine(self._stop())

    async def _scrape(self) -> Response:
        if self._children is not None:
            self._metrics.of_children = await self._children.metrics()
        return Response(CONTENT_TYPE, self._metrics.text()) if self.running else SHUTTING_DOWN

    async def _healthz(self) -> Response:
        return self._probe(process_unhealthy(self._internals(), self._children))

    async def _readyz(self) -> Response:
        if self._machine is not None:
            await self._machine.refresh()
        if not self.running:
            return SHUTTING_DOWN
        reasons = process_not_ready(self._internals(), self._children)
        if self._machine is not None:
            reasons += self._machine.not_ready()
        if (tls := self._process.tls) is not None and tls.has_expired:
            reasons.append("its certificate has expired: replace the files")
        return self._probe(reasons)

    def _probe(self, reasons: list[str]) -> Response:
        body = json.dumps(probe_body(self._process.internals(), self._node, reasons), indent=2).encode() + b"\n"
        return Response(JSON, body, http.SERVICE_UNAVAILABLE if reasons else http.OK)

    async def _cluster(self) -> Response:
        return Response(JSON, await self._poller.cluster_json())


class Poller:
    """Polls the cluster every few seconds for the history, and once a second while any status page is open."""

    log = Logger()

    def __init__(self, node: str, process: Any, colocated: Collection[str] = ()) -> None:
        self._process = process
        self._survey = Survey(process.tls_files)
        self._view = View(node, colocated)
        self._body = b""
        self._polled_at = float("-inf")
        self._lock = DeferredLock()
        self._polling = LoopingCall(self._poll_for_history)
        self._polling.clock = process.reactor

    def start(self) -> None:
        """Start background polling, so that the history covers the time before an incident."""
        self._polling.start(STEP_SECONDS, now=False)

    def stop(self) -> None:
        """Stop background polling."""
        self._polling.stop()

    def speak_for(self, node: str, process: Any) -> None:
        """Poll from another node of the same machine. The history and the events stay."""
        self._view.node = node
        self._process = process

    def _poll_for_history(self) -> Deferred[None]:
        return self.cluster_json().addCallbacks(
            lambda body: None, lambda failure: self.log.failure("cannot poll the cluster", failure)
        )

    def cluster_json(self) -> Deferred[bytes]:
        """Return the cluster status as JSON. Concurrent requests share one poll."""
        return self._lock.run(self._fresh)

    async def _fresh(self) -> bytes:
        seconds = self._process.reactor.seconds
        if seconds() - self._polled_at >= POLL_SECONDS:
            cluster = await self._poll()
            self._body, self._polled_at = json.dumps(self._view.update(cluster)).encode(), seconds()
        return self._body

    def _poll(self) -> Deferred[ClusterStatus]:
        internals, node, reactor = self._process.internals(), self._view.node, self._process.reactor
        service = internals.service
        own: Status = {"node": node, "version": __version__, **service.counted(), **service.status()}
        poll = self._survey.poll_from
        return deferToThreadPool(
            reactor, reactor.getThreadPool(), poll, node, own, internals.managers, internals.servers
        )


def _file(name: str, content_type: bytes) -> Route:
    answer = Response(content_type, (PAGE / name).read_bytes())

    async def get() -> Response:
        return answer

    return get
