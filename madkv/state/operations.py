"""The operations that a replica orders and applies, their outcomes, and their encoding in the log.

Reads are not among these. They change nothing, so they are released at a point in the log and not ordered in it.
"""

import struct
from typing import Any, ClassVar

import attrs

from madkv.addresses import Address, parse_address, show_address
from madkv.errors import InvalidArgument, MadKVError
from madkv.levels import ENTRY_VERSION, RAISE_KIND, decode_raise
from madkv.limits import CLIENT_ID_BYTES
from madkv.partitions import MANAGERS
from madkv.raft.configuration import DISK_ID_BYTES, Configuration
from madkv.ranges import Ownership
from madkv.settings import Settings
from madkv.wire.two_phase import Step, decode_steps, encode_steps
from madkv.wire.writes import DELETE, PUT, Writes, decode_writes, single


class WriteBatch(tuple[Writes, ...]):
    """Messages of clients, in the order in which they take effect: at least one, with at least one write each.

    At format level 1 it is always a single write.
    """

    __slots__ = ()


@attrs.frozen
class OpenSession:
    """Open a session for a client, whose id is 16 random bytes. The same id gets the same session again."""

    client_id: bytes


@attrs.frozen
class CloseSession:
    """Remove a session and its records. If it does not exist, that is not an error."""

    session: int


@attrs.frozen
class Own:
    """The group owns these ranges from this entry on. Without a newer epoch than before, nothing changes."""

    ownership: Ownership


# --- For the managers' group; madkv/manager/placement.py describes what each does -------------------------------------


@attrs.frozen
class Found:
    """The cluster begins, with its settings, its first managers, and the division of the keys.

    `cut` is a list of (start, partition) as in `PartitionMap`. The entry contains it because another version of MadKV
    may divide the keys differently: the managers must not work it out by themselves.
    """

    settings: Settings
    managers: Configuration
    cut: tuple[tuple[bytes, int], ...]


@attrs.frozen
class Register:
    """A server has started on this disk.

    `ports` are the p2p ports of its group in the order of replica numbers: its own, and those that it was given for its
    peers. They are empty in a group of one. `has_vote`: this disk has a vote in its group.
    """

    partition: int
    replica: int
    disk: bytes
    ports: tuple[int, ...]
    has_vote: bool = False


@attrs.frozen
class Vacate:
    """The disk of this replica is lost for good, so another one may replace it. `partition` may be MANAGERS."""

    partition: int
    replica: int


@attrs.frozen
class FillManager:
    """A manager has started on this disk, in place of a lost one. `has_vote`: this disk has a vote in the group."""

    partition: ClassVar[int] = MANAGERS
    ports: ClassVar[tuple[int, ...]] = ()
    replica: int
    disk: bytes
    has_vote: bool = False


@attrs.frozen
class Move:
    """Clients reach these nodes at new addresses from now on."""

    addresses: tuple[tuple[int, int, Address], ...]
    """Partition (or MANAGERS), replica and address of each node."""


@attrs.frozen
class Join:
    """A machine with an empty disk joins the cluster. It hosts a replica of every group, without votes at first."""

    disk: bytes
    address: Address


@attrs.frozen
class Appoint:
    """These replicas of a group get votes."""

    partition: int
    replicas: tuple[int, ...]


@attrs.frozen
class Remove:
    """A machine leaves the cluster for good, with all of its replicas. `disk` is that of any of them."""

    disk: bytes


@attrs.frozen
class Dismiss:
    """This replica of a group gives back its vote, and stays as a standby."""

    partition: int
    replica: int


@attrs.frozen
class GoAlone:
    """All other machines are lost. This one goes on as a new cluster, on a disk with a new id."""

    replica: int
    disk: bytes


# --- For every group --------------------------------------------------------------------------------------------------


@attrs.frozen
class RaiseLevel:
    """The group has this format level from this entry on (`madkv.levels`), unless it had a higher one.

    The entry has its own kind, `EntryKind.LEVEL`. A replica whose version does not know the level refuses it on arrival
    (`wire/peer.py`), so nothing after it gets into that replica's log.
    """

    level: int


@attrs.frozen
class Tick:
    """Contains nothing but the time that every entry carries, for groups with leases."""


@attrs.frozen
class Settle:
    """End parts of transactions across groups, and ask for their outcomes (`madkv.wire.two_phase`)."""

    steps: tuple[Step, ...]

    @property
    def data(self) -> bytes:
        """The steps in their encoding."""
        return encode_steps(self.steps)


Operation = (
    WriteBatch
    | OpenSession
    | CloseSession
    | Own
    | Found
    | Register
    | Vacate
    | FillManager
    | Move
    | Join
    | Appoint
    | Remove
    | Dismiss
    | GoAlone
    | RaiseLevel
    | Tick
    | Settle
)

