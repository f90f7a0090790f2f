"""Checks the votes of a replica that has started with a torn front file."""

from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import RaftCore
from madkv.raft.messages import Message, PreVote, PreVoteReply, Vote
from tools.sim.rules.prefixes import is_majority

LogEnd = tuple[int, int]
"""The term and the index of a log's last entry."""


class Witnesses:
    """What one replica's process has learnt about the other logs. Its doubt may stem from an earlier process."""

    def __init__(self) -> None:
        self._ends: dict[Member, LogEnd] = {}  # the shortest that each peer has reported

    def note(self, message: Message) -> None:
        """Record what a message reveals about its sender's log."""
        if isinstance(message, Vote | PreVote):
            end = message.last_term, message.last_index
            self._ends[message.sender] = min(end, self._ends.get(message.sender, end))
        elif isinstance(message, PreVoteReply) and message.granted:
            self._ends[message.sender] = 0, 0  # no longer than the replica's own

    def vouch_for(self, end: LogEnd, core: RaftCore, configuration: Configuration) -> bool:
        """Return whether a log with this end must have all committed entries, or the replica has waited long enough."""
        shorter = {peer for peer, its_end in self._ends.items() if its_end <= end}
        if is_majority(shorter, configuration) or shorter >= configuration.voters - {core.member}:
            return True
        return core.ticks >= core.bounds.doubt_ticks
