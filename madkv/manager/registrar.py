"""A manager's request handlers for servers, clients, operators and other managers.

Only the leader serves servers and operators, and only after a linearizable read. So a lagging manager cannot reject a
server or advise an operator to replace a disk. Any manager serves the partition map from its local state. A stale map
is harmless, since servers check ownership on every request.
"""

import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

import attrs

from madkv.addresses import (
    WILDCARDS,
    Address,
    is_loopback,
    parse_address,
    parse_addresses,
    parse_nodes,
    show_address,
    show_nodes,
)
from madkv.errors import Busy, InvalidArgument, NotLeader, Rejected, shown
from madkv.levels import LATEST
from madkv.limits import REPLICAS_MAX
from madkv.manager.address_order import SLOW, Place, Probe, check_order
from madkv.manager.bootstrap import IntroduceRequest, IntroduceResponse
from madkv.manager.cluster_state import ClusterState
from madkv.manager.preferred_leaders import preferred_leaders
from madkv.manager.slot import Slot
from madkv.node_id import parse_node
from madkv.partitions import MANAGERS, PartitionMap
from madkv.raft.configuration import DISK_ID_BYTES, Configuration, Member
from madkv.replica.interfaces import TICK_SECONDS
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.settings import Settings
from madkv.state.operations import SINCE, FillManager, Join, Move, Operation, Register, Remove, Vacate
from madkv.wire import codec
from madkv.wire.boxes import Box

LOST_SECONDS = 5.0
"""How long a disk must be silent before an empty one replaces it. Peer discovery finds a moved machine sooner."""


@attrs.frozen
class RegisterRequest:
    """The arguments of the Register command."""

    cluster: str
    """The id of the cluster that the server's disk belongs to; empty if the disk is empty."""
    api_port: int
    p2p_port: int
    register: Register
    leads: bool = False
    """Whether the server is its group's leader."""
    ready: Configuration | None = None
    """The group's voters and, listed as learners, the standbys that have caught up. Only a leader reports this."""
    silent: Collection[Member] = ()
    """The unresponsive standbys. Only a leader reports this."""
    address: Address | None = None
    """The machine's address, if all of its nodes share one."""
    successor: int | None = None
    """The replica to which a leader is about to transfer its leadership."""

    @classmethod
    def read(cls, box: Box) -> "RegisterRequest":
        """Decode the arguments. Raises InvalidArgument."""
        disk, peers_text = codec.take_bytes(box, b"disk"), codec.take_bytes(box, b"peers")
        if len(disk) != DISK_ID_BYTES:
            raise InvalidArgument(f"a disk id has {DISK_ID_BYTES} bytes; this one has {len(disk)}")
        if peers_text.count(b",") >= REPLICAS_MAX:
            raise InvalidArgument(f"a group has at most {REPLICAS_MAX} replicas")
        try:
            cluster = codec.take_bytes(box, b"cluster").decode()
            peers = parse_addresses(peers_text.decode()) if peers_text else []
        except UnicodeDecodeError:
            raise InvalidArgument("the arguments 'cluster' and 'peers' must be UTF-8 text") from None
        if codec.take_integer(box, b"rf") != len(peers) + 1:
            raise InvalidArgument(f"the argument 'rf' must be {len(peers) + 1} for a server with {len(peers)} peers")
        replica = codec.take_integer(box, b"replica")
        p2p_port = codec.take_integer(box, b"p2p_port")
        ports = [port for _, port in peers]
        if peers:
            ports.insert(replica, p2p_port)
            if not 0 < ports[min(replica, len(peers))] < 65_536:
                raise InvalidArgument("the argument 'p2p_port' must be from 1 to 65535")
        register = Register(
            codec.take_integer(box, b"partition"),
            replica,
            disk,
            tuple(ports),
            has_vote=box.get(b"has_vote") == b"True",
        )
        try:
            ready, silent = (Configuration.decode(box[name]) if name in box else None for name in (b"ready", b"silent"))
        except ValueError as error:
            raise InvalidArgument(f"the argument 'ready' or 'silent' is malformed: {error}") from None
        leads = box.get(b"leads") == b"True"
        address = parse_address(codec.take_text(box, b"address")) if b"address" in box else None
        return cls(
            cluster,
            codec.take_integer(box, b"api_port"),
            p2p_port,
            register,
            leads,
            ready,
            silent.learners if silent else (),
            address,
            codec.take_integer(box, b"successor") if b"successor" in box else None,
        )


