"""The laboratory's HTTP server, for browsers on this machine.

Cross-origin requests are rejected. Another site could not read the responses, but it could consume this machine's CPU.
"""

import json
import re
from pathlib import Path
from typing import Any

from twisted.web import http
from twisted.web.resource import Resource
from twisted.web.server import Request, Site

from madkv.monitor import port
from madkv.monitor.port import HEADERS, JSON, TEXT
from tools.lab.replayer import CONSTANTS, Replayer
from tools.lab.session import BadSession
from tools.sim.trace.page import TEMPLATE

PAGE = Path(__file__).with_name("page")
ICON = Path(port.__file__).with_name("page") / "icon.svg"
HTML, CSS, SCRIPT = (b"text/%b; charset=utf-8" % kind for kind in (b"html", b"css", b"javascript"))
FILES = {
    "/": (PAGE / "index.html", HTML),
    "/icon.svg": (ICON, b"image/svg+xml"),
    "/page.css": (PAGE / "page.css", CSS),
    "/story.css": (TEMPLATE / "page.css", CSS),
    "/diagram.js": (TEMPLATE / "diagram.js", SCRIPT),
    "/moment.js": (TEMPLATE / "moment.js", SCRIPT),
    "/ring.js": (PAGE / "ring.js", SCRIPT),
    "/keyboard.js": (PAGE / "keyboard.js", SCRIPT),
    "/panels.js": (PAGE / "panels.js", SCRIPT),
    "/links.js": (PAGE / "links.js", SCRIPT),
    "/files.js": (PAGE / "files.js", SCRIPT),
    "/backend.js": (PAGE / "backend.js", SCRIPT),
    "/page.js": (PAGE / "page.js", SCRIPT),
}
"""The static files. The base style sheet, the colours and the log table's heading are shared with trace pages."""
BODY_BYTES_MAX = 1 << 19
LOOPBACK_HOST = re.compile(rb"(localhost|127\.0\.0\.1|\[::1\])(:\d{1,5})?", re.IGNORECASE)
POLICY = b"content-security-policy"
RESPONSE_HEADERS = HEADERS | {
    POLICY: HEADERS[POLICY].replace(b"form-action 'none'", b"form-action 'self'"),
    b"referrer-policy": b"same-origin",  # Otherwise the browser posts a form with `Origin: null`.
}
TRACE_POLICY = b"default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; frame-ancestors 'none'"
"""The content security policy of a trace page, which is self-contained."""


class LabSite(Site):
    """The static files, and the Replayer that answers all other requests."""

    def __init__(self, initial_session: bytes) -> None:
        """`initial_session` is the session file that the page loads first, or `null` for a new session."""
        super().__init__(Resource(), requestFactory=_Request)
        self.pages = {path.encode(): (content_type, file.read_bytes()) for path, (file, content_type) in FILES.items()}
        self.pages[b"/opened"] = JSON, initial_session
        self.pages |= {f"/{name}".encode(): (JSON, json.dumps(value).encode()) for name, value in CONSTANTS.items()}
        self.replayer = Replayer()


class _Request(Request):
    """A request that is rejected if it is too large or may be cross-origin."""

    channel: Any
    _is_rejected = False

    def gotLength(self, length: int | None) -> None:
        """Reject a body of unknown or excessive length before it is buffered."""
        super().gotLength(0)
        if length is None or length > BODY_BYTES_MAX:
            self._is_rejected = True
            self.channel.transport.write(
                b"HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            )
            self.channel.loseConnection()

    def handleContentChunk(self, data: bytes) -> None:
        """Buffer a chunk of the body, unless the request was rejected."""
        if not self._is_rejected:
            super().handleContentChunk(data)

    def process(self) -> None:
        """Send the response."""
        if self._is_rejected:
            return
        for name, value in RESPONSE_HEADERS.items():
            self.setHeader(name, value)
        content_type, body = self._respond()
        self.setHeader(b"content-type", content_type)
        self.setHeader(b"content-length", b"%d" % len(body))
        self.write(body)
        self.finish()

    def _respond(self) -> tuple[bytes, bytes]:
        site: LabSite = self.channel.site
        hosts, origins = (self.requestHeaders.getRawHeaders(name, []) for name in (b"host", b"origin"))
        if len(hosts) != 1 or not LOOPBACK_HOST.fullmatch(hosts[0]) or origins not in ([], [b"http://" + hosts[0]]):
            self.setResponseCode(http.FORBIDDEN)
            return TEXT, b"open this page at http://127.0.0.1 or http://localhost"
        if self.method == b"GET" and self.path in site.pages:
            return site.pages[self.path]
        if self.method == b"POST":
            try:
                body = site.replayer.respond(self.path[1:].decode(errors="replace"), self._field)
            except BadSession as error:
                self.setResponseCode(http.BAD_REQUEST)
                return TEXT, str(error).encode()
            if body is not None and self.path == b"/story":
                self.setHeader(POLICY, TRACE_POLICY)
                return HTML, body.encode()
            if body is not None:
                return JSON, body.encode()
        return self._not_found()

    def _field(self, name: str) -> bytes:
        value: bytes = self.args.get(name.encode(), [b""])[0]
        return value

    def _not_found(self) -> tuple[bytes, bytes]:
        self.setResponseCode(http.NOT_FOUND)
        return TEXT, b"not found"
