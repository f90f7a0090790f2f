"""A slot: the managers' record of one replica's disk. No I/O."""

import struct

import attrs

from madkv.raft.configuration import DISK_ID_BYTES

_SLOT = struct.Struct(f">{DISK_ID_BYTES}s??B")
_STANDBY = b"\1"


@attrs.frozen
class Slot:
    """The disk that is registered for a replica."""

    disk: bytes
    ports: tuple[int, ...] = ()
    """The group's p2p ports by replica number, as configured on this replica."""
    is_vacant: bool = False
    """Whether the disk was retired and no replacement has registered yet."""
    is_catching_up: bool = False
    """Whether the disk should be a voter but has not been promoted yet."""
    is_standby: bool = False
    """Whether the replica should remain a learner. Slots that are not standbys keep the level 1 row format."""

    @classmethod
    def awaiting_disk(cls, *, is_standby: bool) -> "Slot":
        """Return the slot for a new replica of a spread store. Its machine draws the disk id."""
        return cls(bytes(DISK_ID_BYTES), is_vacant=True, is_standby=is_standby)

    @property
    def is_new(self) -> bool:
        """Whether the slot has never had a disk."""
        return self.is_vacant and not any(self.disk)

    @property
    def state(self) -> str:
        """Return a short state label for `madkv status`."""
        if self.is_vacant:
            return "new" if self.is_new else "vacant"
        return "catching up" if self.is_catching_up else "standby" if self.is_standby else "registered"

    def encode(self) -> bytes:
        """Encode the slot as a row."""
        head = _SLOT.pack(self.disk, self.is_vacant, self.is_catching_up, len(self.ports))
        return head + struct.pack(f">{len(self.ports)}H", *self.ports) + _STANDBY * self.is_standby

    @classmethod
    def decode(cls, row: bytes) -> "Slot":
        """Decode a row. Raises ValueError if it is malformed."""
        try:
            disk, is_vacant, is_catching_up, count = _SLOT.unpack_from(row)
            ports = struct.unpack_from(f">{count}H", row, _SLOT.size)
        except struct.error:
            raise ValueError("the row of a slot has a wrong length") from None
        slot = cls(disk, ports, is_vacant, is_catching_up, is_standby=len(row) > _SLOT.size + 2 * count)
        if slot.encode() != row:
            raise ValueError("the row of a slot is malformed")
        return slot
