"""Serve the page with synthetic data: `python -m tests.monitor.crafted SCENE [PATH]`. PATH simulates a proxy prefix.

In scene `evil`, every string attempts markup injection. `certificates` is a healthy cluster with expiring certificates,
and `down` has lost two nodes of a partition.
"""

import json
import math
import sys
from functools import partial
from typing import Any

from twisted.internet import reactor

from madkv.levels import LATEST
from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from madkv.model.status import Status
from madkv.monitor.port import JSON, Response, Site
from madkv.monitor.service import FILES, _file
from madkv.monitor.view import HISTORY_POINTS, STEP_SECONDS, View
from madkv.status import health
from madkv.status.survey import ClusterStatus
from madkv.status.warnings import warnings as warnings_of

EVIL = "<img src=x onerror=\"document.body.dataset.evil='yes'\"><script>document.body.dataset.evil='yes'</script>&amp;"
EVENTS = ("leader", "no leader", "lost", "back", "snapshot begun", "snapshot sent", "snapshot given up", EVIL)


def evil() -> dict[str, Any]:
    """Return a view with EVIL in every string field."""
    node = {"node": EVIL, "here": False, "answers": True, "role": EVIL, "leader": EVIL, "lag": 1, "log_entries": 1}
    node |= {"applied": 1, "data_bytes": 1, "log_bytes": 1, "uptime": 1, "connections": 1, "version": EVIL}
    node |= {"page": f"javascript:document.body.dataset.evil='yes'//{EVIL}"}
    group = {"leader": EVIL, "term": 1, "owns": EVIL, "owns_in_short": "", "nodes": [node]}
    group |= {"reads_per_second": 1, "writes_per_second": 1, "reads_ms": [1, 2], "writes_ms": None}
    return {
        "here": EVIL,
        "at": 1000,
        "cluster": EVIL,
        "well": False,
        "ailments": [EVIL],
        "warnings": [EVIL],
        "spread": [EVIL],
        "machines": [{"number": 0, "address": EVIL, "nodes": [EVIL], "answers": True, "votes": True}],
        "survives": 0,
        "zones": [{"zone": EVIL, "machines": [0]}],
        "groups": [group | {"group": name} for name in ("m", "s0", EVIL)],
        "history": [{"at": 500, "rates": {"s0": [1, 2]}}],
        "events": [{"at": 500, "group": EVIL, "what": what, "node": EVIL, "by": EVIL, "term": 1} for what in EVENTS],
    }


def cluster(days: int = 300, down: tuple[NodeId, ...] = ()) -> dict[str, Any]:
    """Return a view of nine nodes whose certificates expire in `days`, with the nodes in `down` unreachable."""
    statuses: dict[NodeId, Status | None] = {}
    for partition in (None, 0, 1):
        for replica in range(3):
            facts = {"role": "follower" if replica else "leader", "term": 2, "leader": 0, "commit": 120_000 + replica}
            facts |= {"applied": 120_000, "data_bytes": 9 << 20, "log_bytes": 1 << 20, "first": 1, "last": 120_000}
            facts |= {"uptime": 90_000.0, "connections": 4, "version": "0.12.0", "http": f"127.0.0.1:{9100 + replica}"}
            facts |= {"certificate_days": days, "certificate_due": days < 30, "voters": ["0/a", "1/b", "2/c"]}
            facts |= {"certificate_seconds": days * 86_400, "known_level": LATEST}
            facts["events"] = [{"ago": 4000.0 + 900 * replica, "what": "snapshot installed"}]
            node = NodeId(partition, replica)
            statuses[node] = None if node in down else facts
            if partition is not None and NodeId(partition, 0) in down and node not in down:
                facts |= {"role": "candidate", "leader": None}
                facts["events"] += [{"ago": 9.0, "what": "leader", "leader": None, "term": 3}]
                facts["events"] += [{"ago": 8.0, "what": "lost", "peer": each.replica} for each in down]
    partition_map = PartitionMap(
        3,
        "c0ffee0123456789",
        [b"", *(b"%d" % n for n in range(9)), b"k"],
        [0] + [1, 0] * 5,
        [[("h", 1)] * 3, [("h", 2)] * 3],
    )
    pages = {node: f"http://127.0.0.1:{9100 + node.place[1]}/" for node, status in statuses.items() if status}
    ailments, warnings = health.ailments(statuses, partition_map), warnings_of(statuses)
    found = View("m.0").update(ClusterStatus(0.0, statuses, partition_map, ailments, warnings, pages))
    for number in range(HISTORY_POINTS):
        calls = round(800 + 300 * math.sin(number / 9), 1)
        at = found["at"] - round((HISTORY_POINTS - 1 - number) * STEP_SECONDS * 1000)
        is_down = bool(down) and number > HISTORY_POINTS - 4
        rates = {"m": [0, 0], "s0": [0, 0] if is_down else [calls, calls], "s1": [calls / 2, calls]}
        found["history"].append({"at": at, "rates": rates})
    for group in found["groups"]:
        group["reads_per_second"], group["writes_per_second"] = found["history"][-1]["rates"][group["group"]]
        group["reads_ms"], group["writes_ms"] = [0.4, 2.1], [3.1, 9.7]
    return found


SCENES = {
    "evil": evil,
    "certificates": partial(cluster, days=19),
    "down": partial(cluster, down=(NodeId(0, 0), NodeId(0, 2))),
}


def main(scene: str, path: str = "") -> None:
    async def answer() -> Response:
        return Response(JSON, json.dumps(SCENES[scene]()).encode())

    network: Any = reactor
    routes = {path.encode() + name: _file(*file) for name, file in FILES.items()}
    routes[path.encode() + b"/cluster.json"] = answer
    port = network.listenTCP(0, Site(network, routes), interface="127.0.0.1")
    url = f"http://127.0.0.1:{port.getHost().port}{path}/"
    network.callWhenRunning(partial(print, url, flush=True))
    network.run()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
