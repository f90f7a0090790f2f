"""The laboratory's HTTP server, for browsers on this machine.

The server is stateless: each request carries the whole session, and rewinding means sending a prefix of it. The last
run is cached only so that a session that extends it need not be replayed from the start.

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
from tools.lab.lab import Lab
from tools.lab.scenarios import SCENARIOS
from tools.lab.session import SECONDS_MAX, BadSession, Session, encode_session, read_session
from tools.lab.view import view_of
from tools.sim.trace.page import TEMPLATE, page_of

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
    "/page.js": (PAGE / "page.js", SCRIPT),
}
"""The static files. The base style sheet and the log table are shared with trace pages."""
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
    """The static files, and the cached last run."""

    def __init__(self, initial_session: bytes) -> None:
        """`initial_session` is the session file that the page loads first, or `null` for a new session."""
        super().__init__(Resource(), requestFactory=_Request)
        self.pages = {path.encode(): (content_type, file.read_bytes()) for path, (file, content_type) in FILES.items()}
        self.pages[b"/opened"] = JSON, initial_session
        self.pages[b"/scenarios"] = JSON, json.dumps({name: each.guide for name, each in SCENARIOS.items()}).encode()
        self._last: Lab | None = None

    def replay(self, session: Session) -> Lab:
        """Return the run at the end of a session, continuing the cached run if that is a prefix of it."""
        lab, self._last = self._last, None
        if lab is not None and session.continues(lab.session):
            lab.advance(session)
        else:
            lab = Lab(session)
        self._last = lab
        return lab


def trace_page(session: Session) -> str:
    """Return the trace of a session as a self-contained HTML page."""
    return page_of(Lab(session).finish(), f"Laboratory session with seed {session.seed}")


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
                return self._post(site)
            except BadSession as error:
                self.setResponseCode(http.BAD_REQUEST)
                return TEXT, str(error).encode()
        return self._not_found()

    def _post(self, site: LabSite) -> tuple[bytes, bytes]:
        match self.path:
            case b"/scenario" if scenario := SCENARIOS.get(self._field(b"name").decode(errors="replace")):
                return JSON, encode_session(scenario.prepare())
            case b"/story":
                page = trace_page(read_session(self._field(b"session")))
                self.setHeader(POLICY, TRACE_POLICY)
                return HTML, page.encode()
            case b"/view":
                lab = site.replay(read_session(self._field(b"session")))
            case b"/next-event" | b"/next-milestone":
                session, after = read_session(self._field(b"session")), self._field(b"after")
                if not re.fullmatch(rb"\d{1,6}", after) or int(after) > SECONDS_MAX * 1000:
                    raise BadSession(f"`after` must be an integer from 0 to {SECONDS_MAX * 1000}")
                lab = site.replay(session.until(int(after)))
                lab.seek(session, milestones_only=self.path == b"/next-milestone")
            case _:
                return self._not_found()
        return JSON, json.dumps(view_of(lab)).encode()

    def _field(self, name: bytes) -> bytes:
        value: bytes = self.args.get(name, [b""])[0]
        return value

    def _not_found(self) -> tuple[bytes, bytes]:
        self.setResponseCode(http.NOT_FOUND)
        return TEXT, b"not found"
