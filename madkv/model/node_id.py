"""Node ids: `m`, `s0`, `s1`, … in unreplicated groups, and `m.0`, `s1.0`, … in replicated ones. No I/O."""

import re
from typing import NamedTuple

from madkv.errors import InvalidArgument

_NUMBER = "0|[1-9][0-9]{0,3}"
_NODE = re.compile(rf"m(?:\.({_NUMBER}))?|s({_NUMBER})(?:\.({_NUMBER}))?")


class NodeId(NamedTuple):
    """Identifies one manager or server of a cluster."""

    partition: int | None
    """The partition number; None for a manager."""
    replica: int | None
    """The replica number; None for the unnumbered node of a single-replica group."""

    @property
    def group(self) -> str:
        """Return the name of its Raft group."""
        return "m" if self.partition is None else f"s{self.partition}"

    @property
    def place(self) -> tuple[int, int]:
        """Return the node's sort key; managers sort first.

        `s0` and `s0.0` have the same key, because the only replica of a group may use either name.
        """
        return -1 if self.partition is None else self.partition, self.replica or 0

    def __str__(self) -> str:
        return self.group if self.replica is None else f"{self.group}.{self.replica}"


def is_node(text: str) -> bool:
    """Return whether this is a node id."""
    return _NODE.fullmatch(text) is not None


def parse_node(text: str) -> NodeId:
    """Parse a node id. Raises InvalidArgument."""
    match = _NODE.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"{text!r} is not a node; write s0, s0.1, m or m.1")
    manager_replica, partition, replica = match.groups()
    if partition is None:
        return NodeId(None, None if manager_replica is None else int(manager_replica))
    return NodeId(int(partition), None if replica is None else int(replica))
