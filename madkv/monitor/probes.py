"""`/healthz` and `/readyz`: the liveness and readiness probes, with the reasons for a failure."""

from collections.abc import Callable, Sequence
from typing import Any

from madkv.limits import READY_LAG_ENTRIES_MAX
from madkv.monitor.daemon import NodeInternals
from madkv.node_id import NodeId, parse_node
from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX
from madkv.replica.interfaces import TICK_SECONDS


def unhealthy(internals: NodeInternals) -> list[str]:
    """Return the reasons why the process itself is unhealthy.

    Only a stalled disk needs checking: any response proves that the reactor is running, and a disk failure makes the
    process exit. A disk that is merely slow does not justify a restart.
    """
    if internals.replica is None:
        return []
    ticks = internals.replica.core.stalled_ticks
    return [f"the disk has done nothing for {ticks * TICK_SECONDS:.1f} s"] if ticks > SLOW_TICKS_MAX else []


def not_ready(internals: NodeInternals) -> list[str]:
    """Return the reasons why this node is not ready to serve clients."""
    if internals.replica is None:
        return ["it is starting, and waits for other nodes"]
    core, status = internals.replica.core, internals.service.status()
    reasons = unhealthy(internals)
    if core.leader is None:
        reasons.append("it knows no leader of its group")
    elif core.led_term is None and core.elapsed >= ELECTION_TICKS:
        reasons.append(f"it has not heard of its leader for {core.elapsed * TICK_SECONDS:.1f} s")
    if not core.is_voter and not status.get("standby"):
        reasons.append("its disk has no vote yet: it is catching up")
    elif (lag := core.lag_entries) > READY_LAG_ENTRIES_MAX:
        reasons.append(f"it is {lag:,} entries behind: it is catching up")
    if "ranges" in status and not status["ranges"]:
        reasons.append("its group owns no keys")
    if waiting := status.get("waiting"):
        reasons.append(f"the cluster is waiting {waiting.removeprefix('waiting ')}")
    return reasons


def process_unhealthy(nodes: Sequence[NodeInternals]) -> list[str]:
    """Return the reasons why any node in a process is unhealthy."""
    return _of_each(nodes, unhealthy)


def process_not_ready(nodes: Sequence[NodeInternals]) -> list[str]:
    """Return the reasons why a process is not ready. A machine is ready once all of its servers are.

    Its manager only has to be healthy, because servers keep serving while the managers have no leader.
    """
    first, *others = nodes
    reasons = _of_each(
        nodes, lambda node: (unhealthy if node is not first and _id(node).group == "m" else not_ready)(node)
    )
    running = {_id(node).place for node in nodes}
    for node in others:
        for slot in map(parse_node, node.service.status().get("nodes", ())):
            if slot.place[1] == _id(node).place[1] and slot.place not in running:
                reasons.append(f"it runs without {slot}, whose directory is missing")
    return reasons


def _id(node: NodeInternals) -> NodeId:
    return parse_node(node.service.node.decode())


def _of_each(nodes: Sequence[NodeInternals], reasons_of: Callable[[NodeInternals], list[str]]) -> list[str]:
    """Collect the nodes' reasons, each prefixed with its node id. The first node's id is already in the response."""
    first, *others = nodes
    return [*reasons_of(first), *(f"{_id(node)}: {reason}" for node in others for reason in reasons_of(node))]


def probe_body(internals: NodeInternals, node: str, reasons: list[str]) -> dict[str, Any]:
    """Return the response body of either probe."""
    status = internals.service.status()
    names = ("role", "term", "leader", "commit", "applied")
    return {"node": node, "ok": not reasons, "reasons": reasons, **{name: status.get(name) for name in names}}
