"""Decides where a call goes next, and how long it waits before a retry. Pure, with few imports for the line client.

The managers have the partition map, which says which partition owns a key. Each partition is a group of replicas with
one leader, and so are the managers. A call goes to the last known leader. If that replica refuses the call, cannot be
reached, or has been replaced by another node, the call goes at once to the leader that the replica named, or to the
next replica. The call waits only after it has tried all replicas, and longer each time. If the leader is busy, the call
waits at once.

The client asks for the map before its first call, and again if a group refuses a key because of a newer map. While a
call waits for a group, the client also asks from time to time, because the replicas may have new addresses.
"""

from collections.abc import Iterable

from madkv.addresses import Address, parse_address, parse_addresses, show_address
from madkv.errors import (
    InvalidArgument,
    NotLeader,
    ProtocolError,
    Rejected,
    WrongPartition,
    shown,
)
from madkv.limits import (
    MAP_REFRESH_SECONDS_MIN,
)
from madkv.partitions import MANAGERS, PartitionMap
from madkv.wire import codec
from madkv.wire.boxes import Box

FIRST_EPOCH = 1
"""The epoch of a cluster's first map."""


class Router:
    """The groups of one store, as far as this client knows them.

    A server in memory has no managers. Its map is one partition with one replica, and never changes. The client begins
    with such a map if it has one address. If a node of a cluster answers there, it becomes the first manager to ask.
    """

    def __init__(self, server: str | Address | None, managers: str | Iterable[str | Address] | None) -> None:
        """Take the address of the server or of the managers: a list, or text with commas. Raises InvalidArgument.

        `server` may also be text with several addresses: only a cluster has them.
        """
        if (server is None) == (managers is None):
            raise InvalidArgument("give the client either a server or the managers")
        if isinstance(server, str) and "," in server:
            server, managers = None, server
        self.is_single = managers is None
        self.map: PartitionMap | None = None
        """None until a manager has sent it."""
        self.sole_address: Address | None = None
        """Where this client has found a server that may be the only one."""
        self.jitter = 1.0
        """A factor for all waits: see `jitter_of`."""
        self.abandoned_since: dict[int, float] = {}
        """By group: when a caller first gave up a call, since the group or a manager has answered."""
        self._epoch_needed = 0
        self._managers: list[Address] = []
        self._next: dict[int, int] = {}  # by group: the replica to which a call goes first
        self._wrong_nodes: dict[tuple[int, int], str] = {}  # by group and replica: the last error about a wrong node
        if server is not None:
            self.map = PartitionMap(0, "", [b""], [0], [[parse_address(_text_of(server))]])
        elif managers is not None:
            if not isinstance(managers, str):
                managers = ",".join(map(_text_of, managers))
            self._managers = parse_addresses(managers)

    @property
    def store(self) -> tuple[Address | None, list[Address] | None]:
        """Return the arguments for another Router of this store."""
        return (self.addresses(0)[0], None) if self.is_single else (None, self._managers)

    # --- The map ------------------------------------------------------------------------------------------------------

    def group_of(self, key: bytes) -> int:
        """Return the partition that owns `key`. The map must be known."""
        assert self.map is not None
        return self.map.partition_of(key)

    def subranges(self, start: bytes, before: bytes | None, end: bytes) -> list[tuple[int, bytes, bytes | None]]:
        """Return the pieces of a scan from `start` to `end`, without the keys from `before` on (None: with all keys).

        A piece is the partition, the first key, and the key before which it ends, or None for the end of the scan. See
        PartitionMap.pieces.
        """
        assert self.map is not None
        pieces = self.map.pieces(start, end)
        if before is not None:
            pieces = [piece for piece in pieces if piece[1] < before]
            group, begin, following = pieces[-1]
            pieces[-1] = group, begin, before if following is None or following > before else following
        return pieces

    def needs_newer_map(self, epoch: int) -> bool:
        """Return whether the client needs a newer map, because a group refused a key by the map of this epoch.

        If not, the group has an older map than the client.
        """
        if self.map is None or epoch <= self.map.epoch or self.is_single:
            return False
        self._epoch_needed = max(self._epoch_needed, epoch)
        return True

    def is_refresh_due(self, group: int, now: float) -> bool:
        """Return whether to ask one manager for the map, because users have given up all calls to a group for a while.

        See `RetryState.should_refresh_map` for a call that is not given up.
        """
        since = self.abandoned_since.get(group)
        if since is None or now - since < MAP_REFRESH_SECONDS_MIN:
            return False
        del self.abandoned_since[group]
        return True

    def update_map(self, answer: Box) -> None:
        """Use the map in a manager's answer from now on.

        Raises ProtocolError if the client needs a newer map, and Rejected if the map is of another cluster than before.
        """
        partitions = PartitionMap.decode(codec.take_answer_blob(answer, b"map"))
        present = self.map
        if present is not None and present.cluster not in ("", partitions.cluster):
            raise Rejected(f"the managers are of cluster {partitions.cluster}, but were of {present.cluster} before")
        if partitions.epoch < self._epoch_needed:
            raise ProtocolError(f"its partition map has epoch {partitions.epoch}, not yet {self._epoch_needed}")
        self._epoch_needed = partitions.epoch
        if self.sole_address is not None and [len(each) for each in partitions.replicas] == [1]:
            partitions.replicas[0][0] = (
                self.sole_address
            )  # in a container, for example, the server may not know this address
        self.map = partitions

    # --- Groups and their replicas ------------------------------------------------------------------------------------

    def addresses(self, group: int) -> list[Address]:
        """Return the addresses of a group's replicas."""
        if group == MANAGERS:
            return self._managers
        assert self.map is not None
        return self.map.replicas[group]

    def preferred(self, group: int) -> int:
        """Return the replica to which a call to the group goes first."""
        return self._next.get(group, 0)

    def learn_managers(self, box: Box) -> list[Address]:
        """Note the managers that a node names, and return them. Raises ProtocolError."""
        known = codec.take_managers(box)
        self._managers += [address for address in known if address not in self._managers]
        return known

    def fail_over(self, group: int, replica: int, to: int) -> None:
        """Send further calls to replica `to`, because `replica` failed. Change nothing if they go elsewhere already."""
        if self._next.get(group, 0) == replica:
            self._next[group] = to

    def is_new_wrong_node(self, group: int, replica: int, what: str) -> bool:
        """Return whether this error about a wrong node in place of this replica was not reported yet."""
        is_new = self._wrong_nodes.get((group, replica)) != what
        self._wrong_nodes[group, replica] = what
        return is_new

    def describe(self, group: int, replica: int) -> str:
        """Return a replica's name and address for messages. For a manager, they name all managers."""
        if group == MANAGERS:
            one = "the manager" if len(self._managers) == 1 else "the managers"
            return f"{one} at {','.join(map(show_address, self._managers))}"
        addresses = self.addresses(group)
        where = show_address(addresses[replica])
        if self.is_single:
            return where
        return f"s{group} at {where}" if len(addresses) == 1 else f"s{group}.{replica} at {where}"

    def check_hello(self, group: int, replica: int, hello: Box) -> bytes:
        """Check a replica's answer to the handshake, and return its boot id.

        Raises Rejected if another node answered, VersionMismatch, and ProtocolError. The last one also means that the
        node does not know its cluster yet.
        """
        boot = codec.take_boot(hello)
        role, node, cluster = (shown(hello.get(name, b"")) for name in (b"role", b"node", b"cluster"))
        at = self.addresses(group)[replica]
        where = show_address(at)
        is_manager = role == "manager"
        if group == MANAGERS:
            if not is_manager and role != "server":
                raise Rejected(f"{where} is a server without managers: give the client its address as --server")
            if not self.learn_managers(hello) and not is_manager:
                raise Rejected(
                    f"{where} is server {node}, not a manager: give the client the managers' addresses (--managers)"
                )
            if not is_manager:
                raise ProtocolError(f"{where} is server {node}, which only knows the managers")
        elif self.is_single:
            if is_manager or role == "server":
                self.is_single, self._managers = False, list(self.addresses(group))
                self.sole_address = None if is_manager else self._managers[0]
                raise WrongPartition(f"{where} is {node} of a cluster, which has a map", FIRST_EPOCH)
        elif role != "server":
            what = f"manager {node}" if is_manager else "a server without managers"
            raise Rejected(f"{where} is {what}, but the managers have it as a server of partition {group}")
        elif not cluster:
            # It could still join another cluster, and then execute calls on this connection that are not for it.
            raise ProtocolError(f"{node} is starting")
        elif node not in (f"s{group}.{replica}", f"s{group}") and self.addresses(group).count(at) > 1:
            raise NotLeader(f"no machine has number {replica} now")  # The map has another replica in its place.
        elif node not in (f"s{group}.{replica}", f"s{group}"):
            raise Rejected(f"{where} is {node}, but the managers have it as s{group}.{replica}: check their --servers")
        if self.map is not None and cluster and self.map.cluster not in ("", cluster):
            raise Rejected(f"{where} is {node} of cluster {cluster}; the managers are of {self.map.cluster}")
        return boot


def _text_of(address: str | Address) -> str:
    """Return an address as text. Raises InvalidArgument if it is neither text nor a pair of a host and a port."""
    if isinstance(address, str):
        return address
    try:
        return show_address(address)
    except (TypeError, ValueError):
        raise InvalidArgument(f"{address!r} is not an address; write HOST:PORT as text") from None
