"""The statuses that one poll has collected, and look-ups in them. No I/O."""

from collections.abc import Collection, Mapping

from madkv.model.node_id import NodeId, is_node, parse_node
from madkv.model.status import SlotStatus, Status
from madkv.status.query import NoStatus, is_slow

Statuses = Mapping[NodeId, Status | None]
"""Each node's status, or None if it did not respond. Managers come first."""


class StatusMap(dict[NodeId, Status | None]):
    """Statuses, with the reasons why some are missing."""

    def __init__(self) -> None:
        super().__init__()
        self.faults: dict[NodeId, str] = {}
        """The reason why a node's status is None, such as "its certificate has expired".

        Nodes that simply did not respond have no entry.
        """
        self.slow: set[NodeId] = set()
        """The nodes without a status that have accepted the connection. They are not down, and may be serving."""
        self.is_forwarded = False
        """Whether the store was reached through a published or forwarded port, so that silent nodes may be running."""

    def add(self, node: NodeId, reported: Status | NoStatus | None) -> None:
        """Add a node's status, or the failure reason that `ask_status` returned."""
        self[node] = reported if isinstance(reported, dict) else None
        self.faults.pop(node, None)
        (self.slow.add if is_slow(reported) else self.slow.discard)(node)
        if isinstance(reported, NoStatus) and reported.why:
            self.faults[node] = reported.why

    def without(self, places: Collection[tuple[int, int]]) -> "StatusMap":
        """Return a copy that lacks the nodes at these places."""
        copy = StatusMap()
        copy |= {node: status for node, status in self.items() if node.place not in places}
        copy.faults = {node: fault for node, fault in self.faults.items() if node in copy}
        copy.slow, copy.is_forwarded = self.slow & copy.keys(), self.is_forwarded
        return copy


def groups_of(statuses: Statuses) -> list[str]:
    """Return the names of the groups, managers first."""
    return list(dict.fromkeys(node.group for node in statuses))


def group_of(statuses: Statuses, group: str) -> dict[NodeId, Status | None]:
    """Return the statuses of one group."""
    return {node: status for node, status in statuses.items() if node.group == group}


def leader_of(statuses: Statuses) -> NodeId | None:
    """Return the leader of a group. An isolated replica may still claim leadership, but with an earlier term."""
    leaders = [(status["term"], node) for node, status in statuses.items() if status and status.get("role") == "leader"]
    return max(leaders)[1] if leaders else None


def leader_status(group: Statuses) -> Status:
    """Return the status of a group's leader; empty if there is none."""
    leader = leader_of(group)
    return (group[leader] if leader else None) or {}


def known_leader(node: NodeId, statuses: Statuses) -> NodeId | None:
    """Return the group's leader according to this node."""
    leader = (statuses[node] or {}).get("leader")
    return None if leader is None else node_at(statuses, NodeId(node.partition, leader))


def furthest_of(statuses: Statuses, group: str) -> Status:
    """Return the status of the group's replica that has applied the most entries; empty if none is running."""
    running = [status for status in group_of(statuses, group).values() if status and "applied" in status]
    return max(running, key=lambda status: status["applied"], default=Status())


def node_at(statuses: Statuses, node: NodeId) -> NodeId:
    """Return the id under which `statuses` lists a node.

    A node that started as `s0` keeps that id when its group grows, although the managers then call it `s0.0`.
    """
    return next((each for each in statuses if each.place == node.place), node)


def lag_of(status: Status, group: Statuses) -> int | None:
    """Return how many entries a node is behind the leader of its group; None without a leader."""
    committed = leader_status(group).get("commit")
    return None if committed is None or "applied" not in status else max(0, committed - status["applied"])


def is_forwarded(statuses: Statuses) -> bool:
    """Return whether these statuses came through a published or forwarded port."""
    return isinstance(statuses, StatusMap) and statuses.is_forwarded


def is_hidden(statuses: Statuses, group: str) -> bool:
    """Return whether nothing is known about a group, because no published or forwarded port leads to it."""
    return is_forwarded(statuses) and not any(group_of(statuses, group).values())


def slow_nodes(statuses: Statuses) -> Collection[NodeId]:
    """Return the nodes that have accepted a connection, but not responded in time."""
    return statuses.slow if isinstance(statuses, StatusMap) else ()


