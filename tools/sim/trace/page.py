"""Renders a trace as a self-contained HTML file."""

import html
import json
import re
from bisect import bisect_left
from collections.abc import Hashable
from pathlib import Path
from typing import Any

from tools.sim.trace.events import Arrow, Call, Event, Kind, State, Trace, Violation

TEMPLATE = Path(__file__).with_name("template")
SCRIPTS = ("data.js", "diagram.js", "moment.js", "page.js")


def script_of_pages() -> str:
    """Return the text of the script element, which is the same in every page."""
    return "".join((TEMPLATE / name).read_text() for name in SCRIPTS)


def page_of(trace: Trace, title: str) -> str:
    """Return the page. User data is escaped, so it cannot close the enclosing element."""
    parts = {
        "title": html.escape(title),
        "style": (TEMPLATE / "page.css").read_text(),
        "script": script_of_pages(),
        "trace": json.dumps(_data(trace, title), ensure_ascii=False, separators=(",", ":")).replace("<", "\\u003c"),
    }
    return re.sub(r"{(title|style|script|trace)}", lambda place: parts[place[1]], (TEMPLATE / "page.html").read_text())


class _Numbers(dict[Hashable, int]):
    """Interns values: numbers them in order of first use."""

    def __missing__(self, key: Hashable) -> int:
        self[key] = len(self)
        return self[key]


def _data(trace: Trace, title: str) -> dict[str, Any]:
    """Return the data for data.js. Times are in microseconds, and references are list positions."""
    lanes = {lane: number for number, lane in enumerate(trace.lanes)}
    events = {event: number for number, event in enumerate(trace.events)}
    arrows = {arrow: number for number, arrow in enumerate(trace.arrows)}
    kinds = {kind: number for number, kind in enumerate(Kind)}
    texts, roles, entries = _Numbers(), _Numbers(), _Numbers()

    def event(each: Event) -> list[int]:
        lane = -1 if each.lane is None else lanes[each.lane]
        source = -1 if each.source is None else arrows[each.source]
        return [each.at_ns // 1000, lane, kinds[each.kind], texts[each.text], source]

    def arrow(each: Arrow) -> list[Any]:
        return [events[each.sent], lanes[each.to], [events[arrival] for arrival in each.arrivals]]

    def first_event(each: State) -> int:
        if each.since is None:
            return bisect_left(trace.events, each.at_ns, key=lambda event: event.at_ns)
        return events.get(each.since, len(events))  # The trace may have been truncated before it.

    def state(each: State) -> list[Any]:
        log = [entries[entry.index, entry.term, entry.text] for entry in each.log]
        indexes = [each.commit_index, each.stable_index, each.first_index, each.last_index]
        pairs = [[texts[key], -1 if value is None else texts[value]] for key, value in each.pairs]
        waits = [texts[text] for text in each.waits]
        head = [first_event(each), lanes[each.lane], roles[each.role], each.term, each.voted_for]
        return [*head, *indexes, log, pairs, waits]

    def call(each: Call) -> list[Any]:
        ends_ns = each.answered_ns or _next_call_ns(trace, each)
        return [lanes[each.lane], each.called_ns // 1000, ends_ns // 1000, each.answered_ns is not None, each.text]

    return {
        "title": title,
        "lanes": [[lane.name, lane.group] for lane in trace.lanes],
        "kinds": [kind.value for kind in Kind],
        "events": list(map(event, trace.events)),
        "arrows": list(map(arrow, trace.arrows)),
        "states": list(map(state, trace.states)),
        "calls": list(map(call, trace.calls)),
        "violation": None if trace.violation is None else _violation_data(trace.violation, events),
        "texts": list(texts),
        "roles": list(roles),
        "entries": list(entries),
    }


def _violation_data(violation: Violation, events: dict[Event, int]) -> dict[str, Any]:
    return {
        "guarantee": violation.guarantee,
        "reasons": violation.reasons,
        "chain": [events[event] for event in violation.chain],
    }


def _next_call_ns(trace: Trace, call: Call) -> int:
    """Return when a client moved on from a call whose outcome it never learnt."""
    later = (each.called_ns for each in trace.calls if each.lane is call.lane and each.called_ns > call.called_ns)
    return min(later, default=trace.events[-1].at_ns)
