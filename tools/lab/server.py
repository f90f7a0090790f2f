"""Serves the page of the laboratory to browsers on this machine.

A request to run something contains the whole session, so going back is the same as asking for less of it, and the
server needs no state of its own. It keeps the last laboratory only to go on from there.

Only pages of this server may ask: others cannot read the answers, and would make this machine work for them.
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
from tools.lab.session import BadSession, Session, read_session
from tools.lab.view import view_of
from tools.trace.page import TEMPLATE, page_of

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
    "/page.js": (PAGE / "page.js", SCRIPT),
}
"""The page, which has some parts of story pages."""
BODY_BYTES_MAX = 1 << 19
HERE = re.compile(rb"(localhost|127\.0\.0\.1|\[::1\])(:\d{1,5})?", re.IGNORECASE)
POLICY = b"content-security-policy"
ALLOWED = HEADERS | {
    POLICY: HEADERS[POLICY].replace(b"form-action 'none'", b"form-action 'self'"),
    b"referrer-policy": b"same-origin",  # Otherwise a form does not say where it comes from.
}
INLINE = b"default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; frame-ancestors 'none'"
"""What a story page may load: nothing but what is in it."""


class Laboratory(Site):
    """The site, and the last laboratory that it has run."""

    def __init__(self, opened: bytes) -> None:
        """The page begins with the session `opened`, which is JSON, or with a new one if that is null."""
        super().__init__(Resource(), requestFactory=_Request)
        self.pages = {path.encode(): (content_type, file.read_bytes()) for path, (file, content_type) in FILES.items()}
        self.pages[b"/opened"] = JSON, opened
        self._last: Lab | None = None

    def view(self, session: Session) -> str:
        """Return what the page shows at the end of a session. If it continues the last one, only the rest runs."""
        lab, self._last = self._last, None
        if lab is not None and session.continues(lab.session):
            lab.go_on(session)
        else:
            lab = Lab(session)
        self._last = lab
        return json.dumps(view_of(lab))


def story_of(session: Session) -> str:
    """Return the story page of a session."""
    return page_of(Lab(session).end(), f"A session of the laboratory, with seed {session.seed}")


class _Request(Request):
    """One request. It is refused if it is too large, or if another website may have sent it."""

    channel: Any
    _is_refused = False

    def gotLength(self, length: int | None) -> None:
        """Refuse a body without a length, or with too much of it, before it arrives."""
        super().gotLength(0)
        if length is None or length > BODY_BYTES_MAX:
            self._is_refused = True
            self.channel.transport.write(
                b"HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            )
            self.channel.loseConnection()

    def handleContentChunk(self, data: bytes) -> None:
        """Keep a part of a body, unless it was refused."""
        if not self._is_refused:
            super().handleContentChunk(data)

    def process(self) -> None:
        """Answer the request."""
        if self._is_refused:
            return
        for name, value in ALLOWED.items():
            self.setHeader(name, value)
        content_type, body = self._answer()
        self.setHeader(b"content-type", content_type)
        self.setHeader(b"content-length", b"%d" % len(body))
        self.write(body)
        self.finish()

    def _answer(self) -> tuple[bytes, bytes]:
        site: Laboratory = self.channel.site
        hosts, origins = (self.requestHeaders.getRawHeaders(name, []) for name in (b"host", b"origin"))
        if len(hosts) != 1 or not HERE.fullmatch(hosts[0]) or origins not in ([], [b"http://" + hosts[0]]):
            self.setResponseCode(http.FORBIDDEN)
            return TEXT, b"open this page at http://127.0.0.1 or http://localhost"
        if self.method == b"GET" and self.path in site.pages:
            return site.pages[self.path]
        if self.method != b"POST" or self.path not in (b"/view", b"/story"):
            self.setResponseCode(http.NOT_FOUND)
            return TEXT, b"there is nothing here"
        try:
            session = read_session(self.args.get(b"session", [b""])[0])
            if self.path == b"/view":
                return JSON, site.view(session).encode()
            self.setHeader(POLICY, INLINE)
            return HTML, story_of(session).encode()
        except BadSession as error:
            self.setResponseCode(http.BAD_REQUEST)
            return TEXT, str(error).encode()