def leading_manager(statuses: Statuses) -> Status:
    """Return the status of the managers' leader; empty if there is none."""
    return leader_status(group_of(statuses, "m"))


def slots_of(statuses: Statuses) -> dict[str, SlotStatus]:
    """Return each node's disk id, state and address according to the managers' leader."""
    return leading_manager(statuses).get("nodes", {})


def newest_slots(statuses: Statuses) -> dict[tuple[int, int], SlotStatus]:
    """Return the slots, keyed by `NodeId.place`, from the manager with the highest applied index. Needs no leader."""
    return {parse_node(name).place: slot for name, slot in _newest_manager(statuses).get("nodes", {}).items()}


def _newest_manager(statuses: Statuses) -> Status:
    managers = [status for status in group_of(statuses, "m").values() if status and status.get("nodes")]
    return max(managers, key=lambda status: status["applied"], default=Status())


def recorded_zones(statuses: Statuses) -> dict[int, str]:
    """Return the labels that the managers have recorded, by machine number. Needs no leader."""
    return {int(number): zone for number, zone in _newest_manager(statuses).get("zones", {}).items()}


def zones_of(statuses: Statuses) -> dict[int, str]:
    """Return each labelled machine's zone: the one that it reports, or the recorded one if it is silent."""
    zones = recorded_zones(statuses)
    for node, status in group_of(statuses, "m").items():
        if status and status.get("machine"):
            zones[node.place[1]] = status.get("zone", "")
    return {number: zone for number, zone in zones.items() if zone}


def slot_state(statuses: Statuses, node: NodeId) -> str | None:
    """Return the state of a node's slot, such as `registered` or `vacant`; None if the managers have no leader."""
    for name, slot in slots_of(statuses).items():
        if parse_node(name).place == node.place:
            return slot["state"]
    return None


def levels_of(statuses: Statuses) -> dict[str, int]:
    """Return the format level of each group; 0 if none of its nodes responds."""
    found: dict[str, int] = {}
    for node, status in statuses.items():
        level = 0 if status is None else status.get("level", 1)
        found[node.group] = max(level, found.get(node.group, 0))
    return found


def expiring_keys(statuses: Statuses) -> dict[str, tuple[int, int]]:
    """Return the number of keys with a TTL and its limit, for each partition that has such keys."""
    groups = {group: furthest_of(statuses, group) for group in groups_of(statuses)}
    return {
        group: (status["expiring_keys"], status["expiring_keys_max"])
        for group, status in groups.items()
        if status.get("expiring_keys") and status.get("expiring_keys_max")
    }


def last_backup(statuses: Statuses) -> int | None:
    """Return the Unix time of the last backup that any server knows of."""
    return max((status.get("last_backup", 0) for status in statuses.values() if status), default=0) or None


def name_in(status: Status, cluster: str) -> NodeId | None:
    """Return the node that a status came from; None if it is known to belong to another cluster."""
    is_ours = not cluster or status.get("cluster", "") in ("", cluster)
    return parse_node(name) if is_ours and is_node(name := str(status.get("node"))) else None


def statuses_by_node(places: Collection[tuple[NodeId, Status | NoStatus]], cluster: str) -> StatusMap:
    """Map each response to the node that actually sent it, rather than the node expected at that address.

    The two differ if the managers' --servers list was in the wrong order at bootstrap. A server then responds at
    another server's address, and this is noted in its status.
    """
    nodes = {node.place: node for node, _ in places}
    answers: dict[tuple[int, int], Status | NoStatus] = {}
    for node, answer in places:
        if isinstance(answer, NoStatus):
            # A manager may be listed without its address too.
            if answers.setdefault(node.place, answer) == NoStatus() and is_slow(answer):
                answers[node.place] = answer
        elif (other := name_in(answer, cluster)) is None:
            answers.setdefault(node.place, NoStatus())
        elif other.place in nodes and (other.partition is None) == (node.partition is None):
            nodes[other.place] = other
            known = answers.get(other.place)
            answers[other.place] = status = known if isinstance(known, dict) else answer
            if other.place != node.place:
                answers[other.place] = status | {"at_addresses_of": (*other_addresses(status), node)}
    seen = StatusMap()
    for place, node in sorted(nodes.items()):
        seen.add(node, answers.get(place))
    return seen


def other_addresses(status: Status) -> tuple[NodeId, ...]:
    """Return the other servers whose addresses this server responded at."""
    return status.get("at_addresses_of", ())
