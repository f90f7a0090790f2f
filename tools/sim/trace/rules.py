"""Finds the commits and compactions that a trace marks as wrong, using the contents of the disks.

The observed code may be mutated, so the checks trust none of its state except the terms in its log.
"""

from collections.abc import Sequence

from madkv.raft.core import RaftCore
from tools.sim.group import SimulatedReplica
from tools.sim.rules.disks import is_on_disk


def commit_violation(machines: Sequence[SimulatedReplica], core: RaftCore, index: int) -> str:
    """Return the rule that a leader breaks by committing an entry, or ""."""
    voters = core.configuration.voters
    term = core.log.term_of(index)
    if term is not None and term != core.term:
        return f"entry {index} is from term {term}, and a leader may count replicas only for its current term"
    if term is None or not voters <= {machine.member for machine in machines}:
        return ""  # The entry was compacted, or a since-replaced disk may have acknowledged it.
    for each in core.configuration.voter_sets:
        holders = [
            str(machine)
            for machine in machines
            if machine.member in each and is_on_disk(machine.disk_image, index, term)
        ]
        if 2 * len(holders) <= len(each):
            return f"entry {index} is on the disks of {', '.join(holders) or 'none'} only, of {len(each)} voters"
    return ""


def compaction_violation(machine: SimulatedReplica) -> str:
    """Return the rule that a replica breaks by compacting its log, or ""."""
    meta = machine.disk_image.meta
    if meta is None or meta.snapshot_index <= meta.applied_index:
        return ""
    return f"its state machine is durable only up to entry {meta.applied_index}"
