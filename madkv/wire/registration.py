"""The fields of the commands Register and Join. `madkv.wire.structured` encodes them."""

from collections.abc import Mapping
from typing import Any

import attrs

from madkv.errors import InvalidArgument
from madkv.model.addresses import Address
from madkv.model.ranges import Ownership
from madkv.model.rights import Table
from madkv.model.zones import check_zone
from madkv.raft.configuration import DISK_ID_BYTES, Configuration
from madkv.wire.structured import Reason


def check_disk(disk: bytes) -> bytes:
    """Return a valid disk id. Raises InvalidArgument."""
    if len(disk) != DISK_ID_BYTES:
        raise InvalidArgument(f"a disk id has {DISK_ID_BYTES} bytes; this one has {len(disk)}")
    return disk


_EMPTY: Mapping[Any, Any] = {}
_NO_REASON = Reason("")
_NOBODY = Configuration(frozenset())


@attrs.frozen(kw_only=True)
class SpreadReport:
    """The arguments of Register that only the servers and machines of a spread store send."""

    epoch: int = 0
    """The epoch that a server has applied."""
    size: int = 0
    """The bytes of its pairs."""
    attempt: int = 0
    """As a split's source, it asks the managers to raise the epoch from this one."""
    copied: int = 0
    handed_over: int = 0
    """As a split's target, it has applied everything that the source has sent in this epoch."""
    free_bytes: int = 0
    """The free space on a machine's disk."""
    files: Mapping[int, int] | None = None
    """The disk space that each partition takes on a machine."""
    lacks_room: bool = False
    """Whether a server cannot catch up for lack of disk space."""
    waits_for: Reason = _NO_REASON
    """What holds up a split's source."""
    takes_none: Reason = _NO_REASON
    """Why a machine can take no further replica."""
    refused: Mapping[int, Reason] = _EMPTY
    """The partitions whose servers a machine could not start, with the reasons."""
    learners: Mapping[int, tuple[int, int]] | None = None
    """By how many entries each of a leader's learners lags, and how many bytes of its snapshot it has acknowledged."""


@attrs.frozen
class RegisterRequest(SpreadReport):
    """The arguments of Register: how a server or a machine describes itself."""

    cluster: str
    """The id of the cluster that the sender's disk belongs to; empty if the disk is empty."""
    partition: int
    replica: int
    disk: bytes = attrs.field(converter=check_disk)
    api_port: int
    p2p_port: int
    peers: str
    """The other replicas' p2p addresses as configured, separated by commas; empty if the managers supply them."""
    rf: int
    """The replication factor that `peers` implies."""
    address: Address | None = None
    """The address of the sender's machine, if it has one."""
    zone: str = attrs.field(default="", converter=check_zone)
    """The label of that machine."""
    has_vote: bool = False
    """Whether the server believes that it is a voter of its group."""
    leads: bool = False
    """Whether it leads its group, and wants to know if clients can reach it."""
    rights: int | None = None
    """The version of its group's rights table."""
    ready: Configuration | None = None
    """From a leader: the group's voters and, listed as learners, the standbys that have caught up."""
    silent: Configuration = _NOBODY
    """From a leader: the unresponsive standbys, listed as learners."""
    successor: int | None = None
    """The replica to which a leader is about to transfer its leadership. The managers probe it."""


@attrs.frozen
class Assignment:
    """The response to Register: the ranges and members that the server's group should have."""

    cluster: str
    epoch: int
    ownership: Ownership
    """The ranges that the group should own, with the epoch of the map."""
    wanted: Configuration
    """The group's target configuration."""
    first: Configuration | None = None
    """The group's initial configuration; None until all its replicas have registered."""
    level: int = 0
    """The managers' format level, at which a new group starts."""
    left: tuple[int, ...] = ()
    """The numbers of removed machines. Their replicas must no longer be members."""
    addresses: Mapping[str, Address] = _EMPTY
    """The p2p addresses of the group's other replicas, and the addresses of managers that have moved."""
    replicas: Mapping[str, Address] = _EMPTY
    """The client addresses of the group's members."""
    missed: Reason = _NO_REASON
    """The advertised address at which this server is unreachable. Empty if it is reachable, or was not probed."""
    found: tuple[int, ...] = ()
    """The numbers of the other replicas that are reachable. Only set together with `missed`."""
    rights: Table | None = None
    """The rights table, if it is newer than the one that the server has reported."""
    preferred: tuple[int, ...] = ()
    """The numbers of the voters that should lead, best first. Only a leader gets them, if leaders are balanced."""
    is_spread: bool = False
    """Whether the store is spread (`madkv.model.spread`). Only then can the following be set."""
    is_changing: bool = False
    """Whether the managers want to hear from this server or machine again soon."""
    split: bytes = b""
    """For a leader: the key from which on its group should hand its keys over."""
    target: Mapping[str, Address] = _EMPTY
    """The voters of the group that takes those keys; empty while it is being placed."""
    attempt: int = 0
    """The epoch that the managers have begun because this request asked for it."""
    filled: tuple[int, ...] = ()
    vacant: tuple[int, ...] = ()
    """For a machine: the partitions that it should hold. A vacant slot awaits an empty replica."""
    given_up: tuple[int, ...] = ()
    repair_seconds: int | None = None
    """For a machine: the machines that are given up, and for how long they have been silent at least."""


@attrs.frozen
class JoinRequest:
    """The arguments of Join."""

    disk: bytes = attrs.field(converter=check_disk)
    address: Address
    """The address that all nodes of the machine share."""
    replaces: bool = False
    """Whether the disk takes the place of a lost one at the same address."""
    known_level: int = 0
    """The highest format level that the machine supports."""


@attrs.frozen
class Joined:
    """The response to Join."""

    cluster: str
    replica: int
    """The number of the machine's nodes."""
    partitions: int
    first: bytes
    """The managers' initial configuration, encoded."""
    port_per_partition: bool = False
    """Whether the server of partition p is at the machine's port + 1 + p."""
    is_spread: bool = False
    """Whether the machine starts only its manager, and later the servers that are placed on it."""
