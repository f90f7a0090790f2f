"""Checks a replica's messages against the contents of its disk."""

from typing import Protocol

from madkv.raft.core import RaftCore
from madkv.raft.messages import AppendReply, HardState, Message, Vote, VoteReply


class Durable(Protocol):
    """What a replica would find after a power loss."""

    hard_state: HardState
    doubts_log: bool

    @property
    def snapshot_index(self) -> int:
        """The index after which the log begins."""

    def term_of(self, index: int) -> int | None:
        """Return the term of an entry after `snapshot_index`, or None if the log ends before it."""


def is_on_disk(disk: Durable, index: int, term: int | None) -> bool:
    """Return whether a disk has an entry, or a snapshot that includes it."""
    return index <= disk.snapshot_index or (term is not None and disk.term_of(index) == term)


def missing_on_disk(disk: Durable, core: RaftCore, message: Message) -> str:
    """Return what a message promises although the sender's disk lacks it, or ""."""
    saved = disk.hard_state
    if message.term > saved.term:
        return f"its disk holds only term {saved.term}"
    if message.term < saved.term:
        return ""  # The newer term has replaced the vote, and its leader may have replaced the entries.
    if isinstance(message, VoteReply) and message.granted and saved.voted_for != message.to:
        return "its disk does not hold this vote"
    if isinstance(message, Vote) and saved.voted_for != message.sender:
        return "its disk does not hold its own vote"
    if isinstance(message, AppendReply) and message.term == core.term:
        index = message.match_index
        if not is_on_disk(disk, index, core.log.term_of(index)):
            return f"entry {index} is not on its disk"
    return ""
