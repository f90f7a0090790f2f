"""Validation of the address order in --servers, at a server's first registration.

If all servers use the same port, a wrong order can go unnoticed for a long time. Clients that dial replica 1 of a group
then reach replica 2, and cannot find the leader after a failover.

Managers may see different addresses than clients do, for example behind NAT. So a server is not rejected merely because
an address is unreachable, or because one server responds at every address. The order is considered wrong only if two
addresses lead to the wrong server: the address of the registering server A leads to some server B, and B's address
leads to a server other than B. Servers may start in any order, since the last of the misordered ones finds the others
running.
"""

from collections.abc import Awaitable, Callable, Mapping

from madkv.errors import Rejected
from madkv.manager.cluster_state import ClusterState
from madkv.model.addresses import Address, show_address

Place = tuple[int, int]
"""A node's partition (or MANAGERS) and replica number."""
Probe = Callable[[Address], Awaitable[Place | str]]
"""A probe, with a timeout, that returns which of this cluster's nodes responds at an address, or why none does."""
SLOW = "it accepts connections, but does not answer in time"
"""The probe result for a node that may be overloaded."""


async def check_order(state: ClusterState, addresses: Mapping[Place, Address], place: Place, probe: Probe) -> None:
    """Raise Rejected if probing the server at `place` shows that --servers, given as `addresses`, is misordered."""
    other = await probe(addresses[place])
    if isinstance(other, str) or other == place or other not in addresses:
        return
    third = await probe(addresses[other])
    if isinstance(third, str) or third == other:
        return
    raise Rejected(
        f"the managers' --servers has {show_address(addresses[place])} for {state.name_of(*place)}, but "
        f"{state.name_of(*other)} answers there: start each server at its address in that list. To reorder "
        "--servers instead, stop all nodes and move their directories away, which gives a new, empty cluster"
    )
