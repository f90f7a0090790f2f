"""Checks the order of the addresses in --servers when a server registers for the first time.

If all servers have the same port, a wrong order may stay unnoticed for a long time. Clients that look for replica 1 of
a group then reach replica 2, and after a failover they do not find the leader.

The managers may see other addresses than clients do, behind NAT for example. So a server is not refused because an
address does not answer, nor because one server answers at every address. The order counts as wrong if two servers
answer at addresses of others: one at the address of the server that registers, and a third one at the address of that
one. Servers may start in any order, since the last of those that are mixed up finds all others running.
"""

from collections.abc import Awaitable, Callable, Mapping

from madkv.addresses import Address, show_address
from madkv.errors import Rejected
from madkv.manager.placement import ClusterFSM

Place = tuple[int, int]
"""A node's partition (or MANAGERS) and replica number."""
WhoAnswers = Callable[[Address], Awaitable[Place | str]]
"""Returns which node of this cluster answers at an address, or a line that says why none does. It has a time limit."""
SLOW = "it accepts connections, but does not answer in time"
"""That line for a node that may be overloaded."""


async def check_order(
    machine: ClusterFSM, addresses: Mapping[Place, Address], place: Place, who_answers: WhoAnswers
) -> None:
    """Raise Rejected if the order of --servers is wrong, as far as the server at this place shows it.

    `addresses` are those in --servers.
    """
    other = await who_answers(addresses[place])
    if isinstance(other, str) or other == place or other not in addresses:
        return
    third = await who_answers(addresses[other])
    if isinstance(third, str) or third == other:
        return
    raise Rejected(
        f"the managers' --servers has {show_address(addresses[place])} for {machine.name_of(*place)}, but "
        f"{machine.name_of(*other)} answers there: correct the order of --servers and begin anew"
    )
