"""What a node is told at its start, by twistd's options or by its machine."""

from pathlib import Path

import attrs

from madkv.model.addresses import Address, parse_address, show_address
from madkv.model.partitions import group_name
from madkv.model.settings import shifted


@attrs.frozen
class Setup:
    """A node's position in its group, its ports and its directory."""

    partition: int
    """The partition number, or MANAGERS for a manager."""
    replica: int | None
    """The zero-based replica number. None for a sole replica, which is named after its group."""
    port: int
    """The client port. On a manager it also serves servers and operators."""
    p2p_port: int | None = None
    """The peer port, which may equal `port`; None for an in-memory server."""
    peers: dict[int, Address] = attrs.field(factory=dict)
    """The other replicas' peer addresses by number. A server may learn them from the managers instead."""
    backer: Path = Path()
    """The data directory, unused by an in-memory server."""
    bind: str = ""
    """The address to listen on; empty for all."""
    address: str | None = None
    """The client address of a machine's node; None for a separate daemon."""
    new_disk: bytes = b""
    """The disk id for an empty directory; empty for a random one."""
    cluster: str = ""
    """The cluster that has already admitted `new_disk`, if known. An empty server registers with no other."""
    seeds: tuple[Address, ...] = ()
    """Addresses at which other machines may be found, in addition to the cached ones."""
    moved_from: Address | None = None
    """The machine's previous address, if it differs from `address`."""
    listen: Address | None = None
    """The local address of the machine's port, for when `address` may not be reachable from the machine itself."""
    port_offset: int = 0
    """The distance from the machine's port to this node's. All addresses above include it, except for `listen`."""
    is_spread: bool = False
    """Whether the machine knew that its store is spread when it started this node."""
    is_insecure: bool = False
    """Whether a separate daemon may run without TLS although its directory has served with it."""
    has_late_tls: bool = False
    """Whether the node's machine has turned TLS on after it had run without."""
    zone: str | None = None
    """The label of the node's machine, if it has one."""

    @property
    def machine(self) -> str | None:
        """Return the address of the node's machine; None for a separate daemon."""
        return self.address and show_address(shifted(parse_address(self.address), -self.port_offset))

    @property
    def group(self) -> str:
        """Return the group's name."""
        return group_name(self.partition)

    @property
    def node(self) -> str:
        """Return the node's name."""
        return self.group if self.replica is None else f"{self.group}.{self.replica}"

    @property
    def number(self) -> int:
        """Return the replica number."""
        return self.replica or 0

    @property
    def ports(self) -> tuple[int, ...]:
        """Return the group's p2p ports, ordered by replica number."""
        every = {number: port for number, (_, port) in self.peers.items()} | {self.number: self.p2p_port or 0}
        return tuple(every[number] for number in sorted(every))
