"""The managers' state machine: applies placement and membership operations to the cluster state, and persists it.

`ClusterFSM` is to the managers' group what `StateMachine` is to a server group: only log entries change it, identically
on every manager. A slot (see `cluster_state`) goes through these states:

    unused --Register--> a disk --Vacate--> vacant --Register, FillManager--> another disk, catching up --> a disk

Only one disk per group can be replaced at a time. A sole replica's disk cannot be replaced, since no other replica has
its data.

Clients use a node's address only to locate it. `Move` changes the address and increments the partition map's epoch, so
that clients refresh their map.

A joining *machine* gets a number, and the slot with that number in every group, all on one disk and at one address. It
starts as a *standby*: its replicas are learners. `Appoint` promotes two of a group's standbys at a time, which keeps
the number of voters odd. `Remove` deletes all of a machine's slots, which frees its number and bans its disks for good.
Where it was a voter, either a standby is promoted or `Dismiss` demotes another replica.
"""

import struct
from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256

import attrs

from madkv.addresses import Address, parse_address, show_address
from madkv.errors import Busy, InvalidArgument, Rejected, Removed
from madkv.levels import LEVEL_KEY, decode_level, encode_level
from madkv.limits import REPLICAS_MAX
from madkv.manager.slot import Slot
from madkv.partitions import MANAGERS, PartitionMap, group_name
from madkv.raft.configuration import DISK_ID_BYTES, Configuration, Member
from madkv.ranges import KeyRange, Ownership
from madkv.settings import Settings, check_ports
from madkv.state.operations import (
    SINCE,
    Appoint,
    Dismiss,
    FillManager,
    Found,
    GoAlone,
    Join,
    Move,
    Operation,
    Outcome,
    RaiseLevel,
    Register,
    Remove,
    Vacate,
    decode,
    encode,
)
from madkv.state.session_rows import TIME_KEY, decode_time, encode_time

NAMES_SHOWN = 8
VOTERS_MAX = 5
"""Standbys are not promoted beyond this: more voters slow down writes, and five tolerate the loss of two machines."""

_FOUND_KEY = b"f"
_SLOT_KEY = struct.Struct(">cHH")
_FIRST_KEY = struct.Struct(">cH")
_EPOCH = struct.Struct(">Q")

Rows = list[tuple[bytes, bytes]]


def cluster_id(managers: Configuration) -> str:
    """Return a cluster's id, which is derived from the managers' first configuration."""
    return sha256(managers.encode()).hexdigest()[:16]


