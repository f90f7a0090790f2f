"""How much room the machines of a spread store have, once the replicas that are placed have been filled. No I/O.

A machine's *capacity* is what the store can use of its disk: the free space, and the files of its servers. Its *share*
is the part of that capacity that is left. A move must leave its destination a clearly larger share than its source
had, so that no sequence of moves returns to where it began. A move that has begun needs less of a margin, or growth
could cancel it and begin it again.
"""

from collections.abc import Mapping

from madkv.limits import LOG_BYTES_KEPT, MIB
from madkv.manager.cluster_state import ClusterState
from madkv.model.partitions import MANAGERS
from madkv.wire.registration import SpreadReport

FREE_BYTES_MIN, SIZE_FACTOR = 48 * MIB, 1.1
"""A machine takes a replica only if it has this much room, plus this multiple of the partition's size."""
LOW_SHARE, RELIEF_MARGIN = 0.3, 0.1
"""Below this share, a machine gives up a replica to any machine whose share then stays larger by this margin."""
AMPLE_SHARE = 0.45
"""A replica moves for the sake of equal counts only if its destination keeps this share."""
CRITICAL_SHARE, SPREADING_SHARE = 0.1, 0.25
"""Below the first share, a machine gives up a replica even if that crowds another zone. It takes one for the sake of
its zone only if it keeps the second.
"""
BEGUN_SLACK = 0.05
OVERHEAD_BYTES_MAX = LOG_BYTES_KEPT + 16 * MIB
"""What a file needs beyond its pairs, for the log and the reserve. The rest is free pages, which a move sheds."""


class Disks:
    """The machines' disks at one moment. A machine that has not reported counts as empty and large."""

    def __init__(self, state: ClusterState, machines: Mapping[int, SpreadReport], sizes: Mapping[int, int]) -> None:
        """`sizes` are the bytes of each partition's pairs."""
        self._slots, self._sizes = state.slots, sizes
        self._files: dict[tuple[int, int], int] = {}
        self._room: dict[int, float] = {}
        self._leaving = dict.fromkeys(machines, 0)  # the files that are about to be deleted
        self._capacity: dict[int, int] = {}
        for number, report in machines.items():
            slots = {p: slot for (p, n), slot in state.slots.items() if n == number and p != MANAGERS}
            files = report.files
            if files is None:  # It has only just joined.
                files = {each: 0 if slot.is_vacant else self.size(each) for each, slot in slots.items()}
            filling = [each for each, slot in slots.items() if slot.state != "registered"]
            unfilled = sum(max(0, SIZE_FACTOR * self.size(each) - files.get(each, 0)) for each in filling)
            self._files |= {(each, number): size_bytes for each, size_bytes in files.items()}
            self._room[number] = report.free_bytes - unfilled
            self._leaving[number] = sum(files[each] for each in files.keys() - slots)
            self._capacity[number] = report.free_bytes + sum(files.values())

    def size(self, partition: int) -> int:
        """Return the bytes of a partition's pairs."""
        return self._sizes.get(partition, 0)

    def room(self, number: int) -> float:
        """Return a machine's free space, less what its new replicas have yet to take."""
        return self._room.get(number, 0)

    def needed(self, partition: int) -> float:
        """Return the room that a machine must have to take a replica."""
        return FREE_BYTES_MIN + SIZE_FACTOR * self.size(partition)

    def share(self, number: int, taking_bytes: float = 0) -> float:
        """Return the share of its capacity that a machine has left, after taking more."""
        if number not in self._room:
            return 1.0
        return (self._room[number] + self._leaving[number] - taking_bytes) / max(1, self._capacity[number])

    def is_low(self, number: int) -> bool:
        """Return whether a machine should give up a replica."""
        return self.share(number) < LOW_SHARE

    def relieves(self, partition: int, source: int, to: int, below: float = LOW_SHARE) -> bool:
        """Return whether a replica should move because its machine has less than the share `below`."""
        slack, before = BEGUN_SLACK * ((partition, to) in self._slots), self.share(source)
        return before < below + slack and self.share_after(partition, to, source) >= before + RELIEF_MARGIN - slack

    def keeps(self, share: float, partition: int, to: int, source: int | None = None) -> bool:
        """Return whether a machine can take a replica, and still have this share."""
        return self.share_after(partition, to, source) >= share - BEGUN_SLACK * ((partition, to) in self._slots)

    def share_after(self, partition: int, to: int, source: int | None = None) -> float:
        """Return a machine's share once it has a replica, whose file will be about as large as that on `source`."""
        if (partition, to) in self._slots:
            return self.share(to)
        pairs, file = SIZE_FACTOR * self.size(partition), 0 if source is None else self._files.get((partition, source))
        return self.share(to, max(pairs, min(file or 0, pairs + OVERHEAD_BYTES_MAX)))
