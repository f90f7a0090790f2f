"""Statistics of a fault-injection run: write unavailability and call latency. No I/O."""

import statistics
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

import attrs

from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from tools.linearizability.history import Operation

WRITES = ("PUT", "SWAP", "DELETE")


@attrs.define
class Fault:
    """An injected fault: its kind, the affected nodes, and its monotonic timestamps."""

    what: str
    nodes: tuple[NodeId, ...]
    began_ns: int
    healed_ns: int
    """When the cause was removed, for example by restarting the nodes."""
    recovered_ns: int
    """When the nodes had caught up."""
    pause_seconds: float = 0.0
    """The longest gap between acknowledged writes in an affected partition."""
    healed_pause_seconds: float = 0.0
    """The longest such gap, counted only from `healed_ns`."""

    def measure(self, partition_map: PartitionMap, history: Iterable[Operation]) -> None:
        """Compute the write gaps. A fault that hit only managers is measured across all partitions."""
        groups = {node.group for node in self.nodes}
        affected = {int(group[1:]) for group in groups if group != "m"} or set(range(len(partition_map.replicas)))
        times: dict[int, list[int]] = {partition: [] for partition in affected}
        for each in history:
            if (
                each.kind in WRITES
                and each.returned_ns
                and (partition_id := partition_map.partition_of(each.key)) in affected
            ):
                times[partition_id].append(each.returned_ns)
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
    """Return a table with one row per kind of fault: its count, duration and write unavailability."""
    kinds: dict[str, list[Fault]] = {}
    for each in faults:
        kinds.setdefault(each.what, []).append(each)
    width = max((len(kind) for kind in kinds), default=0)
    lines = [f"{'longest, in seconds:':<{width}}  times  until healed  until recovered  no writes for  since healed"]
    for kind, of_kind in sorted(kinds.items()):
        healed = max((fault.healed_ns - fault.began_ns) / 1e9 for fault in of_kind)
        recovered = max((fault.recovered_ns - fault.healed_ns) / 1e9 for fault in of_kind)
        pause, healed_pause = (
            max(each.pause_seconds for each in of_kind),
            max(each.healed_pause_seconds for each in of_kind),
        )
        numbers = f"{healed:>12.2f}  {recovered:>15.2f}  {pause:>13.2f}  {healed_pause:>12.2f}"
        lines.append(f"{kind:<{width}}  {len(of_kind):>5}  {numbers}")
    return lines


class Calls:
    """Latency statistics of the completed calls that overlap a time interval."""

    def __init__(self, history: Iterable[Operation], began_ns: int, ended_ns: int) -> None:
        """Collect the latencies. Raises ValueError if no completed call overlaps the interval."""
        latencies = [
            (each.returned_ns - each.called_ns) / 1e9
            for each in history
            if each.returned_ns is not None and each.returned_ns >= began_ns and each.called_ns < ended_ns
        ]
        if not latencies:
            raise ValueError("no call completed")
        self.seconds = sorted(latencies)
        self.rate = len(latencies) / ((ended_ns - began_ns) / 1e9)
        """Calls per second."""

    @property
    def median(self) -> float:
        """The median latency, in seconds."""
        return statistics.median(self.seconds)

    @property
    def longest(self) -> float:
        """The maximum latency, in seconds."""
        return self.seconds[-1]

    def __str__(self) -> str:
        percentiles = (("99 %", 0.99), ("99.9 %", 0.999))
        parts = [
            f"{name} {1000 * self.seconds[int(fraction * (len(self.seconds) - 1))]:.1f}"
            for name, fraction in percentiles
        ]
        return (
            f"{len(self.seconds):,} calls, {self.rate:,.0f} per second, in ms: median {1000 * self.median:.1f}, "
            f"{', '.join(parts)}, longest {1000 * self.longest:.0f}"
        )
