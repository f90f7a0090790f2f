"""Answers the page's requests, in the local server and in the static site's worker.

Each request carries the whole session, and rewinding means sending a prefix of it. The last run is cached only so that
a session that extends it need not be replayed from the start.
"""

import json
import re
from collections.abc import Callable

from madkv import __version__
from tools.lab.lab import Lab
from tools.lab.scenarios import SCENARIOS
from tools.lab.session import SECONDS_MAX, BadSession, Session, encode_session, read_session
from tools.lab.view import view_of
from tools.sim.trace.page import page_of

CONSTANTS = {"scenarios": {name: each.guide for name, each in SCENARIOS.items()}, "version": __version__}
"""What the page fetches when it loads."""


class Replayer:
    """Computes the state of sessions."""

    def __init__(self) -> None:
        self._last: Lab | None = None

    def respond(self, request: str, field: Callable[[str], bytes]) -> str | None:
        """Return the response: HTML for `story`, otherwise JSON, or None for an unknown request. Raises BadSession."""
        match request:
            case "scenario" if scenario := SCENARIOS.get(field("name").decode(errors="replace")):
                return encode_session(scenario.prepare()).decode()
            case "story":
                return trace_page(read_session(field("session")))
            case "view":
                lab = self.replay(read_session(field("session")))
            case "next-event" | "next-milestone":
                session, after = read_session(field("session")), field("after")
                if not re.fullmatch(rb"\d{1,6}", after) or int(after) > SECONDS_MAX * 1000:
                    raise BadSession(f"`after` must be an integer from 0 to {SECONDS_MAX * 1000}")
                lab = self.replay(session.until(int(after)))
                lab.seek(session, milestones_only=request == "next-milestone")
            case _:
                return None
        return json.dumps(view_of(lab))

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