def new_cluster_advice(directory: Path) -> str:
    """Return advice on starting a new cluster when the managers still hold an earlier one."""
    path = os.fsencode(directory)  # A path may contain any bytes, but a message must be UTF-8.
    this = shown(path, len(path))
    return f"For a new, empty cluster, first remove the directory of each manager; this one has {this}"


@attrs.define(eq=False)
class Registrar:
    """One manager's request handlers. The `async` methods wait for the replica, which always responds."""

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
    _p2p_ports: dict[Place, int] = attrs.field(init=False, factory=dict)
    """The p2p ports of the servers that have registered with this manager."""

    def partition_map(self) -> PartitionMap:
        """Return the partition map. Raises Busy until every server has registered."""
        state = self._founded()
        waiting = state.waiting_message()
        if waiting is not None:
            raise Busy(waiting)
        addresses = self.addresses()
        if state.level < SINCE[Move] and self._settings is not None:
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

    async def register(self, request: RegisterRequest) -> bytes:
        """Register a server idempotently, and return the response fields.

        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        await self._read_barrier()
        state, register = self._founded(), request.register
        if request.cluster and request.cluster != state.cluster:
            raise Rejected(
                f"this server's directory belongs to cluster {shown(request.cluster.encode())}; these managers "
                f"belong to cluster {state.cluster}: see its --backer and its --managers"
            )
        state.check_disk(register.disk)
        place = partition, _ = register.partition, register.replica
        if request.cluster and request.address is not None and place not in state.addresses.keys() | state.left:
            # A machine gets data only after its admission is committed, so this manager has lost committed entries.
            # The server must try the other managers, rather than take a refusal as final.
            why = f"it was made before the machine at {show_address(request.address)} joined"
            if state.votes(MANAGERS) == 1:
                self._outdated(why)
            raise NotLeader(f"the directory of m.{self._member.replica} is an outdated copy: {why}")
        learns_peers = not register.ports and bool(request.p2p_port)  # it learns its peers' addresses from the managers
        if partition in state.first_configurations:  # once the group has started, its ports may change
            known = state.slots.get(place)
            if known is not None and (learns_peers or len(known.ports) == len(register.ports)):
                register = attrs.evolve(register, ports=known.ports)
        elif learns_peers and request.p2p_port == request.api_port and state.group_size(partition) > 1:
            ports = [port for (group, _), (_, port) in sorted(state.addresses.items()) if group == partition]
            register = attrs.evolve(register, ports=tuple(ports))
        state.check_server(register)
        if partition not in state.first_configurations:
            await self._check_address(place, request.api_port)
        try:
            slot = state.slot_after(register, has_data=bool(request.cluster))
        except Rejected as refusal:
            if request.cluster:
                raise
            if request.register.ports and state.group_size(partition) == state.settings.rf:
                # If --peers is wrong, report that instead of advising the operator to replace a disk.
                state.check_peers(request.register, state.settings.rf)
            raise Rejected(f"{refusal}. {new_cluster_advice(self._directory)}") from None
        await self._propose_if_changed(slot, register)
        self._p2p_ports[place] = request.p2p_port
        if request.ready is not None:
            await self._adjust_voters(partition, request.ready, request.silent)
        state.check_disk(register.disk)  # it may have been removed in the meantime
        first = state.first_configurations.get(partition)
        fields = codec.fields(
            cluster=state.cluster,
            epoch=state.epoch,
            ownership=state.ownership_of(partition),
            wanted=state.wanted(partition),
            left=state.numbers_left(partition) or None,
            first=first,
            addresses=show_nodes(self._addresses_for(place)),
        )
        if first is None:
            return fields
        published = state.addresses[place]
        given = published if self._settings is None else self._settings.addresses.get(place, published)
        if request.address is not None and state.level >= SINCE[Join]:
            if partition == 0 and request.address != published:
                await self._follow_machine(place, request.address)
        elif given != published:
            await self._follow_options(place, given)
        if request.ready is not None:
            fields += codec.fields(preferred=await self._preferred(partition, request.successor) or None)
        return fields + await self._reachability_fields(place) if request.leads else fields

    async def _preferred(self, partition: int, successor: int | None) -> tuple[int, ...]:
        """Return a partition's preferred leaders, without the `successor` if clients cannot reach it."""
        address = None if successor is None else self._fsm.addresses.get((partition, successor))
        is_missed = address is not None and await self._probe(address) != (partition, successor)
        return tuple(each for each in preferred_leaders(self._fsm, partition) if not (is_missed and each == successor))

    async def _adjust_voters(self, partition: int, ready: Configuration, silent: Collection[Member]) -> None:
        """Promote or demote a group's replicas as needed, based on its leader's report."""
        state = self._fsm
        try:
            for voter in sorted(ready.voters):  # a new voter may have died before reporting its own promotion
                other = state.slots.get((partition, voter.replica))
                if other is not None and other.is_catching_up and other.disk == voter.disk:
                    await self._propose(Register(partition, *voter, other.ports, has_vote=True))
            change = state.to_change(partition, ready.learners, silent)
            if change is not None:
                await self._propose(change)
        except Rejected:
            pass  # The slots changed concurrently. The leader is not at fault, and will register again.

    def _addresses_for(self, place: Place) -> dict[str, Address]:
        """Return the addresses of a server's peers, and of the managers that have moved."""
        state, found = self._fsm, {}
        for other, (host, port) in self.addresses().items():
            if other[0] == place[0] and other != place and other in state.slots:
                ports = state.slots[other].ports  # empty if it serves everything on one port
                port = self._p2p_ports.get(other) or (ports[other[1]] if ports else port)
            elif other[0] != MANAGERS:
                continue
            found[state.name_of(*other)] = host, port
        return found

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
        if state.level >= SINCE[Move]:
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
        await self._require_level(SINCE[Move], "changing an address")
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

    async def join(
        self, join: Join, check: Callable[[str], None], *, replaces: bool = False, known_level: int = LATEST
    ) -> bytes:
        """Add a machine, and return the response fields. The machine's port must already accept connections, although
        no node responds on it yet.

        `check` receives the name that the machine's manager will have, and raises Rejected if the machine's certificate
        does not match. With `replaces`, any other disk at the same address is assumed to be lost. `known_level` is the
        highest format level that the machine supports.

        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        await self._require_level(SINCE[Join], "adding a machine")
        await self._read_barrier()
        state = self._founded()
        if waiting := state.waiting_message():  # The bootstrap is still in progress.
            raise Busy(waiting)
        if known_level < state.level:
            raise Rejected(
                f"this store has format level {state.level}, but the joining machine's version of MadKV knows levels "
                f"up to {known_level}: upgrade it"
            )
        for place, address in state.addresses.items():
            if address[0] in WILDCARDS or (is_loopback(address[0]) and not is_loopback(join.address[0])):
                raise Rejected(
                    f"other machines cannot find {state.name_of(*place)} at {show_address(address)}: start it there "
                    "with the address of its machine first, such as `madkv start kv0:3777`"
                )
        if (known := state.number_of(join.disk)) is not None:
            await self._resume_join_at(known, join.address, check)
        elif replaces:
            await self._retire_disks_at(join, check)
        number = state.number_for(join)
        check(f"m.{number}")
        if state.number_of(join.disk) is None or state.addresses[MANAGERS, number] != join.address:
            for address, answer in [(at, self._probe(at)) for at in state.settings.addresses_on(join.address)]:
                if (found := await answer) != SLOW:
                    there = found if isinstance(found, str) else f"{state.name_of(*found)} answers there"
                    raise Rejected(f"m.{self._member.replica} cannot reach it at {show_address(address)}: {there}")
            here, own = (MANAGERS, self._member.replica), self._own_address
            if state.settings.port_per_partition:  # If this machine has just moved, all its nodes follow together.
                own = state.machine_addresses().get((0, here[1]))
            if own is not None and here not in state.addresses:
                await self._propose(Move(((*here, own),)))
            await self._propose(join)
        self.changed()
        return codec.fields(
            cluster=state.cluster,
            replica=state.number_of(join.disk),
            partitions=state.settings.partitions,
            first=state.first_configurations[MANAGERS],
            port_per_partition=state.settings.port_per_partition or None,
        )

    async def _resume_join_at(self, known: int, address: Address, check: Callable[[str], None]) -> None:
        """Let a machine whose join was interrupted take an address at which another machine is still published.

        Otherwise two such machines that have swapped addresses would wait for each other.
        """
        state, place = self._fsm, (MANAGERS, known)
        before = state.addresses.get(place)
        is_taken = address != before and address in state.addresses.values()
        if before is None or not is_taken or state.slots[place].is_vacant:
            return
        check(f"m.{known}")
        has_moved = await self._probe(address) == SLOW and await self._probe(before) != place
        if has_moved and state.addresses.get(place) == before:
            await self._swap_addresses(before, address)

    async def _retire_disks_at(self, join: Join, check: Callable[[str], None]) -> None:
        """Retire the disks that are registered at a joining machine's address, if they are lost. Raises Busy.

        The joining machine then takes over the old machine's number and vote, so the groups never shrink to a single
        copy.
        """
        state = self._fsm
        state.check_disk(join.disk)
        machines = state.machine_addresses()
        disks = {place: slot.disk for place, slot in state.slots.items() if machines.get(place) == join.address}
        managers = [place for place in disks if place[0] == MANAGERS]
        if managers and await self._probe(join.address) == SLOW:
            check(f"m.{managers[0][1]}")
            # The disk may be running at an address that is not published yet. If it has been silent since before the
            # read barrier, the other voters have also proved to be a quorum without it.
            core, old = self._replica.core, Member(managers[0][1], disks[managers[0]])
            progress = core.progress.get(old)
            if old == self._member or (progress and (core.ticks - progress.heard_tick) * TICK_SECONDS < LOST_SECONDS):
                raise Busy(f"m.{old.replica}, which was at this address, may still be running elsewhere")
            for place in (*managers, *sorted(disks.keys() - managers)):
                slot = state.slots.get(place)  # A concurrent retry of this request may have replaced it already.
                if slot is not None and slot.disk == disks[place] and not slot.is_vacant:
                    await self._propose(Vacate(*place))

    async def remove(self, remove: Remove) -> None:
        """Remove a machine. Raises Rejected, NotLeader, Busy, Interrupted."""
        await self._require_level(SINCE[Remove], "removing a machine")
        await self._read_barrier()
        self._founded()
        await self._propose(remove)
        self.changed()

    async def replace_disk(self, name: str) -> None:
        """Retire a node's disk. Raises InvalidArgument, Rejected, NotLeader, Busy, Interrupted."""
        parse_node(name)
        await self._read_barrier()
        self._founded()
        await self._propose(Vacate(*self._place_of(name)))

    async def introduce(self, request: IntroduceRequest) -> IntroduceResponse:
        """Return the group's first configuration to a manager with an empty directory, if it may join.

        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        state, member, here = self._fsm, request.member, self._member.replica
        first = self._first()
        founded = state.founded
        settings = self._settings if founded is None else founded.settings
        if settings is None:
            raise Busy(f"m.{here} is catching up")
        request.check(here, self._ports, settings, may_have_moved=founded is not None)
        answer = IntroduceResponse(self._member, Configuration(frozenset()), first)
        if founded is None:
            if member in first.voters:
                return answer  # the others decided while it was down
            raise Busy(f"m.{here} is about to bootstrap the cluster")
        if state.slots[MANAGERS, member.replica] in (Slot(member.disk), Slot(member.disk, is_catching_up=True)):
            return answer
        await self._read_barrier()
        fill = FillManager(*member)
        await self._propose_if_changed(state.slot_after(fill), fill)
        return answer

    def _founded(self) -> ClusterState:
        if self._fsm.founded is None:
            raise Busy("the managers are about to bootstrap the cluster")
        return self._fsm

    async def _check_address(self, place: Place, port: int) -> None:
        """Raise Rejected if --servers lists a different port for this server. On its first registration, also check the
        order of --servers.
        """
        state = self._fsm
        addresses = (self._settings or state.settings).addresses  # they may have changed since bootstrap
        address = addresses[place]
        if address[1] != port:
            name = state.name_of(*place)
            raise Rejected(f"{name} has --api-port {port}; the managers' --servers says {show_address(address)}")
        if place not in state.slots:
            await check_order(state, addresses, place, self._probe)

    async def _propose_if_changed(self, slot: Slot, operation: Register | FillManager) -> None:
        """Propose an operation if it would change the slot."""
        if self._fsm.slots.get((operation.partition, operation.replica)) != slot:
            await self._propose(operation)

    async def _read_barrier(self) -> None:
        """Wait until the state reflects everything that was committed before this call."""
        await result_of(self._replica.read, b"")

    async def _propose(self, operation: Operation) -> None:
        await result_of(self._replica.propose, operation)