SINCE: dict[type[Operation], int] = {
    Move: 2,
    Tick: 3,
    **dict.fromkeys((Join, Appoint, Remove, Dismiss, GoAlone, Settle), 4),
}
"""The first level at which an operation may be in a log. Operations that are not listed have level 1."""

Outcome = bool | int | bytes | MadKVError | None
"""Put and Delete: whether the key existed. Swap: the old value or None. OpenSession: the session's index. Settle: a
byte for each step. All others: None. A refusal is an error that is *returned*, not raised, since every replica must
reach the same one."""
Result = Outcome | list[Outcome]
"""The result of an operation. For a WriteBatch, these are the outcomes of all its writes, in order."""

_HEAD = struct.Struct(">BBQ")  # version, kind, time
_WRITE = struct.Struct(">BBQQQQH")  # the same, then session, sequence, floor, key length
_FIXED: dict[type[Operation], tuple[int, struct.Struct]] = {
    OpenSession: (16, struct.Struct(f">{CLIENT_ID_BYTES}s")),
    CloseSession: (17, struct.Struct(">Q")),
    Vacate: (21, struct.Struct(">HH")),
    FillManager: (22, struct.Struct(f">H{DISK_ID_BYTES}s?")),
    RaiseLevel: (RAISE_KIND, struct.Struct(">H")),
    Tick: (26, struct.Struct(">")),
    Remove: (30, struct.Struct(f">{DISK_ID_BYTES}s")),
    Dismiss: (31, struct.Struct(">HH")),
    GoAlone: (32, struct.Struct(f">H{DISK_ID_BYTES}s")),
}
"""Operations of a fixed size: their kinds in the encoding, and the layouts of their attributes."""
_FIXED_BY_KIND = {kind: (operation, layout) for operation, (kind, layout) in _FIXED.items()}
_OWN, _FOUND_KIND, _REGISTER_KIND, _MOVE_KIND, _BATCH, _JOIN_KIND, _APPOINT_KIND = 18, 19, 20, 24, 25, 27, 28
_SETTLE_KIND = 29
_FOUND = struct.Struct(">IH")  # lengths of the settings and of the managers' configuration
_CUT = struct.Struct(">HH")  # partition, length of the start
_REGISTER = struct.Struct(f">HH{DISK_ID_BYTES}s?B")  # partition, replica, disk, whether it has a vote, number of ports
_MOVE = struct.Struct(">HHH")  # partition, replica, length of the address
_JOIN = struct.Struct(f">{DISK_ID_BYTES}sH")  # disk, length of the address
_APPOINT = struct.Struct(">HB")  # partition, number of replicas


def encode(time_ms: int, operation: Operation, level: int = 1) -> bytes:
    """Encode the payload of a log entry at a format level.

    It contains the operation and the group's time in milliseconds, as its proposer knows it.
    """
    if isinstance(operation, WriteBatch):
        if level == 1:
            return _encode_single(time_ms, *operation)
        return b"".join((_HEAD.pack(ENTRY_VERSION, _BATCH, time_ms), *[each.data for each in operation]))
    kind, rest = _encode_rare(operation)
    return _HEAD.pack(ENTRY_VERSION, kind, time_ms) + rest


def decode(payload: bytes) -> tuple[int, Operation]:
    """Return the time and the operation in a payload. Raises ValueError if `encode` did not make it."""
    try:
        version, kind, time_ms = _HEAD.unpack_from(payload)
        if version != ENTRY_VERSION:
            raise ValueError(f"an operation has version {version}, not {ENTRY_VERSION}")
        if kind == _BATCH:
            return time_ms, _decode_batch(payload)
        if PUT <= kind <= DELETE:
            return time_ms, _decode_single(payload)
        if kind == RAISE_KIND:
            return time_ms, RaiseLevel(decode_raise(payload))
        operation = _decode_rare(kind, payload[_HEAD.size :])
    except struct.error:
        raise ValueError("an operation is cut short") from None
    # (Another version may have written the JSON of the settings in another way.)
    if kind != _FOUND_KIND and encode(time_ms, operation) != payload:
        raise ValueError(f"an operation is invalid: kind {kind}, {len(payload)} bytes")
    return time_ms, operation


def _decode_batch(payload: bytes) -> WriteBatch:
    messages: list[Writes] = []
    at = _HEAD.size
    while at < len(payload) or not messages:
        writes, at = decode_writes(payload, at)
        messages.append(writes)
    return WriteBatch(messages)


def _encode_single(time_ms: int, writes: Writes) -> bytes:
    ((kind, sequence, key, value),) = writes.writes
    return _WRITE.pack(ENTRY_VERSION, kind, time_ms, writes.session, sequence, writes.floor, len(key)) + key + value


