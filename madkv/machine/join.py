"""Joining: a machine with an empty directory obtains its replica number from a cluster's managers."""

from collections.abc import Sequence

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.machine.peer_queries import Peers
from madkv.model.addresses import Address, show_nodes
from madkv.model.node_id import parse_node
from madkv.wire import codec, structured
from madkv.wire.registration import Joined, JoinRequest


async def join(peers: Peers, leader: Address, disk: bytes, address: Address, *, replaces: bool) -> Joined:
    """Ask the managers' leader to admit this disk at this address. Idempotent. Raises MadKVError.

    With `replaces`, the disk replaces any disk that is already registered at that address.
    """
    fields = codec.fields(to="m") + structured.encode(JoinRequest(disk, address, replaces, LATEST))
    return structured.take_response(Joined, await peers.call(leader, codec.JOIN, fields, 2 * ATTEMPT_SECONDS_MAX))


async def publish_separate_managers(peers: Peers, leader: Address, addresses: Sequence[Address]) -> None:
    """Register the addresses of managers that run as separate daemons. Raises MadKVError.

    The cluster may never have recorded these addresses, but a joining machine needs them to find the managers.
    """
    managers: dict[str, Address] = {}
    for address in addresses:
        try:  # On a machine's shared port, the server responds rather than the manager.
            status = await peers.status(address, "s0")
            node = parse_node(status.get("node", ""))
        except MadKVError:
            continue
        if node.partition is None and not status.get("machine"):
            managers[f"m.{node.replica or 0}"] = address
    if managers:
        await peers.call(leader, codec.MOVE, codec.fields(to="m", nodes=show_nodes(managers)), 2 * ATTEMPT_SECONDS_MAX)
