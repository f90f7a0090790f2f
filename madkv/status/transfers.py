"""Describes the snapshots in transfer, as their senders report them. No I/O."""

from madkv.model.node_id import NodeId
from madkv.model.status import Transfer
from madkv.model.wording import size
from madkv.status.machines import is_partitioned
from madkv.status.statuses import Statuses, group_of, leader_status
from madkv.tls import span


def transfer_to(node: NodeId, statuses: Statuses) -> Transfer | None:
    """Return the progress of the snapshot that a node is receiving, if its leader reports one."""
    status = leader_status(group_of(statuses, node.group))
    return status.get("transfers", {}).get(str(node.place[1]))


def transfer_lines(statuses: Statuses) -> list[str]:
    """Return a line for each transfer, also if its receiver is not listed yet, and one line for those that wait."""
    transfers = [
        (f"{node.group}.{replica}", replica, transfer)
        for node, status in statuses.items()
        for replica, transfer in (status or {}).get("transfers", {}).items()
    ]
    busy = {replica for _, replica, transfer in transfers if transfer["sent_bytes"]}
    if is_partitioned(statuses):  # Each replica has a process of its own, and waits for no other.
        busy = set()
    waiting = [name for name, replica, transfer in transfers if replica in busy and not transfer["sent_bytes"]]
    lines = [f"{name} is receiving a snapshot: {describe(each)}" for name, _, each in transfers if name not in waiting]
    if waiting:
        lines.append(f"waiting for a snapshot, because a machine receives one at a time: {' '.join(waiting)}")
    return lines


def describe(transfer: Transfer) -> str:
    """Return a phrase such as `40% of about 2.0 GiB, 30.0 MiB/s, about 41 s left`."""
    done = f"{transfer['percent']}% of about {size(transfer['total_bytes'])}"
    rate = transfer["bytes_per_second"]
    seconds = transfer["remaining_seconds"]
    if transfer["preloading"]:
        return f"{done}, slowly until the leader has read its file into memory"
    if rate is None:
        return done
    if seconds is None:
        return f"{done}, no progress at the moment"
    left = f"{seconds} s" if seconds < 120 else span(seconds)
    return f"{done}, {size(rate)}/s, about {left} left"
