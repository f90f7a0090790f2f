"""Tells from a node's status whether its store is too old for this version. No I/O.

Before FLOOR_SINCE, a node could run its group below the floor level. A status shows only the level that the replica has
applied. That is also low while the replica catches up, or replays its log, and such a replica must be accepted.
"""

import re
from collections.abc import Mapping

from madkv.model.status import Status

OLDEST_PEER = 0, 13
"""The oldest version beside which this one runs, provided that its groups have reached PEER_LEVEL."""
PEER_LEVEL = 9
"""The same as `madkv.levels.FLOOR`. The clients cannot import that module, because it loads attrs."""
FLOOR_SINCE = 0, 14
"""The first version that runs no group below that level."""


def version_of(status: Status) -> tuple[int, ...]:
    """Return the numbers of a node's version."""
    return tuple(map(int, re.findall(r"[0-9]{1,9}", status.get("version", ""))))


def may_be_too_old(status: Status) -> bool:
    """Return whether a node's version can run below the floor level, and the node has not shown that it does not."""
    version = version_of(status)
    if version >= FLOOR_SINCE:
        return False
    if version < OLDEST_PEER or status.get("role") == "starting":
        return True
    return status.get("level", PEER_LEVEL) < PEER_LEVEL  # A server in memory reports none, and has the latest.


def is_too_old(status: Status) -> bool:
    """Return whether a node's status proves that its group runs below the floor level."""
    if not may_be_too_old(status):
        return False
    if status.get("role") == "starting" or status.get("leader", 0) is None:
        return False  # The rest of its group may have been upgraded.
    if version_of(status) < OLDEST_PEER:
        return True
    is_new = not status.get("epoch")  # A new group raises its level before it gets its first ranges.
    is_lagging = status.get("is_behind") or status.get("applied") != status.get("last")
    return not is_new and not is_lagging


def too_old_among[Key](statuses: Mapping[Key, Status]) -> list[Key]:
    """Return the nodes that may be too old, unless another replica shows that their group has the floor level."""
    raised = {_group_of(status) for status in statuses.values() if status.get("level", 0) >= PEER_LEVEL}
    return [key for key, status in statuses.items() if may_be_too_old(status) and _group_of(status) not in raised]


def _group_of(status: Status) -> str:
    return status.get("node", "").partition(".")[0]
