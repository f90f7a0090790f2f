"""What the operator has asked for with `madkv split`, `copies` and `remove`. No I/O.

A store is *spread* once it has this record. From then on, the managers decide which machines hold each partition.
"""

import struct
from collections.abc import Iterable

import attrs

from madkv.limits import KEY_BYTES_MAX, PARTITIONS_MAX, REPLICAS_MAX

COPIES = 3, 5
REPAIR_SECONDS, REPAIR_SECONDS_MIN, REPAIR_SECONDS_MAX = 600, 10, 30 * 86_400
"""How long a machine may be silent before its replicas are rebuilt elsewhere. The default outlasts a reboot."""
_HEAD = struct.Struct(">BIH")  # copies, repair seconds, draining machines


@attrs.frozen
class Spread:
    """The managers' record of a spread store."""

    copies: int = 0
    """The number of replicas of each partition; 0 if every machine holds every partition."""
    repair_seconds: int = REPAIR_SECONDS
    draining: frozenset[int] = frozenset()
    """The numbers of the machines whose replicas move to the others."""
    splits: tuple[bytes, ...] = ()
    """The key of each finished split, oldest first. Each has added the partition with the next number."""
    splitting: bytes = b""
    """The key of the split in progress; empty if there is none."""

    def encode(self) -> bytes:
        """Encode the numbers, followed by the keys with their lengths. `splitting` is the last."""
        keys = [len(key).to_bytes(2) + key for key in (*self.splits, self.splitting)]
        return _HEAD.pack(self.copies, self.repair_seconds, mask_of(self.draining)) + b"".join(keys)

    @classmethod
    def decode(cls, data: bytes) -> "Spread":
        """Decode the output of `encode`. Raises ValueError."""
        keys, at = list[bytes](), _HEAD.size
        while at < len(data) and len(keys) <= PARTITIONS_MAX:
            start, at = at + 2, at + 2 + int.from_bytes(data[at : at + 2])
            keys.append(data[start:at])
        if at != len(data) or not keys or not all(keys[:-1]) or max(map(len, keys)) > KEY_BYTES_MAX:
            raise ValueError("the record of a spread store has invalid keys")
        copies, repair_seconds, draining = _HEAD.unpack_from(data)
        if copies not in (0, *COPIES) or draining >> REPLICAS_MAX:
            raise ValueError("the record of a spread store has invalid numbers")
        return cls(copies, repair_seconds, numbers_in(draining), tuple(keys[:-1]), keys[-1])


def mask_of(numbers: Iterable[int]) -> int:
    """Return a set of machine numbers as a bit mask."""
    return sum(1 << number for number in numbers)


def numbers_in(mask: int) -> frozenset[int]:
    """Return the machine numbers in a bit mask."""
    return frozenset(number for number in range(REPLICAS_MAX) if mask >> number & 1)
