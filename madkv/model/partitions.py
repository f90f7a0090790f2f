"""The partition map: the key ranges that each partition owns, and the addresses of its replicas. No I/O.

Clients find a replica's address by its number, so a number that no replica has cannot be left out. Such a *vacant slot*
repeats the address of the next replica or, at the end of the list, of the last one. That padding is only for routing:
to show or count replicas, use `addresses_of` and `name_at`.

The line client loads this module before its first call, so it keeps its imports minimal.
"""

import struct
from bisect import bisect_right
from itertools import pairwise

from madkv.errors import InvalidArgument, ProtocolError
from madkv.model.addresses import Address, parse_address, show_address

MANAGERS = 0xFFFF
"""The pseudo partition number of the manager group."""

_HEAD = struct.Struct(">QHHH")  # epoch, length of the cluster id, numbers of ranges and of partitions
_RANGE = struct.Struct(">HH")  # owner, length of the start
_COUNT = struct.Struct(">H")


def group_name(partition: int) -> str:
    """Return the name of the Raft group for a partition number or MANAGERS."""
    return "m" if partition == MANAGERS else f"s{partition}"


class PartitionMap:
    """Sorted ranges that cover the whole key space, each with its owner. A partition may own several ranges."""

    __slots__ = ("cluster", "epoch", "owners", "replicas", "starts")

    def __init__(
        self, epoch: int, cluster: str, starts: list[bytes], owners: list[int], replicas: list[list[Address]]
    ) -> None:
        """Create a map. Range i starts at `starts[i]`, extends to the next start, and belongs to `owners[i]`.

        The first range starts at the empty key. `replicas[p][r]` is the client address of replica r of partition p.
        Raises ValueError if the ranges are unsorted, or if an owner is not a partition.
        """
        if not starts or starts[0] or any(a >= b for a, b in pairwise(starts)):
            raise ValueError("the ranges of a partition map must begin at the empty key and ascend")
        if len(owners) != len(starts) or not all(0 <= owner < len(replicas) for owner in owners):
            raise ValueError("a range of a partition map has no owner")
        if not all(replicas):
            raise ValueError("a partition has no replicas")
        self.epoch = epoch
        self.cluster = cluster
        self.starts = starts
        self.owners = owners
        self.replicas = replicas

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PartitionMap):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    def partition_of(self, key: bytes) -> int:
        """Return the partition that owns `key`."""
        return self.owners[bisect_right(self.starts, key) - 1]

    def addresses_of(self, partition: int) -> list[Address]:
        """Return the address of each of a partition's replicas once. A position in this list is no replica number."""
        return list(dict.fromkeys(self.replicas[partition]))

    def name_at(self, partition: int, slot: int) -> str:
        """Return the name of the replica whose address is in a slot, or that of its group if the number is unknown."""
        slots = self.replicas[partition]
        same = [each for each, address in enumerate(slots) if address == slots[slot]]
        # If the list ends with a repeated address, any of those slots may be the replica's own.
        is_ambiguous = len(same) > 1 and same[-1] == len(slots) - 1
        group = group_name(partition)
        return group if is_ambiguous or len(slots) == 1 else f"{group}.{same[-1]}"

    def pieces(self, start: bytes, end: bytes) -> list[tuple[int, bytes, bytes | None]]:
        """Split the inclusive range from `start` to `end` at partition boundaries, in key order.

        Each segment is a partition, its first key, and the start of the next segment (None for the last). Adjacent
        ranges with the same owner form one segment.
        """
        if start > end:
            return []
        first, last = bisect_right(self.starts, start) - 1, bisect_right(self.starts, end) - 1
        begins = [(self.owners[first], start)]
        for at in range(first + 1, last + 1):
            if self.owners[at] != begins[-1][0]:
                begins.append((self.owners[at], self.starts[at]))
        nexts: list[bytes | None] = [begin for _, begin in begins[1:]]
        return [(owner, begin, following) for (owner, begin), following in zip(begins, [*nexts, None], strict=True)]

    def ranges(self) -> list[list[tuple[bytes, bytes | None]]]:
        """Return each partition's ranges as an inclusive start and an exclusive end (None if unbounded)."""
        ranges: list[list[tuple[bytes, bytes | None]]] = [[] for _ in self.replicas]
        ends: list[bytes | None] = [*self.starts[1:], None]
        for start, end, owner in zip(self.starts, ends, self.owners, strict=True):
            ranges[owner].append((start, end))
        return ranges

    def encode(self) -> bytes:
        """Encode the map for GetMap. Numbers are big-endian, and have 2 bytes, except the epoch's 8.

        The header has the epoch, the lengths of the cluster id and of the lists of ranges and partitions, and that id.
        Each range has its owner, the length of its first key, and that key. Each partition then has a length, and that
        much text: HOST:PORT of its replicas, in the order of their numbers, separated by commas.
        """
        cluster = self.cluster.encode()
        parts = [_HEAD.pack(self.epoch, len(cluster), len(self.starts), len(self.replicas)), cluster]
        for start, owner in zip(self.starts, self.owners, strict=True):
            parts += (_RANGE.pack(owner, len(start)), start)
        for addresses in self.replicas:
            text = ",".join(map(show_address, addresses)).encode()
            parts += (_COUNT.pack(len(text)), text)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> "PartitionMap":
        """Decode the output of `encode`. Raises ProtocolError if the data is malformed."""
        try:
            epoch, cluster_bytes, ranges, partitions = _HEAD.unpack_from(data)
            at = _HEAD.size + cluster_bytes
            cluster = data[_HEAD.size : at].decode()
            starts, owners = [], []
            for _ in range(ranges):
                owner, start_bytes = _RANGE.unpack_from(data, at)
                at += _RANGE.size + start_bytes
                starts.append(data[at - start_bytes : at])
                owners.append(owner)
            replicas = []
            for _ in range(partitions):
                (text_bytes,) = _COUNT.unpack_from(data, at)
                at += _COUNT.size + text_bytes
                replicas.append([parse_address(text) for text in data[at - text_bytes : at].decode().split(",")])
            if at != len(data):
                raise ValueError("it has a wrong length")
            return cls(epoch, cluster, starts, owners, replicas)
        except (struct.error, ValueError, InvalidArgument) as error:
            raise ProtocolError(f"not a partition map: {error}") from None