class ClusterFSM:
    """The managers' replicated state machine."""

    tick_due_ms = None
    """Always None: nothing here expires."""

    def __init__(self) -> None:
        self.founded: Found | None = None
        """The entry that bootstrapped the cluster; None until then."""
        self.slots: dict[tuple[int, int], Slot] = {}
        """Slots by partition (or MANAGERS) and replica. Unused slots are absent."""
        self.first_configurations: dict[int, Configuration] = {}
        """First configurations by partition (or MANAGERS), for the groups that have one."""
        self.addresses: dict[tuple[int, int], Address] = {}
        """The client addresses of all servers, and of the managers that have moved since bootstrap."""
        self.left: set[tuple[int, int]] = set()
        """The places of removed machines whose numbers have not been reused."""
        self.removed: set[bytes] = set()
        """The disk ids of all removed machines."""
        self.former: set[str] = set()
        """The ids of the clusters that this one was forced from (`madkv start --alone`)."""
        self.epoch = 0
        """The partition map's epoch: 1 after bootstrap, incremented when a node moves or a machine joins or leaves."""
        self.level = 1
        """The managers' format level as of `last_applied`. It never decreases."""
        self.time_ms = 0
        self.last_applied = 0
        self._changed: dict[bytes, bytes | None] = {}

    # --- For the Replica ----------------------------------------------------------------------------------------------

    def apply(self, index: int, time_ms: int, operation: Operation) -> Outcome:
        """Apply the operation at `index`, which must follow `last_applied`. Return the error if it is refused."""
        self.skip(index)
        self.time_ms = max(self.time_ms, time_ms)
        if self.founded is None and not isinstance(operation, (RaiseLevel, Found)):
            return Rejected("the cluster is not founded yet")
        try:
            match operation:
                case RaiseLevel():
                    self.level = max(self.level, operation.level)
                    self._changed[LEVEL_KEY] = encode_level(self.level)
                case Found():
                    self._found(operation)
                case Register() | FillManager():
                    self._register(operation)
                case Move():
                    self._move(operation)
                case Vacate():
                    self._vacate(operation.partition, operation.replica)
                case Join():
                    self._join(operation)
                case Appoint():
                    self._appoint(operation)
                case Remove():
                    self._remove(operation.disk)
                case Dismiss():
                    self._dismiss(operation.partition, operation.replica)
                case GoAlone():
                    self._force_new_cluster(Member(operation.replica, operation.disk))
        except (Rejected, Busy) as refusal:
            return refusal
        return None

    def skip(self, index: int) -> None:
        """Advance past an entry without an operation."""
        assert index == self.last_applied + 1, f"entry {index} does not follow {self.last_applied}"
        self.last_applied = index

    def misplaced(self, key: bytes) -> None:
        """Return None: managers store no keys, so none is misplaced."""
        return

    def recorded(self, writes: object) -> None:
        """Return None: managers have no sessions, so no write is deduplicated."""
        return

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows changed since the last call, with None for deleted rows."""
        rows, self._changed = self._changed, {}
        rows[TIME_KEY] = encode_time(self.time_ms)
        return rows

    def has_changed(self, rows: int, size_bytes: int) -> bool:
        """Return whether `take_changes` would return at least this many rows. They are small, so size is ignored."""
        return len(self._changed) >= rows

    def decode_rows(self, rows: Iterable[tuple[bytes, bytes]]) -> Rows:
        """Return the rows unchanged. There are few enough for `restore` to decode."""
        return list(rows)

    def restore(self, rows: Rows, last_applied: int) -> None:
        """Rebuild the state from these rows. Raises ValueError if one is malformed."""
        self.founded, self.epoch, self.time_ms, self.level = None, 0, 0, 1
        self.slots, self.first_configurations, self.addresses, self._changed = {}, {}, {}, {}
        self.left, self.removed, self.former = set(), set(), set()
        moved: dict[tuple[int, int], Address] = {}
        for key, row in rows:
            if key == TIME_KEY:
                self.time_ms = decode_time(row)
            elif key == LEVEL_KEY:
                self.level = decode_level(row)
            elif key == _FOUND_KEY:
                _, founded = decode(row)
                if not isinstance(founded, Found):
                    raise ValueError("the Found row contains another operation")
                self.epoch = max(self.epoch, 1)
                self._set_founded(founded)
            elif key[:1] == b"s" and len(key) == _SLOT_KEY.size:
                _, partition, replica = _SLOT_KEY.unpack(key)
                self.slots[partition, replica] = Slot.decode(row)
            elif key[:1] == b"c" and len(key) == _FIRST_KEY.size:
                self.first_configurations[_FIRST_KEY.unpack(key)[1]] = Configuration.decode(row)
            elif key[:1] == b"a" and len(key) == _SLOT_KEY.size and len(row) >= _EPOCH.size:
                _, partition, replica = _SLOT_KEY.unpack(key)
                if len(row) > _EPOCH.size:
                    moved[partition, replica] = _address_in(row)
                else:
                    self.left.add((partition, replica))
                self.epoch = max(self.epoch, *_EPOCH.unpack_from(row))
            elif key[:1] == b"r" and len(key) == 1 + DISK_ID_BYTES:
                self.removed.add(key[1:])
            elif key[:1] == b"p":
                self.former.add(key[1:].decode())
            else:
                raise ValueError(f"the key {key[:40]!r} does not belong in a manager's table")
        self.addresses |= moved
        for place in self.left:
            self.addresses.pop(place, None)  # an original member's address is stored in the Found row
        self.last_applied = last_applied

    # --- Queries ------------------------------------------------------------------------------------------------------

    @property
    def settings(self) -> Settings:
        """Return the settings that the cluster was bootstrapped with."""
        assert self.founded is not None
        return self.founded.settings

    @property
    def cluster(self) -> str:
        """Return the cluster's id."""
        assert self.founded is not None
        return cluster_id(self.founded.managers)

    def replicas(self, partition: int) -> list[int]:
        """Return the replica numbers of a partition or of the managers; empty for an unknown partition."""
        places = self.slots if partition == MANAGERS else self.addresses
        return sorted(replica for group, replica in places if group == partition)

    def group_size(self, partition: int) -> int:
        """Return the number of replicas in a group."""
        return len(self.replicas(partition))

    def votes(self, partition: int) -> int:
        """Return how many voters a group should have."""
        standbys = sum(slot.is_standby for (group, _), slot in self.slots.items() if group == partition)
        return self.group_size(partition) - standbys

    def name_of(self, partition: int, replica: int) -> str:
        """Return the name of a node, such as `s0.1`."""
        group = group_name(partition)
        return group if not replica and self.group_size(partition) == 1 else f"{group}.{replica}"

    def wanted(self, partition: int) -> Configuration:
        """Return a group's target configuration: the disks of all non-vacant slots, with standbys as learners."""
        disks = {
            Member(replica, slot.disk): slot.is_standby
            for (group, replica), slot in self.slots.items()
            if group == partition and not slot.is_vacant
        }
        standbys = frozenset(member for member, is_standby in disks.items() if is_standby)
        return Configuration(frozenset(disks) - standbys, standbys)

    def to_change(
        self, partition: int, ready: Collection[Member], silent: Collection[Member] = ()
    ) -> Appoint | Dismiss | None:
        """Return the promotion or demotion that a group needs now, if any.

        The group's leader reports which standbys are `ready` (caught up) and which are `silent` (possibly dead, so no
        change waits for them). The lowest numbers remain voters in every group. With two machines, one therefore holds
        all votes and the other can fail.
        """
        slots = {replica: slot for (group, replica), slot in sorted(self.slots.items()) if group == partition}
        standbys = {number: Member(number, slot.disk) for number, slot in slots.items() if slot.is_standby}
        caught_up = [number for number, member in standbys.items() if member in ready]
        votes = self.votes(partition)
        if votes % 2 == 0:  # a voting machine has left
            if caught_up:
                return Appoint(partition, tuple(caught_up[:1]))
            if any(not slots[number].is_vacant and member not in silent for number, member in standbys.items()):
                return None  # Wait for that standby to catch up.
            return Dismiss(partition, max(slots.keys() - standbys, key=lambda each: (slots[each].is_catching_up, each)))
        if any(slot.is_vacant or slot.is_catching_up for slot in slots.values()):
            return None  # one change at a time
        return Appoint(partition, tuple(caught_up[:2])) if len(caught_up) > 1 and votes + 2 <= VOTERS_MAX else None

    def numbers_left(self, partition: int) -> tuple[int, ...]:
        """Return the unreused numbers of removed machines. Their replicas must not be members of the group."""
        return tuple(sorted(replica for group, replica in self.left if group == partition))

    def number_of(self, disk: bytes) -> int | None:
        """Return the number of the machine that joined with this disk, or None."""
        return next((replica for (_, replica), slot in self.slots.items() if slot.disk == disk), None)

    def ownership_of(self, partition: int) -> Ownership:
        """Return the ranges that a partition owns in the current epoch."""
        assert self.founded is not None
        cut = self.founded.cut
        ends = [start for start, _ in cut[1:]]
        ranges = [
            KeyRange(start, end) for (start, owner), end in zip(cut, [*ends, None], strict=True) if owner == partition
        ]
        return Ownership(self.epoch, tuple(ranges))

    def partition_map(self, addresses: Mapping[tuple[int, int], Address] | None = None) -> PartitionMap:
        """Return the partition map, which is complete only if no server is `missing`.

        `addresses` overrides the attribute of that name.
        """
        assert self.founded is not None
        addresses = self.addresses if addresses is None else addresses
        replicas: dict[int, list[Address]] = {}
        for (partition, replica), address in sorted(addresses.items()):
            if partition != MANAGERS:
                known = replicas.setdefault(partition, [])
                # The index is the replica number. Fill an unused number with another replica's address.
                known += [address] * (replica - len(known) + 1)
        for partition, known in replicas.items():  # A client may be about to use a number from its previous map.
            known += known[-1:] * (max(self.numbers_left(partition), default=0) - len(known) + 1)
        starts, owners = zip(*self.founded.cut, strict=True)
        return PartitionMap(self.epoch, self.cluster, list(starts), list(owners), list(replicas.values()))

    def missing(self) -> list[str]:
        """Return the names of the servers that have never registered."""
        return [self.name_of(*place) for place in self.addresses if place not in self.slots]

    def waiting_message(self) -> str | None:
        """Return a message that names the missing servers, or None if all have registered."""
        missing, count = self.missing(), sum(partition != MANAGERS for partition, _ in self.addresses)
        if not missing:
            return None
        names = ", ".join(missing[:NAMES_SHOWN])
        more = f" and {len(missing) - NAMES_SHOWN} more" if len(missing) > NAMES_SHOWN else ""
        return f"waiting for {names}{more} ({count - len(missing)} of {count} registered)"

    # --- Validation, which also runs before an operation is proposed --------------------------------------------------

    def check_server(self, claim: Register) -> None:
        """Raise Rejected if there is no such server, or if its group's ports conflict with its peers' registrations."""
        partition, replica = claim.partition, claim.replica
        settings, size = self.settings, self.group_size(partition)
        if not size or partition == MANAGERS:
            raise Rejected(
                f"there is no partition {partition}: the managers' --servers are {len(settings.servers)} with "
                f"--server-rf {settings.rf}, so partitions go from 0 to {settings.partitions - 1}"
            )
        if replica not in self.replicas(partition):
            raise Rejected(f"there is no replica {replica}: the managers' --server-rf is {size}")
        if self.level >= SINCE[Join] and partition in self.first_configurations:
            return  # Since its replicas started, the group may have grown and they may have moved.
        self.check_peers(claim, size)
        for other in range(size):
            theirs = self.slots.get((partition, other))
            if theirs is not None and other != replica:
                check_ports(f"s{partition}", replica, claim.ports, other, theirs.ports, before="was registered ")

    def check_peers(self, claim: Register, size: int) -> None:
        """Raise Rejected unless a server's --peers describe a group of this size."""
        if (known := len(claim.ports) or 1) != size:
            name = self.name_of(claim.partition, claim.replica)
            raise Rejected(f"{name} has --peers for {known} replicas; the managers' --server-rf is {size}")

    def slot_after(self, claim: Register | FillManager, *, has_data: bool = False) -> Slot:
        """Return the slot that would result from registering a disk. Raises Rejected.

        `has_data` is whether the disk holds this cluster's data. Such a disk was registered before, and the error must
        say that it was replaced, or the operator might retire its replacement.
        """
        partition, replica = claim.partition, claim.replica
        if replica not in self.replicas(partition):
            raise Rejected(f"there is no manager {replica}: this cluster has {self.group_size(partition)}")
        claimed, name = Slot(claim.disk, claim.ports), self.name_of(partition, replica)
        current = self.slots.get((partition, replica))
        if current is None:
            return claimed
        if current.disk == claim.disk:
            if current.is_vacant:
                raise Rejected(f"the disk of {name} was given up by replace-disk: start it on an empty directory")
            return attrs.evolve(
                claimed, is_catching_up=current.is_catching_up and not claim.has_vote, is_standby=current.is_standby
            )
        replaced = f"this disk of {name} was replaced by another one: start it on"
        if current.is_vacant:
            if claim.has_vote or has_data:  # a voter according to its own log, which stops before its replacement
                raise Rejected(f"{replaced} an empty directory")
            return attrs.evolve(claimed, is_catching_up=not current.is_standby, is_standby=current.is_standby)
        if self.votes(partition) == 1 and not current.is_standby:
            raise Rejected(
                f"{name} is registered on another disk, which has all of its data: start it on the directory it had"
            )
        if has_data:
            raise Rejected(
                f"{replaced} the directory of that one. If that is lost, too: "
                f"`madkv replace-disk {name} --managers …`, then start this on an empty directory"
            )
        raise Rejected(
            f"{name} is registered on another disk. If that disk is lost for good: "
            f"`madkv replace-disk {name} --managers …`, then start this again"
        )

    def check_move(self, move: Move) -> None:
        """Raise Rejected if the new addresses are invalid. Only nodes on the same machine may share an address."""
        after = self.addresses.copy()
        for partition, replica, address in move.addresses:
            if (partition, replica) not in self.slots:
                raise Rejected("this cluster has no such node")
            after[partition, replica] = address
        nodes: dict[Address, tuple[int, int]] = {}
        for place, address in after.items():
            other = nodes.setdefault(address, place)
            if other != place and (self.level < SINCE[Join] or other[1] != place[1]):
                names = f"{self.name_of(*other)} and {self.name_of(*place)}"
                raise Rejected(f"{names} cannot both be at {show_address(address)}: move both with one command")

    def check_disk(self, disk: bytes) -> None:
        """Raise Removed if this disk belongs to a removed machine."""
        if disk in self.removed:
            raise Removed(
                f"this machine was removed from cluster {self.cluster}: to join again, start it on an empty directory"
            )

    def number_for(self, join: Join) -> int:
        """Return a machine's current or prospective number: that of a lost machine at its address, or the lowest free
        one.

        Raises Rejected.
        """
        if waiting := self.waiting_message():
            raise Rejected(waiting)
        self.check_disk(join.disk)
        known = self.number_of(join.disk)
        used = {replica for (_, replica), slot in self.slots.items() if not slot.is_vacant}
        if known is not None and (known not in used or (MANAGERS, known) not in self.addresses):
            raise Rejected("the disk of this machine was given up: start it on an empty directory")
        there = {place for place, address in self.addresses.items() if address == join.address and place[1] != known}
        if taken := sorted(place for place in there if known is not None or not self.slots[place].is_vacant):
            name = self.name_of(*taken[0])
            raise Rejected(
                f"{name} is at {show_address(join.address)} on another disk. If that disk is lost for good: "
                f"`madkv remove {show_address(join.address)} --managers …`, then start this again"
            )
        free = [number for number in range(REPLICAS_MAX) if number not in used]
        if known is None and not free:
            raise Rejected(f"a cluster has at most {REPLICAS_MAX} machines")
        return min([number for _, number in there] or free) if known is None else known

    # --- Transitions, which raise without changing anything if they are refused ---------------------------------------

    def _found(self, found: Found) -> None:
        if self.founded is not None:
            if difference := self.settings.difference(found.settings):
                raise Rejected(f"this cluster was founded with {difference}")
            return
        self.epoch = 1
        self._set_founded(found)
        self._changed[_FOUND_KEY] = encode(0, found)
        for member in found.managers.voters:
            self._set_slot(MANAGERS, member.replica, Slot(member.disk))
        self._set_first(MANAGERS, found.managers)

    def _set_founded(self, found: Found) -> None:
        self.founded, self.addresses = found, found.settings.addresses

    def _register(self, claim: Register | FillManager) -> None:
        if isinstance(claim, Register):
            self.check_server(claim)
        partition = claim.partition
        self._set_slot(partition, claim.replica, self.slot_after(claim))
        wanted = self.wanted(partition)
        if partition not in self.first_configurations and len(wanted.voters) == self.group_size(partition):
            self._set_first(partition, wanted)

    def _vacate(self, partition: int, replica: int) -> None:
        if replica not in self.replicas(partition):
            raise Rejected("this cluster has no such node")
        name = self.name_of(partition, replica)
        slot = self.slots.get((partition, replica))
        if self.votes(partition) == 1 and not (slot is not None and slot.is_standby):
            raise Rejected(f"{name} has no other replica to get its data from: its disk cannot be replaced")
        if slot is None:
            raise Rejected(f"{name} has never registered: it needs no replacement, just start it")
        if partition not in self.first_configurations:
            # The group has not started, so the disk has no data that a replacement would need.
            del self.slots[partition, replica]
            self._changed[_SLOT_KEY.pack(b"s", partition, replica)] = None
            return
        for (group, other), theirs in sorted(self.slots.items()):
            # A disk that is not yet a voter may be blocking the promotion of others.
            is_blocking = theirs.is_vacant or (theirs.is_catching_up and not slot.is_catching_up)
            if group == partition and other != replica and is_blocking:
                why = "is still catching up" if theirs.is_catching_up else "has no new disk yet"
                raise Rejected(f"replace one disk of a group at a time: {self.name_of(group, other)} {why}")
        self._set_slot(partition, replica, attrs.evolve(slot, is_vacant=True, is_catching_up=False))

    def _move(self, move: Move) -> None:
        self.check_move(move)
        self.epoch += 1
        for partition, replica, address in move.addresses:
            self._set_address(partition, replica, address)

    def _join(self, join: Join) -> None:
        number = self.number_for(join)
        if self.number_of(join.disk) is None:
            for partition in (*range(self.settings.partitions), MANAGERS):
                current = self.slots.get((partition, number))
                # A disk that replaces a lost voter becomes a voter.
                is_standby = current is None or current.is_standby
                self._set_slot(partition, number, Slot(join.disk, is_catching_up=not is_standby, is_standby=is_standby))
        elif self.addresses[MANAGERS, number] == join.address:
            return
        self.epoch += 1
        for partition in (*range(self.settings.partitions), MANAGERS):
            self._set_address(partition, number, join.address)

    def _appoint(self, appoint: Appoint) -> None:
        partition, replicas = appoint.partition, appoint.replicas
        slots = {replica: self.slots.get((partition, replica)) for replica in replicas}
        if (self.votes(partition) + len(slots)) % 2 == 0:
            raise Rejected("a group has an odd number of votes")
        for replica, slot in slots.items():
            if slot is None or not slot.is_standby or slot.is_vacant:
                raise Rejected(f"{self.name_of(partition, replica)} is not a standby")
        for replica, slot in slots.items():
            assert slot is not None
            self._set_slot(partition, replica, attrs.evolve(slot, is_standby=False, is_catching_up=True))

    def _remove(self, disk: bytes) -> None:
        if disk in self.removed:
            return
        number = self.number_of(disk)
        places = [place for place in self.slots if place[1] == number]
        self._check_removal(places)
        self.epoch += 1
        for place in places:
            self._free(place)

    def _free(self, place: tuple[int, int]) -> None:
        """Delete a slot, and ban its disk for good."""
        self._ban_disk(self.slots.pop(place).disk)
        self.addresses.pop(place, None)
        self.left.add(place)
        self._changed[_SLOT_KEY.pack(b"s", *place)] = None
        self._changed[_SLOT_KEY.pack(b"a", *place)] = _EPOCH.pack(self.epoch)

    def _ban_disk(self, disk: bytes) -> None:
        self.removed.add(disk)
        self._changed[b"r" + disk] = _EPOCH.pack(self.epoch)

    def _force_new_cluster(self, me: Member) -> None:
        first = Configuration(frozenset((me,)))
        assert self.founded is not None
        if self.founded.managers == first:
            return
        self.epoch += 1
        self.former.add(self.cluster)
        self._changed[b"p" + self.cluster.encode()] = _EPOCH.pack(self.epoch)
        self.founded = attrs.evolve(self.founded, managers=first)
        self._changed[_FOUND_KEY] = encode(0, self.founded)
        for place, slot in list(self.slots.items()):
            if place[1] == me.replica:
                self._ban_disk(slot.disk)
                self._set_slot(*place, Slot(me.disk, slot.ports))
            else:
                self._free(place)
        for partition in (*range(self.settings.partitions), MANAGERS):
            self._set_first(partition, first)

    def _check_removal(self, places: Collection[tuple[int, int]]) -> None:
        """Raise Rejected if a group needs one of these nodes, or Busy if that may be temporary."""
        if not places:
            raise Rejected("this cluster has no such machine")
        for place in sorted(places):
            partition, slot = place[0], self.slots[place]
            if slot.is_standby:
                continue
            if self.votes(partition) == 1:
                name = self.name_of(*place)
                raise Rejected(f"{name} has the only vote of its group: it can leave when there are three machines")
            others = [self.slots[other] for other in self.slots if other[0] == partition and other != place]
            others = [theirs for theirs in others if not theirs.is_standby]
            if any(theirs.is_vacant for theirs in others):
                raise Rejected(f"group {group_name(partition)} has lost another disk, which must be replaced first")
            has_only_vote = all(theirs.is_catching_up for theirs in others) and not slot.is_catching_up
            if has_only_vote or self.votes(partition) % 2 == 0:
                raise Busy(f"group {group_name(partition)} is about to change its votes")

    def _dismiss(self, partition: int, replica: int) -> None:
        slot = self.slots.get((partition, replica))
        if slot is None or slot.is_standby or self.votes(partition) % 2:
            raise Rejected(f"{self.name_of(partition, replica)} keeps its vote")
        self._set_slot(partition, replica, attrs.evolve(slot, is_standby=True, is_catching_up=False))

    def _set_address(self, partition: int, replica: int, address: Address) -> None:
        self.addresses[partition, replica] = address
        self.left.discard((partition, replica))
        row = _EPOCH.pack(self.epoch) + show_address(address).encode()
        self._changed[_SLOT_KEY.pack(b"a", partition, replica)] = row

    def _set_slot(self, partition: int, replica: int, slot: Slot) -> None:
        self.slots[partition, replica] = slot
        self._changed[_SLOT_KEY.pack(b"s", partition, replica)] = slot.encode()

    def _set_first(self, partition: int, first: Configuration) -> None:
        self.first_configurations[partition] = first
        self._changed[_FIRST_KEY.pack(b"c", partition)] = first.encode()


def _address_in(row: bytes) -> Address:
    try:
        return parse_address(row[_EPOCH.size :].decode())
    except InvalidArgument as error:
        raise ValueError(str(error)) from None
