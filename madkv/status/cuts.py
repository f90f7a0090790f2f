"""Finds the cuts in a cluster: running nodes that cannot connect to each other. No I/O.

Each node reports the peers to which it has no connection.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from madkv.model.node_id import NodeId
from madkv.model.status import Status
from madkv.status.statuses import Statuses, group_of, groups_of

CUT_SECONDS = 10
"""A connection between two running nodes that is missing for this long is a cut. A node retries every second."""


class Cut(NamedTuple):
    """A node, and a member of its group to which it cannot connect."""

    source: NodeId
    target: NodeId


def cuts_in(group: Statuses) -> list[Cut]:
    """Return the cuts among the members of one group."""
    running = {node: status for node, status in group.items() if status and _is_running(status)}
    return [
        Cut(source, target)
        for source, status in running.items()
        for target, peer in running.items()
        if _lacks_connection(status, target.place[1], peer)
    ]


def _lacks_connection(status: Status, number: int, peer: Status) -> bool:
    """A connection that has not worked since either end started counts at once, as a reboot may have brought a cut."""
    seconds = status.get("unreached_seconds", {}).get(str(number))  # rounded down
    is_lasting = seconds is not None and (seconds >= CUT_SECONDS or seconds + 1 > peer.get("uptime", inf))
    return is_lasting or number in status.get("awaited_peers", ())


def _is_running(status: Status) -> bool:
    """A node that responded late may have been paused until now, and its peers may have been asked before that."""
    return status.get("role") != "starting" and not status.get("was_slow")


def cut_problems(statuses: Statuses, machines: Mapping[str, str]) -> Iterator[str]:
    """Yield one line for each pair of machines, or of separate daemons, with a cut between them.

    `machines` maps the name of each node that a machine runs to that machine's address.
    """

    def name_of(node: NodeId) -> str:
        return machines.get(str(node)) or str(node)  # A machine that was just removed has no address.

    cut_groups: dict[tuple[str, str], set[str]] = defaultdict(set)
    started = {name_of(node) for node, status in statuses.items() if (status or {}).get("uptime", inf) < CUT_SECONDS}
    for group in groups_of(statuses):
        for source, target in cuts_in(group_of(statuses, group)):
            cut_groups[name_of(source), name_of(target)].add(group)
    hosted: dict[str, set[str]] = defaultdict(set)
    for node in statuses:
        hosted[name_of(node)].add(node.group)
    for (one, other), groups in sorted(cut_groups.items()):
        is_early = one in started or other in started
        if (other, one) not in cut_groups:
            line = f"{one} {'has yet to' if is_early else 'cannot'} connect to {other}"
        elif one < other:
            line = f"{one} and {other} {'have yet to' if is_early else 'cannot'} connect to each other"
            groups = groups | cut_groups[other, one]
        else:
            continue
        if groups != hosted[one] & hosted[other]:  # With `--partitions`, each group has its own port.
            line += f" in {', '.join(group for group in groups_of(statuses) if group in groups)}"
        yield line if is_early else f"{line}: check the firewalls and routes between them, and see their logs"
