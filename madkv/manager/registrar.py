"""How a manager answers servers, clients, operators and other managers, with the help of its replica.

Only the leader answers servers and operators, and its state is never older than their question. So a manager that lags
behind cannot refuse a server, or tell an operator to replace a disk. Any manager returns the partition map from its own
state. An old map does no harm, since servers check that they own the key of each call.
"""

import os
from collections.abc import Awaitable, Callable, Collection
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
from madkv.errors import Busy, InvalidArgument, Rejected, shown
from madkv.limits import REPLICAS_MAX
from madkv.manager.address_order import SLOW, Place, WhoAnswers, check_order
from madkv.manager.bootstrap import IntroduceRequest, IntroduceResponse
from madkv.manager.placement import ClusterFSM
from madkv.manager.slot import Slot
from madkv.node_id import parse_node
from madkv.partitions import MANAGERS, PartitionMap
from madkv.raft.configuration import DISK_ID_BYTES, Configuration, Member
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.settings import Settings
from madkv.state.operations import SINCE, FillManager, Join, Move, Operation, Register, Remove, Vacate
from madkv.wire import codec
from madkv.wire.boxes import Box


@attrs.frozen
class RegisterRequest:
    """The arguments of the AMP command Register."""

    cluster: str
    """Empty if the server's disk is empty."""
    api_port: int
    p2p_port: int
    register: Register
    leads: bool = False
    """Whether the server leads its group."""
    ready: Configuration | None = None
    """From a leader: the voters of its group, and as learners, the standbys that have caught up."""
    silent: Collection[Member] = ()
    """From a leader: the standbys that do not answer it."""
    address: Address | None = None
    """The address of its whole machine, if all nodes there have the same."""

    @classmethod
    def read(cls, box: Box) -> "RegisterRequest":
        """Read the arguments. Raises InvalidArgument."""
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
        )


def new_cluster_advice(directory: Path) -> str:
    """Return how to start a new cluster while the managers still know an earlier one."""
    path = os.fsencode(directory)  # It may contain any bytes, but a message is UTF-8.
    this = shown(path, len(path))
    return f"For a new, empty cluster, first remove the directory of each manager; this one has {this}"


