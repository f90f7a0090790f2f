"""Reaches nodes through published or forwarded ports. No I/O.

From outside a container network, the addresses that machines advertise are unreachable, but those that the user gave
may lead to the same nodes. A *detour* is the use of a given address in place of an unreachable one. A forwarder may
lead to another node each time, so every connection must show the right cluster and node in its handshake.
"""

from collections.abc import Collection, Iterator, Sequence

from madkv.errors import ProtocolError, shown
from madkv.model.addresses import Address, show_address
from madkv.wire.boxes import Box

SAMPLES = 4
"""How many connections must lead to the same machine before an address is assumed not to be a load balancer."""
CONNECTIONS_MAX = 16
"""How many connections to a load balancer one attempt may open in search of a node."""

FROM_HERE = "unreachable from here"
PARTITION_PORTS = (
    f"the partitions' ports are {FROM_HERE}. If the given port is published or forwarded, connect from a network in "
    "which the advertised addresses work instead: a store with --partitions needs them"
)
PUBLISH_ALL = (
    f"it leads, but is {FROM_HERE}. If ports are published or forwarded, do so for every machine, and give all of "
    "their addresses"
)


class Detours:
    """What a client has learnt about its given addresses. Every update is atomic, so threads need no lock."""

    def __init__(self, given: Sequence[Address]) -> None:
        self.given = given
        self.in_use: set[Address] = set()
        """The advertised addresses that were unreachable when they were last tried, and have had a detour."""
        self.machines: dict[Address, set[bytes]] = {at: set() for at in given}
        """The numbers of the machines that have responded at each given address."""
        self.responses = dict.fromkeys(given, 0)


class Detour:
    """The search for one node among the given addresses."""

    def __init__(
        self, detours: Detours, cluster: str, node: str, address: Address, advertised: Collection[Address]
    ) -> None:
        """`address` is the node's advertised address, and `advertised` are those of all machines."""
        self._detours, self._cluster, self._node, self._address = detours, cluster, node, address
        self._place = _place(node.encode())
        self._candidates = [at for at in detours.given if at not in advertised]
        self._samples = SAMPLES if len(detours.given) < len(set(advertised)) else 1

    @property
    def is_in_use(self) -> bool:
        """Whether to try the detour first. The advertised address may drop packets, and so take long to fail."""
        return self._address in self._detours.in_use

    def end(self) -> None:
        """Record that the node is reachable at its advertised address."""
        self._detours.in_use.discard(self._address)

    def addresses(self) -> Iterator[Address]:
        """Yield the addresses to try, the likeliest first. Pass each handshake response to `check`.

        An address may be a load balancer, so it is yielded repeatedly, up to CONNECTIONS_MAX times. That stops once it
        does not respond, or has led to the same single machine often enough.
        """
        machines, responses = self._detours.machines, self._detours.responses
        for at in sorted(self._candidates, key=lambda at: self._place[1] not in machines[at]):
            for _ in range(CONNECTIONS_MAX):
                before = responses[at]
                yield at
                if responses[at] == before or (len(machines[at]) < 2 and responses[at] >= self._samples):
                    break

    def check(self, at: Address, hello: Box) -> None:
        """Raise ProtocolError unless this handshake response, received at a given address, comes from the node."""
        place = _place(hello.get(b"node", b""))
        if shown(hello.get(b"cluster", b"")) != self._cluster:
            raise ProtocolError(f"{show_address(at)} does not lead to cluster {self._cluster}")
        self._detours.responses[at] += 1
        self._detours.machines[at].add(place[1])
        if place != self._place:
            raise ProtocolError(f"{show_address(at)} does not lead to {self._node}")
        self._detours.in_use.add(self._address)


def _place(node: bytes) -> tuple[bytes, bytes]:
    """Return a node's group and replica number. A node that started as `s0` keeps that id when its group grows."""
    group, _, replica = node.partition(b".")
    return group, replica or b"0"
