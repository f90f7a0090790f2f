"""A manager's handlers for the partition map and for changed addresses. `registrar` says which manager serves what.

If the leader has a different address for a server in `--servers`, it probes that address too, and proposes a Move if
the server responds only there. Format level 1 has no Move: the leader then keeps the address in memory, and the other
managers serve no map until `madkv finish-upgrade`.

Until a removed machine's number is taken again, the map lists another replica's address in its place, because a client
may be about to use it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import attrs

from madkv.addresses import WILDCARDS, Address, is_loopback, parse_nodes, show_address
from madkv.errors import Busy, InvalidArgument, Rejected
from madkv.manager.address_order import SLOW, Place, Probe
from madkv.manager.cluster_state import ClusterState
from madkv.node_id import parse_node
from madkv.partitions import MANAGERS, PartitionMap
from madkv.raft.configuration import Configuration, Member
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.settings import Settings
from madkv.state.operations import Move, Operation
from madkv.wire import codec
from madkv.wire.features import MOVE_LEVEL


@attrs.define(eq=False)
class AddressHandlers:
    """The base of a manager's request handlers. The `async` methods wait for the replica, which always responds."""

    _replica: Replica
    _fsm: ClusterState
    _member: Member
    _settings: Settings | None
    """The settings from the command line, where `_ports` and `_directory` also come from; None on a machine that joined
    later.
    """
    _ports: tuple[int, ...]
    """The managers' p2p ports by replica number."""
    _first: Callable[[], Configuration]
    """A function that returns the managers' first configuration."""
    _probe: Probe
    _require_level: Callable[[int, str], Awaitable[None]]
    """The managers' `GroupLevel.require`."""
    _directory: Path
    changed: Callable[[], None] = lambda: None
    """Called when a machine has joined or left."""
    _own_address: Address | None = None
    """This manager's client address, if it shares one with the servers on its machine."""
    _outdated: Callable[[str], None] = lambda why: None
    """Called with the evidence that this manager runs on an outdated copy of its directory."""
    _found: dict[tuple[int, Place], Address] = attrs.field(init=False, factory=dict)
    """Servers that respond at their --servers address but not at their address in the map, keyed by the map's epoch and
    the server's place.
    """

    def partition_map(self) -> PartitionMap:
        """Return the partition map. Raises Busy until every server has registered."""
        state = self._founded()
        waiting = state.waiting_message()
        if waiting is not None:
            raise Busy(waiting)
        addresses = self.addresses()
        if state.level < MOVE_LEVEL and self._settings is not None:
            # Only the leader discovers whether servers have moved since bootstrap.
            for place, given in self._settings.addresses.items():
                if given != addresses[place]:
                    raise Busy(f"{state.name_of(*place)} does not answer yet at its new address, {show_address(given)}")
        return state.partition_map(addresses)

    def addresses(self) -> dict[Place, Address]:
        """Return the client addresses of all servers, and of the managers that have moved."""
        return self._fsm.addresses | self._found_now()

    def moved_managers(self) -> list[Address]:
        """Return the locally known addresses of the managers that have moved since bootstrap."""
        return [address for (partition, _), address in self._fsm.addresses.items() if partition == MANAGERS]

    async def _follow_options(self, place: Place, given: Address) -> None:
        """Publish `given`, a server's address in this manager's --servers, if the server responds there but not at its
        published address.

        This lets clients find a cluster that was restarted with new addresses for all machines.
        """
        state = self._fsm
        if await self._probe(given) != place or await self._is_at(place, state.addresses[place]):
            self._found.pop((state.epoch, place), None)
            return
        self._found[state.epoch, place] = given
        move = Move(tuple((*each, address) for each, address in self._found_now().items()))
        if state.level >= MOVE_LEVEL:
            try:
                state.check_move(move)
            except Rejected:  # Two servers that have swapped addresses move together, once both are found.
                return
            await self._propose(move)

    async def _follow_machine(self, place: Place, address: Address) -> None:
        """Publish a machine's configured address for all of its nodes, if it responds there but not at its published
        address.

        Two machines cannot share an address. If another machine is still published at the new address, it is assigned
        the vacated one until it registers. The two may have swapped addresses, or the other machine may be permanently
        down.
        """
        state = self._fsm
        before = state.addresses[place]
        # A machine that listens on all interfaces still responds at an address that no other machine can use.
        is_local = before[0] in WILDCARDS or (is_loopback(before[0]) and not is_loopback(address[0]))
        # A slow response at the old address does not count: an empty machine may be waiting there to join.
        if await self._probe(address) != place or (not is_local and await self._probe(before) == place):
            return
        if state.addresses.get(place) == before:  # otherwise it was removed or moved in the meantime
            await self._swap_addresses(*(state.settings.machine_address(place[0], at) for at in (before, address)))

    async def _swap_addresses(self, one: Address, other: Address) -> None:
        """Move all nodes of the machines at these two addresses."""
        swap = {one: other, other: one}
        nodes, address_of = sorted(self._fsm.machine_addresses().items()), self._fsm.settings.address_of
        move = Move(tuple((*node, address_of(node[0], swap[at])) for node, at in nodes if at in swap))
        with suppress(Rejected):  # A concurrent change conflicts. The machine will try again.
            await self._propose(move)

    def _found_now(self) -> dict[Place, Address]:
        return {place: address for (epoch, place), address in self._found.items() if epoch == self._fsm.epoch}

    async def _is_at(self, place: Place, address: Address) -> bool:
        """Return whether a node responds at this address.

        A slow node counts as responding, since a move would only add to its load. If a machine's nodes share the
        address, its first server responds on behalf of all of them.
        """
        found, known = await self._probe(address), self._fsm.addresses
        return found in (place, SLOW) or (found == (0, place[1]) and known.get((0, place[1])) == known.get(place))

    async def _reachability_fields(self, place: Place) -> bytes:
        """If a leader is unreachable at its address, return fields that report this and list the reachable replicas."""
        addresses = self.addresses()
        if await self._is_at(place, addresses[place]):
            return b""
        others = [other for other in addresses if other[0] == place[0] and other != place]
        probes = [(other, self._probe(addresses[other])) for other in others]
        found = [other[1] for other, answer in probes if await answer == other]
        return codec.fields(missed=show_address(addresses[place]), found=tuple(found))

    async def move(self, text: str) -> None:
        """Change nodes' client addresses. `text` is a comma-separated list of NODE=HOST:PORT.

        Raises InvalidArgument, Rejected, NotLeader, Busy, Interrupted.
        """
        await self._require_level(MOVE_LEVEL, "changing an address")
        addresses = parse_nodes(text)
        await self._read_barrier()
        state = self._founded()
        if state.settings.port_per_partition:
            raise Rejected("the nodes of this store move with their machine: start that with its new address")
        move = Move(tuple((*self._place_of(name), address) for name, address in addresses.items()))
        if len({(partition, replica) for partition, replica, _ in move.addresses}) < text.count(",") + 1:
            raise InvalidArgument("a node is named twice")
        state.check_move(move)
        probes = [self._probe(address) for address in addresses.values()]
        for (name, address), answer in zip(addresses.items(), probes, strict=True):
            found = await answer
            if found != self._place_of(name):
                there = found if isinstance(found, str) else f"{state.name_of(*found)} answers there"
                raise Rejected(f"{name} does not answer at {show_address(address)}: {there}. Start it there first")
        known = state.addresses
        if any(known.get((partition, replica)) != address for partition, replica, address in move.addresses):
            await self._propose(move)

    def _place_of(self, name: str) -> Place:
        """Return a node's place. Raises InvalidArgument if the name denotes a group with several replicas."""
        node = parse_node(name)
        partition = MANAGERS if node.partition is None else node.partition
        size = self._fsm.group_size(partition)
        if node.replica is None and size > 1:
            raise InvalidArgument(f"{name} has {size} replicas: name one of them, such as {name}.1")
        return partition, node.replica or 0

    def _founded(self) -> ClusterState:
        if self._fsm.founded is None:
            raise Busy("the managers are about to bootstrap the cluster")
        return self._fsm

    async def _read_barrier(self) -> None:
        """Wait until the state reflects everything that was committed before this call."""
        await result_of(self._replica.read, b"")

    async def _propose(self, operation: Operation) -> None:
        await result_of(self._replica.propose, operation)
