"""`madkv remove`: removes a lost or unneeded machine from a `madkv start` store.

The managers commit the decision as one log entry, and each group's leader then changes its membership step by step. The
command only observes those steps, so it is safe to interrupt.
"""

import time
from collections.abc import Mapping

from madkv.addresses import parse_address, show_address
from madkv.console import Progress, run, tell
from madkv.errors import ClusterUnreachable, MadKVError
from madkv.node_id import NodeId, parse_node
from madkv.operate.groups import LEADERLESS_SECONDS_MAX, POLL_SECONDS, Groups
from madkv.partitions import MANAGERS
from madkv.status.health import group_of, leader_of, slot_state, slots_of, spare_machines, why_needed
from madkv.status.survey import ClusterStatus, survey_cluster
from madkv.wire import codec
from madkv.wire.boxes import field


def remove(address: str, managers: str) -> int:
    """Remove the machine at this address. `managers` is any machine of its store. Return the exit status."""

    def work() -> str:
        gone = show_address(parse_address(address))
        groups = Groups(managers)
        slots = {parse_node(name): slot for name, slot in slots_of(groups.cluster_status.statuses).items()}
        if not slots:
            raise ClusterUnreachable("no manager leads: try again")
        disks = {node: slot["disk"] for node, slot in slots.items() if slot["address"] == gone}
        others = sorted({slot["address"] for slot in slots.values()} - {"", gone})
        if not disks:
            raise MadKVError(f"no machine of this store is at {gone}. It has {', '.join(others)}")
        first = next(iter(disks))
        if any(node.replica == first.replica and node not in disks for node in slots):
            raise MadKVError(
                f"{first} at {gone} runs as a process of its own, and cannot be removed. If its disk is lost: "
                f"`madkv replace-disk {first} --managers …`, then start it on an empty directory"
            )
        for node in disks:
            if needed := why_needed(node, group_of(groups.cluster_status.statuses, node.group)):
                raise MadKVError(f"group {node.group} needs {node}: {needed}")
        groups.call(MANAGERS, codec.REMOVE, field(b"disk", bytes.fromhex(disks[first])))
        return f"{gone} is removed; {_left(_await_reconfiguration(','.join(others), disks))}"

    return run("remove", work)


def _await_reconfiguration(others: str, disks: Mapping[NodeId, str]) -> ClusterStatus | None:
    """Wait until all groups are reconfigured or the time is up, and return the remaining machines' status.

    Return None if they do not respond.
    """
    deadline, progress, cluster = time.monotonic() + LEADERLESS_SECONDS_MAX, Progress(), None
    while time.monotonic() < deadline:
        try:
            cluster = survey_cluster(others, require_all=False)
            waiting = [node.group for node, disk in disks.items() if not _is_reconfigured(cluster, node, disk)]
        except MadKVError:
            waiting = ["m"]
        if not waiting:
            break
        if progress.is_due():
            tell(f"removed; waiting until the votes have changed in {', '.join(waiting)}")
        time.sleep(POLL_SECONDS)  # The leaders reconfigure in the background, and send no notification.
    return cluster


def _is_reconfigured(cluster: ClusterStatus, gone: NodeId, disk: str) -> bool:
    """Return whether a node's group is fully reconfigured without it, which leaves an odd number of voters.

    An even number is final too if another machine died just before its promotion. The voters then change when that
    machine is removed.
    """
    group = group_of(cluster.statuses, gone.group)
    leader = leader_of(group)
    status = (group[leader] if leader else None) or {}
    voters, member = status.get("voters", []), f"{gone.replica or 0}/{disk[:4]}"
    died = any(slot_state(cluster.statuses, node) == "catching up" for node, status in group.items() if status is None)
    is_without = bool(voters) and member not in (*voters, *status.get("learners", []))
    return is_without and (len(voters) % 2 == 1 or died)


def _left(cluster: ClusterStatus | None) -> str:
    count = len({node.replica or 0 for node in cluster.statuses}) if cluster else 0
    spare = spare_machines(cluster.statuses) if cluster else None
    if cluster is None or spare is None:
        return "the others have no leader yet: see `madkv status`"
    if count == 1:
        return "1 machine is left"
    survive = f"the loss of {spare}" if spare > 0 else f"no loss{': add one' * (count == 2)}"
    return f"{count} machines are left, which survive {survive}"