@attrs.define(eq=False)
class Registrar:
    """The answers of one manager. The `async` methods wait for answers of the replica, which always come."""

    _replica: Replica
    _fsm: ClusterFSM
    _member: Member
    _settings: Settings | None
    """From the command line, as the next one and the last one; None on a machine that has joined."""
    _ports: tuple[int, ...]
    """The managers' p2p ports by their numbers."""
    _first: Callable[[], Configuration]
    """Returns the first configuration of the managers."""
    _who_answers: WhoAnswers
    _require_level: Callable[[int, str], Awaitable[None]]
    """That of the managers' GroupLevel."""
    _directory: Path
    _changed: Callable[[], None] = lambda: None
    """Called when a machine has joined or left."""
    _own_address: Address | None = None
    """The address of this manager for clients, if the servers of its machine have the same."""
    _found: dict[tuple[int, Place], Address] = attrs.field(init=False, factory=dict)
    """By epoch: servers that answer at their addresses in --servers, but not at those in the map of that epoch."""
    _p2p_ports: dict[Place, int] = attrs.field(init=False, factory=dict)
    """The ports for peers of the servers that have registered at this manager."""

    def partition_map(self) -> PartitionMap:
        """Return the partition map. Raises Busy until every server has registered."""
        machine = self._founded()
        waiting = machine.waiting_message()
        if waiting is not None:
            raise Busy(waiting)
        addresses = self.addresses()
        if machine.level < SINCE[Move] and self._settings is not None:
            # Only the leading manager finds out whether servers have moved since the founding.
            for place, given in self._settings.addresses.items():
                if given != addresses[place]:
                    raise Busy(
                        f"{machine.name_of(*place)} does not answer yet at its new address, {show_address(given)}"
                    )
        return machine.partition_map(addresses)

    def addresses(self) -> dict[Place, Address]:
        """Return the addresses for clients of all servers, and of the managers that have moved."""
        return self._fsm.addresses | self._found_now()

    def moved_managers(self) -> list[Address]:
        """Return the addresses of the managers that have moved since the founding, as far as this one knows."""
        return [address for (partition, _), address in self._fsm.addresses.items() if partition == MANAGERS]

    async def register(self, claim: RegisterRequest) -> bytes:
        """Register a server if it is not registered yet, and return the fields of the answer.

        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        await self._released()
        machine, register = self._founded(), claim.register
        if claim.cluster and claim.cluster != machine.cluster:
            raise Rejected(
                f"this server's directory belongs to cluster {shown(claim.cluster.encode())}; these managers are those "
                f"of cluster {machine.cluster}: see its --backer and its --managers"
            )
        machine.check_disk(register.disk)
        place = partition, _ = register.partition, register.replica
        is_told = not register.ports and bool(claim.p2p_port)  # the managers tell it where its peers are
        if partition in machine.first_configurations:  # the group has begun, and its ports may change
            known = machine.slots.get(place)
            if known is not None and (is_told or len(known.ports) == len(register.ports)):
                register = attrs.evolve(register, ports=known.ports)
        elif is_told and claim.p2p_port == claim.api_port and machine.group_size(partition) > 1:
            ports = [port for (group, _), (_, port) in sorted(machine.addresses.items()) if group == partition]
            register = attrs.evolve(register, ports=tuple(ports))
        machine.check_server(register)
        if partition not in machine.first_configurations:
            await self._check_address(place, claim.api_port)
        try:
            slot = machine.slot_after(register, has_data=bool(claim.cluster))
        except Rejected as refusal:
            if claim.cluster:
                raise
            if claim.register.ports and machine.group_size(partition) == machine.settings.rf:
                machine.check_peers(claim.register, machine.settings.rf)  # then no disk should be given up
            raise Rejected(f"{refusal}. {new_cluster_advice(self._directory)}") from None
        await self._take(slot, register)
        self._p2p_ports[place] = claim.p2p_port
        if claim.ready is not None:
            await self._change_votes(partition, claim.ready, claim.silent)
        machine.check_disk(register.disk)  # it may have been removed meanwhile
        first = machine.first_configurations.get(partition)
        fields = codec.fields(
            cluster=machine.cluster,
            epoch=machine.epoch,
            ownership=machine.ownership_of(partition),
            wanted=machine.wanted(partition),
            left=machine.numbers_left(partition) or None,
            first=first,
            addresses=show_nodes(self._addresses_for(place)),
        )
        if first is None:
            return fields
        published = machine.addresses[place]
        given = published if self._settings is None else self._settings.addresses.get(place, published)
        if claim.address is not None and machine.level >= SINCE[Join]:
            if partition == 0 and claim.address != published:
                await self._follow_machine(place, claim.address)
        elif given != published:
            await self._follow_options(place, given)
        return fields + await self._missed(place) if claim.leads else fields

    async def _change_votes(self, partition: int, ready: Configuration, silent: Collection[Member]) -> None:
        """Change the votes of a group if they should change, given what its leader has said."""
        machine = self._fsm
        try:
            for voter in sorted(ready.voters):  # it may have died before it could tell this itself
                other = machine.slots.get((partition, voter.replica))
                if other is not None and other.is_catching_up and other.disk == voter.disk:
                    await self._propose(Register(partition, *voter, other.ports, has_vote=True))
            change = machine.to_change(partition, ready.learners, silent)
            if change is not None:
                await self._propose(change)
        except Rejected:
            pass  # The slots have changed meanwhile. That is no fault of this leader, which will register again.

    def _addresses_for(self, place: Place) -> dict[str, Address]:
        """Return where a server finds the other replicas of its group, and the managers that have moved."""
        machine, found = self._fsm, {}
        for other, (host, port) in self.addresses().items():
            if other[0] == place[0] and other != place and other in machine.slots:
                ports = machine.slots[other].ports  # none if it has one port for everything
                port = self._p2p_ports.get(other) or (ports[other[1]] if ports else port)
            elif other[0] != MANAGERS:
                continue
            found[machine.name_of(*other)] = host, port
        return found

    async def _follow_options(self, place: Place, given: Address) -> None:
        """Publish the address that is `given` for a server in this manager's --servers, if it answers only there.

        So clients find a cluster again that was started with new addresses for all machines.
        """
        machine = self._fsm
        if await self._who_answers(given) != place or await self._is_at(place, machine.addresses[place]):
            self._found.pop((machine.epoch, place), None)
            return
        self._found[machine.epoch, place] = given
        move = Move(tuple((*each, address) for each, address in self._found_now().items()))
        if machine.level >= SINCE[Move]:
            try:
                machine.check_move(move)
            except Rejected:  # If two servers have exchanged their addresses, they move when both are found.
                return
            await self._propose(move)

    async def _follow_machine(self, place: Place, address: Address) -> None:
        """Publish the address with which a machine was started, for all of its nodes, if it answers only there."""
        machine = self._fsm
        before = machine.addresses[place]
        if await self._who_answers(address) == place and not await self._is_at(place, before):
            nodes = [other for other, at in sorted(machine.addresses.items()) if at == before and other[1] == place[1]]
            if nodes:  # or else it was removed, or has moved meanwhile
                move = Move(tuple((*node, address) for node in nodes))
                machine.check_move(move)
                await self._propose(move)

    def _found_now(self) -> dict[Place, Address]:
        return {place: address for (epoch, place), address in self._found.items() if epoch == self._fsm.epoch}

    async def _is_at(self, place: Place, address: Address) -> bool:
        """Return whether a node answers at this address. A slow node counts: a move would only add to its load.

        At the address of a whole machine, its first server answers.
        """
        found, known = await self._who_answers(address), self._fsm.addresses
        return found in (place, SLOW) or (found == (0, place[1]) and known.get((0, place[1])) == known.get(place))

    async def _missed(self, place: Place) -> bytes:
        """If a leader does not answer at its address, return the fields that say so and name the replicas that do."""
        addresses = self.addresses()
        if await self._is_at(place, addresses[place]):
            return b""
        others = [other for other in addresses if other[0] == place[0] and other != place]
        asked = [(other, self._who_answers(addresses[other])) for other in others]
        found = [other[1] for other, answer in asked if await answer == other]
        return codec.fields(missed=show_address(addresses[place]), found=tuple(found))

    async def move(self, text: str) -> None:
        """Change the addresses of nodes for clients. `text` has NODE=HOST:PORT for each, separated by commas.

        Raises InvalidArgument, Rejected, NotLeader, Busy, Interrupted.
        """
        await self._require_level(SINCE[Move], "changing an address")
        addresses = parse_nodes(text)
        await self._released()
        machine = self._founded()
        move = Move(tuple((*self._place_of(name), address) for name, address in addresses.items()))
        if len({(partition, replica) for partition, replica, _ in move.addresses}) < text.count(",") + 1:
            raise InvalidArgument("a node is named twice")
        machine.check_move(move)
        asked = [self._who_answers(address) for address in addresses.values()]
        for (name, address), answer in zip(addresses.items(), asked, strict=True):
            found = await answer
            if found != self._place_of(name):
                there = found if isinstance(found, str) else f"{machine.name_of(*found)} answers there"
                raise Rejected(f"{name} does not answer at {show_address(address)}: {there}. Start it there first")
        known = machine.addresses
        if any(known.get((partition, replica)) != address for partition, replica, address in move.addresses):
            await self._propose(move)

    def _place_of(self, name: str) -> Place:
        """Return the place of a node. Raises InvalidArgument for the name of a group with several replicas."""
        node = parse_node(name)
        partition = MANAGERS if node.partition is None else node.partition
        size = self._fsm.group_size(partition)
        if node.replica is None and size > 1:
            raise InvalidArgument(f"{name} has {size} replicas: name one of them, such as {name}.1")
        return partition, node.replica or 0

    async def join(self, join: Join, check: Callable[[str], None]) -> bytes:
        """Let a machine join, and return the fields of the answer. Its port accepts connections, but does not answer.

        `check` gets the name that its manager will have, and raises Rejected if the machine's certificate does not fit.
        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        await self._require_level(SINCE[Join], "adding a machine")
        await self._released()
        machine = self._founded()
        for place, address in machine.addresses.items():
            if address[0] in WILDCARDS or (is_loopback(address[0]) and not is_loopback(join.address[0])):
                raise Rejected(
                    f"other machines cannot find {machine.name_of(*place)} at {show_address(address)}: start it there "
                    "with the address of its machine first, such as `madkv start kv0:3777`"
                )
        number = machine.number_for(join)
        check(f"m.{number}")
        if machine.number_of(join.disk) is None or machine.addresses[MANAGERS, number] != join.address:
            found = await self._who_answers(join.address)
            if found != SLOW:
                there = found if isinstance(found, str) else f"{machine.name_of(*found)} answers there"
                raise Rejected(f"m.{self._member.replica} cannot reach it at {show_address(join.address)}: {there}")
            here = MANAGERS, self._member.replica
            if self._own_address is not None and here not in machine.addresses:
                await self._propose(Move(((*here, self._own_address),)))
            await self._propose(join)
        self._changed()
        return codec.fields(
            cluster=machine.cluster,
            replica=machine.number_of(join.disk),
            partitions=machine.settings.partitions,
            first=machine.first_configurations[MANAGERS],
        )

    async def remove(self, remove: Remove) -> None:
        """Let a machine leave. Raises Rejected, NotLeader, Busy, Interrupted."""
        await self._require_level(SINCE[Remove], "removing a machine")
        await self._released()
        self._founded()
        await self._propose(remove)
        self._changed()

    async def replace_disk(self, name: str) -> None:
        """Give up a node's disk. Raises InvalidArgument, Rejected, NotLeader, Busy, Interrupted."""
        parse_node(name)
        await self._released()
        self._founded()
        await self._propose(Vacate(*self._place_of(name)))

    async def introduce(self, claim: IntroduceRequest) -> IntroduceResponse:
        """Answer a manager on an empty directory with the group's first configuration, if it may join.

        Raises Rejected, NotLeader, Busy, Interrupted.
        """
        machine, member, here = self._fsm, claim.member, self._member.replica
        first = self._first()
        founded = machine.founded
        settings = self._settings if founded is None else founded.settings
        if settings is None:
            raise Busy(f"m.{here} is catching up")
        claim.check(here, self._ports, settings, may_have_moved=founded is not None)
        answer = IntroduceResponse(self._member, Configuration(frozenset()), first)
        if founded is None:
            if member in first.voters:
                return answer  # the others have decided while it was away
            raise Busy(f"m.{here} is about to found the cluster")
        if machine.slots[MANAGERS, member.replica] in (Slot(member.disk), Slot(member.disk, is_catching_up=True)):
            return answer
        await self._released()
        fill = FillManager(*member)
        await self._take(machine.slot_after(fill), fill)
        return answer

    def _founded(self) -> ClusterFSM:
        if self._fsm.founded is None:
            raise Busy("the managers are about to found the cluster")
        return self._fsm

    async def _check_address(self, place: Place, port: int) -> None:
        """Raise Rejected if --servers has another port for a server, or a wrong order when it registers first."""
        machine = self._fsm
        addresses = (self._settings or machine.settings).addresses  # they may have changed since the founding
        address = addresses[place]
        if address[1] != port:
            name = machine.name_of(*place)
            raise Rejected(f"{name} has --api-port {port}; the managers' --servers says {show_address(address)}")
        if place not in machine.slots:
            await check_order(machine, addresses, place, self._who_answers)

    async def _take(self, slot: Slot, operation: Register | FillManager) -> None:
        """Propose an operation if it would change the slot."""
        if self._fsm.slots.get((operation.partition, operation.replica)) != slot:
            await self._propose(operation)

    async def _released(self) -> None:
        """Wait until the state includes everything that was committed before this call."""
        await result_of(self._replica.read, b"")

    async def _propose(self, operation: Operation) -> None:
        await result_of(self._replica.propose, operation)
