"""A rolling restart of a local cluster, while clients keep using it."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from madkv.errors import MadKVError
from madkv.model.node_id import NodeId
from madkv.operate.admin import transfer_to
from madkv.operate.admin_client import AdminClient
from madkv.trial_cluster.cluster import Cluster, ClusterError

Say = Callable[[str], object]


def restart_all(
    cluster: Cluster,
    say: Say,
    held: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Restart every node without failing any client call.

    Each group's leader is restarted last, after transferring its leadership.

    A node is restarted only once all nodes in its group respond, follow the same leader, and have applied the committed
    entries. Raises ClusterError if that takes too long, or if a node ignores SIGTERM. Each restart runs inside the
    context manager `held`.
    """
    for group in cluster.shape.groups:
        nodes = cluster.shape.nodes(group)
        done: list[NodeId] = []
        while left := [node for node in nodes if node not in done]:
            cluster.wait_until_caught_up(*nodes)
            leader = cluster.leader(group)
            node = next((each for each in left if each != leader), left[0])
            began_ns = time.monotonic_ns()
            if node == leader and len(nodes) > 1:
                # Prefer a node that has already been restarted, so that leadership moves only once.
                to = done[-1] if done else next(each for each in nodes if each != leader)
                say(f"{to} leads group {group} in term {_transfer_leader(cluster, to)}")
            with held():
                _restart(cluster, node)
            cluster.wait_until_caught_up(node)
            say(f"{node} restarted; it has caught up after {(time.monotonic_ns() - began_ns) / 1e9:.2f} s")
            done.append(node)


def _transfer_leader(cluster: Cluster, to: NodeId) -> int:
    try:
        return transfer_to(to, AdminClient(cluster.address, cluster.operator))
    except MadKVError as error:
        raise ClusterError(f"{to} does not take over: {error}") from None


def _restart(cluster: Cluster, node: NodeId) -> None:
    is_graceful = cluster.terminate(node)
    cluster.start(node)
    if not is_graceful:
        raise ClusterError(f"{node} did not end after SIGTERM, and was killed; it is started again")
