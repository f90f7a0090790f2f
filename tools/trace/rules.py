"""Checks the messages and commits of replicas against Raft's rules, by comparing them with the data on the disks.

The observed code may have a mistake. So the checks do not rely on its own state, except for the terms in its log.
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
    """Return which rule a replica breaks by sending a message; empty if none."""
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
    """Return which rule a leader breaks by committing an entry; empty if none."""
    voters = core.configuration.voters
    term = core.log.term_of(index)
    if term is not None and term != core.term:
        return f"entry {index} is of term {term}, and only entries of its own term may be counted"
    if term is None or not voters <= {machine.member for machine in machines}:
        return ""  # The entry was compacted, or a disk that has been replaced may have acknowledged it.
    holders = [machine for machine in machines if machine.member in voters and is_on_disk(machine, index, term)]
    if 2 * len(holders) > len(voters):
        return ""
    return f"entry {index} is on the disks of {', '.join(map(str, holders)) or 'none'} only, of {len(voters)} voters"


def compaction_violation(machine: Machine) -> str:
    """Return which rule a replica breaks by compacting its log; empty if none."""
    meta = machine.disk_image.meta
    if meta is None or meta.snapshot_index <= meta.applied_index:
        return ""
    return f"the tables on its disk go only up to entry {meta.applied_index}"
