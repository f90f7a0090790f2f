"""Figures of a run under faults: how long writes paused, and how long calls took. Pure."""

import statistics
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

import attrs

from madkv.partitions import PartitionMap
from madkv.topology import NodeId
from tools.linearizability.history import Operation

WRITES = ("PUT", "SWAP", "DELETE")


@attrs.define
class Fault:
    """A fault: what it was, which nodes had it, and when (of the monotonic clock)."""

    what: str
    nodes: tuple[NodeId, ...]
    began_ns: int
    healed_ns: int
    """When the cause was gone: the nodes were started again, for example."""
    recovered_ns: int
    """When the nodes had caught up."""
    pause_seconds: float = 0.0
    """The longest time without an acknowledged write in a partition that the fault struck."""
    healed_pause_seconds: float = 0.0
    """The same from the healing on."""

    def measure(self, partition_map: PartitionMap, history: Iterable[Operation]) -> None:
        """Set the pauses. A fault that struck only managers counts for all partitions."""
        groups = {node.group for node in self.nodes}
        struck = {int(group[1:]) for group in groups if group != "m"} or set(range(len(partition_map.replicas)))
        times: dict[int, list[int]] = {partition: [] for partition in struck}
        for each in history:
            if each.kind in WRITES and each.returned_ns and (of := partition_map.partition_of(each.key)) in struck:
                times[of].append(each.returned_ns)
        longest_ns = healed_ns = 0
        for returned in times.values():
            returned.sort()
            first = max(0, bisect_right(returned, self.began_ns) - 1)
            for before, after in pairwise(returned[first:]):
                if before > self.recovered_ns:
                    break
                longest_ns = max(longest_ns, after - before)
                healed_ns = max(healed_ns, after - max(before, self.healed_ns))
        self.pause_seconds, self.healed_pause_seconds = longest_ns / 1e9, healed_ns / 1e9


def table(faults: Sequence[Fault]) -> list[str]:
    """Return a line for each kind of fault: how often there was one, how long it lasted, how long writes paused."""
    kinds: dict[str, list[Fault]] = {}
    for each in faults:
        kinds.setdefault(each.what, []).append(each)
    width = max((len(kind) for kind in kinds), default=0)
    lines = [f"{'longest, in seconds:':<{width}}  times  until healed  until recovered  no writes for  since healed"]
    for kind, several in sorted(kinds.items()):
        healed = max((fault.healed_ns - fault.began_ns) / 1e9 for fault in several)
        recovered = max((fault.recovered_ns - fault.healed_ns) / 1e9 for fault in several)
        pause, behind = max(each.pause_seconds for each in several), max(each.healed_pause_seconds for each in several)
        numbers = f"{healed:>12.2f}  {recovered:>15.2f}  {pause:>13.2f}  {behind:>12.2f}"
        lines.append(f"{kind:<{width}}  {len(several):>5}  {numbers}")
    return lines


class Calls:
    """The answered calls that were under way in some stretch of time."""

    def __init__(self, history: Iterable[Operation], began_ns: int, ended_ns: int) -> None:
        """Raises ValueError if there is none."""
        took = [
            (each.returned_ns - each.called_ns) / 1e9
            for each in history
            if each.returned_ns is not None and each.returned_ns >= began_ns and each.called_ns < ended_ns
        ]
        if not took:
            raise ValueError("no call was answered")
        self.seconds = sorted(took)
        self.rate = len(took) / ((ended_ns - began_ns) / 1e9)
        """Calls per second."""

    @property
    def median(self) -> float:
        """The median time of a call, in seconds."""
        return statistics.median(self.seconds)

    @property
    def longest(self) -> float:
        """The time of the slowest call, in seconds."""
        return self.seconds[-1]

    def __str__(self) -> str:
        shares = (("99 %", 0.99), ("99.9 %", 0.999))
        parts = [f"{name} {1000 * self.seconds[int(share * (len(self.seconds) - 1))]:.1f}" for name, share in shares]
        return (
            f"{len(self.seconds):,} calls, {self.rate:,.0f} per second, in ms: median {1000 * self.median:.1f}, "
            f"{', '.join(parts)}, longest {1000 * self.longest:.0f}"
        )
