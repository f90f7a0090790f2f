"""Checks replicas' messages and commits against Raft's rules, using the contents of their disks.

The observed code may be mutated, so the checks trust none of its state except the terms in its log.
"""

from collections.abc import Sequence

from madkv.raft.core import RaftCore
from madkv.raft.messages import AppendReply, Message, VoteReply
from tools.sim.group import Machine


def is_on_disk(machine: Machine, index: int, term: int | None) -> bool:
    """Return whether a machine's disk has an entry, or a snapshot that includes it."""
    disk_image = machine.disk_image
    first = disk_image.meta.snapshot_index + 1 if disk_image.meta is not None else 1
    if index < first:
        return True
    return index - first < len(disk_image.log) and disk_image.log[index - first].term == term


def message_violation(machine: Machine, core: RaftCore, message: Message) -> str:
    """Return the rule that a replica breaks by sending a message, or ""."""
    saved = machine.disk_image.hard_state
    if message.term > saved.term:
        return f"its disk holds only term {saved.term}"
    if (
        isinstance(message, VoteReply)
        and message.granted
        and (saved.term, saved.voted_for) != (message.term, message.to)
    ):
        return "its disk does not hold this vote" if saved.term == message.term else ""
    if isinstance(message, AppendReply):
        index = message.match_index
        if message.term == core.term and not is_on_disk(machine, index, core.log.term_of(index)):
            return f"entry {index} is not on its disk"
    return ""


def commit_violation(machines: Sequence[Machine], core: RaftCore, index: int) -> str:
    """Return the rule that a leader breaks by committing an entry, or ""."""
    voters = core.configuration.voters
    term = core.log.term_of(index)
    if term is not None and term != core.term:
        return f"entry {index} is from term {term}, and a leader may count replicas only for its current term"
    if term is None or not voters <= {machine.member for machine in machines}:
        return ""  # The entry was compacted, or a since-replaced disk may have acknowledged it.
    for each in core.configuration.voter_sets:
        holders = [str(machine) for machine in machines if machine.member in each and is_on_disk(machine, index, term)]
        if 2 * len(holders) <= len(each):
            return f"entry {index} is on the disks of {', '.join(holders) or 'none'} only, of {len(each)} voters"
    return ""


def compaction_violation(machine: Machine) -> str:
    """Return the rule that a replica breaks by compacting its log, or ""."""
    meta = machine.disk_image.meta
    if meta is None or meta.snapshot_index <= meta.applied_index:
        return ""
    return f"its state machine is durable only up to entry {meta.applied_index}"
