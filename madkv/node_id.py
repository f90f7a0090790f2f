"""Nodes by their ids: `m` and `s0`, `s1`, … of groups of one, `m.0`, `s1.0` and so on of replicated ones. Pure."""

import re
from typing import NamedTuple

from madkv.errors import InvalidArgument

_NUMBER = "0|[1-9][0-9]{0,3}"
_NODE = re.compile(rf"m(?:\.({_NUMBER}))?|s({_NUMBER})(?:\.({_NUMBER}))?")


class Node(NamedTuple):
    """One process of a cluster."""

    partition: int | None
    """None for a manager."""
    replica: int | None
    """None for a node without a number, which is the only one of its group."""

    @property
    def group(self) -> str:
        """Return the name of its Raft group."""
        return "m" if self.partition is None else f"s{self.partition}"

    @property
    def place(self) -> tuple[int, int]:
        """Return its position in lists, managers first.

        `s0` and `s0.0` have the same position, since the only replica of a group may use either name.
        """
        return -1 if self.partition is None else self.partition, self.replica or 0

    def __str__(self) -> str:
        return self.group if self.replica is None else f"{self.group}.{self.replica}"


def is_node(text: str) -> bool:
    """Return whether this is a node id."""
    return _NODE.fullmatch(text) is not None


def parse_node(text: str) -> Node:
    """Read a node id. Raises InvalidArgument."""
    match = _NODE.fullmatch(text)
    if match is None:
        raise InvalidArgument(f"{text!r} is not a node; write s0, s0.1, m or m.1")
    manager_replica, partition, replica = match.groups()
    if partition is None:
        return Node(None, None if manager_replica is None else int(manager_replica))
    return Node(int(partition), None if replica is None else int(replica))
