"""What the page shows of a cluster, as JSON: groups and their nodes, rates since the look before, history and events.

All texts in it are data, and some come from other nodes. The page never uses them as markup.
"""

import time
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from madkv import __version__
from madkv.histogram import SECONDS, quantile
from madkv.node_id import NodeId, parse_node
from madkv.status import health
from madkv.status.query import Status
from madkv.status.survey import ClusterStatus

READS, WRITES = ("get", "scan"), ("put", "swap", "delete", "transact", "delete_range", "add")
STEP_SECONDS = 5.0
HISTORY_POINTS = 120
"""The length of the history, which has one point for each step."""
GAP_SECONDS = 15.0
"""If the last look is older than this, because the process was stopped for example, rates start again."""
EVENTS_SHOWN = 60
EARLY_SECONDS = 0.5
"""Looks are not exactly a step apart; one that is early by less than this counts."""
SAME_SECONDS = 4.0
"""Within this time several nodes report the same event."""

SHOWN = (
    *("role", "version", "term", "commit", "applied", "data_bytes", "log_bytes", "connections", "in_flight"),
    *("first", "last", "uptime"),
)
"""What the page gets of a node's status."""
Point = dict[str, Any]


class View:
    """Turns a series of looks into the content of the page."""

    def __init__(self, node: str) -> None:
        """Begin without history. `node` is the node whose page this is."""
        self._node = node
        self._place = parse_node(node).place  # the node may have another name if its group has one replica
        self._last: ClusterStatus | None = None
        self._marked: ClusterStatus | None = None
        """The look at the latest point of the history."""
        self._history: deque[Point] = deque(maxlen=HISTORY_POINTS)
        self._seen: deque[dict[str, Any]] = deque(maxlen=EVENTS_SHOWN)  # events that this node noticed by its looks

    def told(self, look: ClusterStatus) -> dict[str, Any]:
        """Return everything that the page shows, after one more look."""
        last, self._last = self._last, look
        if last is not None and look.at - last.at > GAP_SECONDS:
            last = self._marked = None
        now = time.time()
        if last is not None:
            self._note_changes(last, look, now)
        self._note_rates(look, now)
        partition_map = look.partition_map
        return {
            "here": self._node,
            "version": __version__,
            "at": round(now * 1000),
            "cluster": None if partition_map is None else partition_map.cluster,
            "epoch": None if partition_map is None else partition_map.epoch,
            "well": not look.ailments,
            "ailments": look.ailments,
            "warnings": look.warnings,
            "groups": [self._group(name, look, last) for name in _groups(look)],
            "history": list(self._history),
            "events": merged([*self._seen, *_events(look.statuses, now)]),
        }

    def _note_rates(self, look: ClusterStatus, now: float) -> None:
        """Add a point to the history if it is time for one."""
        since = self._marked
        if since is not None and look.at - since.at < STEP_SECONDS - EARLY_SECONDS:
            return
        self._marked = look
        if since is None:
            return
        rates = {}
        for name in _groups(look):
            statuses = health.group_of(look.statuses, name)
            rates[name] = [_rate(_counts(statuses, since, calls), since, look) for calls in (READS, WRITES)]
        self._history.append({"at": round(now * 1000), "rates": rates})

    # --- Groups and nodes -------------------------------------------------------------------------------------------

    def _group(self, name: str, look: ClusterStatus, last: ClusterStatus | None) -> dict[str, Any]:
        statuses = health.group_of(look.statuses, name)
        leader = health.leader_of(statuses)
        status = (statuses[leader] if leader is not None else None) or {}
        owned, in_short = _owned(name, look, in_short=False), _owned(name, look, in_short=True)
        reads, writes = (_counts(statuses, last, calls) for calls in (READS, WRITES))
        return {
            "group": name,
            "leader": None if leader is None else str(leader),
            "term": status.get("term"),
            "commit": status.get("commit"),
            "owns": owned,
            "owns_in_short": in_short,
            "voters": len(status.get("voters", ())),
            "reads_per_second": _rate(reads, last, look),
            "writes_per_second": _rate(writes, last, look),
            "reads_ms": _milliseconds(reads),
            "writes_ms": _milliseconds(writes),
            "nodes": [self._shown(node, statuses, look) for node in statuses],
        }

    def _shown(self, node: NodeId, group: dict[NodeId, Status | None], look: ClusterStatus) -> dict[str, Any]:
        first, last = ((group[node] or {}).get(name) for name in ("first", "last"))
        return health.facts_of(node, group, SHOWN) | {
            "here": node.place == self._place,
            "page": look.pages.get(node) or None,
            "log_entries": None if first is None or last is None else max(0, last - first + 1),
        }

    # --- Events -----------------------------------------------------------------------------------------------------

    def _note_changes(self, last: ClusterStatus, look: ClusterStatus, now: float) -> None:
        """Note which nodes stopped answering or answer again. There may be no peer left to report that."""
        for node, status in look.statuses.items():
            if node in last.statuses and (status is None) != (last.statuses[node] is None):
                self._seen.append(_event(now, node.group, "lost" if status is None else "back", str(node)))