def _decode_single(payload: bytes) -> WriteBatch:
    _, kind, _, session, sequence, floor, key_bytes = _WRITE.unpack_from(payload)
    key_end = _WRITE.size + key_bytes
    if key_end > len(payload):
        raise ValueError("an operation is cut short")
    write = single(kind, payload[_WRITE.size : key_end], payload[key_end:], session, sequence, floor)
    return WriteBatch((write,))


def _encode_rare(operation: Any) -> tuple[int, bytes]:
    """Return the kind of an operation that is not a write, and its encoding."""
    if type(operation) in _FIXED:
        kind, layout = _FIXED[type(operation)]
        return kind, layout.pack(*attrs.astuple(operation, recurse=False))
    if isinstance(operation, Own):
        return _OWN, operation.ownership.encode()
    if isinstance(operation, Register):
        *numbers, ports, has_vote = attrs.astuple(operation, recurse=False)
        return _REGISTER_KIND, _REGISTER.pack(*numbers, has_vote, len(ports)) + _shorts(ports)
    if isinstance(operation, Move):
        nodes = [(partition, replica, show_address(at).encode()) for partition, replica, at in operation.addresses]
        return _MOVE_KIND, b"".join(_MOVE.pack(*place, len(text)) + text for *place, text in nodes)
    if isinstance(operation, Join):
        text = show_address(operation.address).encode()
        return _JOIN_KIND, _JOIN.pack(operation.disk, len(text)) + text
    if isinstance(operation, Appoint):
        replicas = operation.replicas
        return _APPOINT_KIND, _APPOINT.pack(operation.partition, len(replicas)) + _shorts(replicas)
    if isinstance(operation, Settle):
        return _SETTLE_KIND, operation.data
    assert isinstance(operation, Found)
    settings, managers = operation.settings.encode(), operation.managers.encode()
    parts = [_FOUND.pack(len(settings), len(managers)), settings, managers]
    for start, partition in operation.cut:
        parts += (_CUT.pack(partition, len(start)), start)
    return _FOUND_KIND, b"".join(parts)


def _shorts(numbers: tuple[int, ...]) -> bytes:
    return struct.pack(f">{len(numbers)}H", *numbers)


def _decode_rare(kind: int, rest: bytes) -> Operation:
    """Return what `_encode_rare` has encoded. Raises ValueError or struct.error for most other data."""
    if kind in _FIXED_BY_KIND:
        operation, layout = _FIXED_BY_KIND[kind]
        return operation(*layout.unpack(rest))
    if kind == _OWN:
        return Own(Ownership.decode(rest))
    if kind == _REGISTER_KIND:
        partition, replica, disk, has_vote, count = _REGISTER.unpack_from(rest)
        return Register(partition, replica, disk, struct.unpack(f">{count}H", rest[_REGISTER.size :]), has_vote)
    if kind == _MOVE_KIND:
        return _decode_move(rest)
    if kind == _JOIN_KIND:
        disk, text_bytes = _JOIN.unpack_from(rest)
        return Join(disk, _decode_address(rest[_JOIN.size : _JOIN.size + text_bytes]))
    if kind == _APPOINT_KIND:
        partition, count = _APPOINT.unpack_from(rest)
        return Appoint(partition, struct.unpack(f">{count}H", rest[_APPOINT.size :]))
    if kind == _SETTLE_KIND:
        return Settle(tuple(decode_steps(rest)))
    if kind != _FOUND_KIND:
        raise ValueError(f"an operation has the unknown kind {kind}")
    settings_bytes, managers_bytes = _FOUND.unpack_from(rest)
    at = _FOUND.size + settings_bytes
    settings = Settings.decode(rest[_FOUND.size : at])
    managers = Configuration.decode(rest[at : at + managers_bytes])
    at += managers_bytes
    cut = []
    while at < len(rest):
        partition, start_bytes = _CUT.unpack_from(rest, at)
        at += _CUT.size + start_bytes
        if at > len(rest) or partition >= settings.partitions:
            raise ValueError("the division of the keys is invalid")
        cut.append((rest[at - start_bytes : at], partition))
    starts = [start for start, _ in cut]
    if starts[:1] != [b""] or starts != sorted(set(starts)):
        raise ValueError("the division of the keys is not sorted, or does not begin with the first key")
    return Found(settings, managers, tuple(cut))


def _decode_move(rest: bytes) -> Move:
    if not rest:
        raise ValueError("a move has no nodes")
    addresses = []
    while rest:
        partition, replica, text_bytes = _MOVE.unpack_from(rest)
        text, rest = rest[_MOVE.size : _MOVE.size + text_bytes], rest[_MOVE.size + text_bytes :]
        addresses.append((partition, replica, _decode_address(text)))
    return Move(tuple(addresses))


def _decode_address(text: bytes) -> Address:
    try:
        return parse_address(text.decode())
    except InvalidArgument as error:
        raise ValueError(str(error)) from None
