"""What a starting machine learns from its peers. `peer_queries` produces these answers, and `decision` uses them."""

from collections.abc import Mapping
from enum import Enum, auto

import attrs

from madkv.model.addresses import Address


class Peer(Enum):
    """The kind of peer found at an address."""

    SILENT = auto()
    INCOMPATIBLE = auto()
    """The peer uses a different CA, or only one side uses TLS."""
    SELF = auto()
    EMPTY = auto()
    """A machine that has no store yet and is waiting for its --peers."""
    NODE = auto()


@attrs.frozen
class Answer:
    """The result of querying an address."""

    peer: Peer
    why: str = ""
    """The reason for SILENT and INCOMPATIBLE, if known."""
    peers: tuple[Address, ...] = ()
    """The --peers of an EMPTY machine."""
    cluster: str = ""
    """The cluster id of a NODE; empty while it is starting."""
    former: tuple[str, ...] = ()
    """The ids of the earlier clusters that this one replaced through --alone."""
    leader: Address | None = None
    """The address of the managers' leader, if the NODE knows one."""
    unrecorded: int = 0
    """The number of managers whose addresses the cluster does not know."""
    machines: int = 0
    """The number of machines that the NODE knows its cluster to have."""
    partition_ports: int = 0
    """The number of ports that each machine of the NODE's cluster needs besides its own."""
    is_starting: bool = False
    """Whether a SILENT peer is a machine that has not started its nodes yet."""
    published: tuple[Address, ...] = ()
    """The addresses that the NODE's cluster publishes for its nodes."""
    level: int = 0
    """The format level that the NODE has applied; 0 if it reports none."""
    may_be_too_old: bool = False
    is_too_old: bool = False
    """What `madkv.model.old_nodes` makes of the NODE's status."""


Answers = Mapping[Address, Answer]