def _groups(look: ClusterStatus) -> Iterable[str]:
    return dict.fromkeys(node.group for node in look.statuses)


def _rate(counts: list[int], since: ClusterStatus | None, look: ClusterStatus) -> float | None:
    """Return calls a second between two looks."""
    return None if since is None else round(sum(counts) / (look.at - since.at), 1)


def _owned(group: str, look: ClusterStatus, *, in_short: bool) -> str:
    """Return which keys a group owns, as `madkv status` prints it; empty for managers and without a partition map."""
    if group == "m" or look.partition_map is None:
        return ""
    return health.owners(look.partition_map, in_short=in_short)[int(group[1:])]


def _counts(statuses: Mapping[NodeId, Status | None], last: ClusterStatus | None, calls: Iterable[str]) -> list[int]:
    """Return the counts of the histogram of these calls' times since the last look; empty if they are not known."""
    total: list[int] = []
    for node, status in statuses.items():
        before = None if last is None else last.statuses.get(node)
        if status is None or before is None or status.get("uptime", 0.0) < before.get("uptime", 0.0):
            continue  # the node did not answer then, or has restarted since
        for name in calls:
            counts, were = status.get("calls", {}).get(name, []), before.get("calls", {}).get(name, [])
            if len(counts) == len(were) == len(SECONDS) + 1:
                total = [
                    sum(each) - were_ for *each, were_ in zip(total or [0] * len(counts), counts, were, strict=True)
                ]
    return total


def _milliseconds(counts: list[int]) -> list[float] | None:
    """Return the median and the 99th percentile of these calls' times, in milliseconds; None without calls."""
    found = [quantile(SECONDS, counts, share) for share in (0.5, 0.99)]
    return None if None in found else [round((each or 0.0) * 1000, 3) for each in found]


def _events(statuses: Mapping[NodeId, Status | None], now: float) -> list[dict[str, Any]]:
    """Return the events that all nodes report."""
    found = []
    for node, status in statuses.items():
        for said in (status or {}).get("events", ()):
            at = now - said["ago"]
            peer = "" if said.get("peer") is None else str(NodeId(node.partition, said["peer"]))
            match said.get("what"):
                case "leader" if said.get("leader") is None:
                    found.append(_event(at, node.group, "no leader", ""))
                case "leader":
                    leader = NodeId(node.partition, None if node.replica is None else said["leader"])
                    found.append(_event(at, node.group, "leader", str(leader), term=said["term"]))
                case "lost" | "back" as what:
                    found.append(_event(at, node.group, what, peer))
                case "snapshot begun" | "snapshot sent" | "snapshot given up" as what:
                    found.append(_event(at, node.group, what, peer, by=str(node)))
                case "snapshot installed" as what:
                    found.append(_event(at, node.group, what, str(node)))
    return found


def _event(at: float, group: str, what: str, node: str, **facts: Any) -> dict[str, Any]:
    return {"at": round(at * 1000), "group": group, "what": what, "node": node, **facts}


def merged(events: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return each event once, the latest first. Of several reports of one event the earliest counts."""
    kept: list[dict[str, Any]] = []
    latest: dict[tuple[Any, ...], int] = {}
    for event in sorted(events, key=lambda each: int(each["at"])):
        key = tuple(event[name] for name in ("group", "what", "node") if name in event), event.get("term")
        if key not in latest or (event["at"] - latest[key] > SAME_SECONDS * 1000 and "term" not in event):
            kept.append(event)
        latest[key] = event["at"]
    return kept[: -EVENTS_SHOWN - 1 : -1]
