"""`/healthz` and `/readyz`: whether a process is healthy and whether it serves clients, with the reasons if not."""

from typing import Any

from madkv.limits import READY_LAG_ENTRIES_MAX
from madkv.monitor.daemon import NodeInternals
from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX
from madkv.replica.interfaces import TICK_SECONDS


def unhealthy(inside: NodeInternals) -> list[str]:
    """Return what is wrong with the process itself.

    An answer proves that its reactor works, and a process whose disk has failed has ended. A slow disk is no reason to
    restart the process.
    """
    if inside.replica is None:
        return []
    ticks = inside.replica.core.stalled_ticks
    return [f"the disk has done nothing for {ticks * TICK_SECONDS:.1f} s"] if ticks > SLOW_TICKS_MAX else []


def not_ready(inside: NodeInternals) -> list[str]:
    """Return why clients should not use this node now."""
    if inside.replica is None:
        return ["it is starting, and waits for other nodes"]
    core, facts = inside.replica.core, inside.service.status()
    reasons = unhealthy(inside)
    if core.leader is None:
        reasons.append("it knows no leader of its group")
    elif core.led_term is None and core.elapsed >= ELECTION_TICKS:
        reasons.append(f"it has not heard of its leader for {core.elapsed * TICK_SECONDS:.1f} s")
    if not core.is_voter and not facts.get("standby"):
        reasons.append("its disk has no vote yet: it is catching up")
    elif (lag := core.lag_entries) > READY_LAG_ENTRIES_MAX:
        reasons.append(f"it is {lag:,} entries behind: it is catching up")
    if "ranges" in facts and not facts["ranges"]:
        reasons.append("its group owns no keys")
    if waiting := facts.get("waiting"):
        reasons.append(f"the cluster is waiting {waiting.removeprefix('waiting ')}")
    return reasons


def told(inside: NodeInternals, node: str, reasons: list[str]) -> dict[str, Any]:
    """Return the body of the answer to either probe."""
    facts = inside.service.status()
    names = ("role", "term", "leader", "commit", "applied")
    return {"node": node, "ok": not reasons, "reasons": reasons, **{name: facts.get(name) for name in names}}
