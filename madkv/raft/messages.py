"""The messages between replicas, and the log entries that they carry.

Every message names its sender, its addressee and the term of the sender when it was made. Messages may be lost,
delayed, repeated and reordered. Each arrival causes one answer at most, and no replica blocks until it gets one.
"""

from enum import IntEnum
from typing import NamedTuple

from madkv.raft.configuration import Configuration, Member
from madkv.raft.values import value_class

ENTRY_OVERHEAD_BYTES = 128
"""The approximate memory for an entry in addition to its payload. In messages the overhead is smaller."""


class EntryKind(IntEnum):
    """What an entry contains. The numbers are part of the encoding and never change."""

    NOOP = 0
    OPERATION = 1
    CONFIGURATION = 2
    LEVEL = 3
    """An operation that raises the group's format level. Commit e9d9a0f does not know this kind and refuses it."""


@value_class
class Entry:
    """A log entry. Index and term identify it on all replicas (Log Matching, section 5.3)."""

    index: int
    term: int
    kind: EntryKind
    payload: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The size that counts towards limits in bytes."""
        return len(self.payload) + ENTRY_OVERHEAD_BYTES


class HardState(NamedTuple):
    """What must be on disk before other replicas are told of it (Figure 2, persistent state)."""

    term: int = 0
    voted_for: Member | None = None


@value_class
class Message:
    """The base class of all messages."""

    sender: Member
    to: Member
    term: int


@value_class
class PreVote(Message):
    """Ask for a vote in `campaign_term` before the sender raises its term (dissertation, section 9.6)."""

    campaign_term: int
    last_index: int
    last_term: int


@value_class
class PreVoteReply(Message):
    """The answer about `campaign_term`. It promises nothing."""

    campaign_term: int
    granted: bool


@value_class
class Vote(Message):
    """RequestVote (Figure 2). `transfer` is set if the leader ordered this election (dissertation, section 3.10)."""

    last_index: int
    last_term: int
    transfer: bool = False


@value_class
class VoteReply(Message):
    """The answer to a Vote, in the term of the election."""

    granted: bool


@value_class
class Append(Message):
    """AppendEntries (Figure 2): the entries after `previous_index`, and how far the leader has committed."""

    previous_index: int
    previous_term: int
    entries: tuple[Entry, ...]
    commit_index: int


@value_class
class AppendReply(Message):
    """The log on the sender's disk equals the leader's up to `match_index`."""

    match_index: int


@value_class
class AppendRefusal(Message):
    """The sender's log has no entry at `previous_index`, or one with another term.

    Its entries after `hint_index` cannot match the leader's. The one at `hint_index` has the term `hint_term` (section
    5.3, back-off by terms).
    """

    previous_index: int
    hint_index: int
    hint_term: int


@value_class
class Heartbeat(Message):
    """The leader is alive. `round` is a round of ReadIndex.

    `commit_index` never exceeds the entries that the addressee is known to have.
    """

    commit_index: int
    round: int


@value_class
class HeartbeatReply(Message):
    """The sender regarded the addressee as its leader when the heartbeat of `round` arrived."""

    round: int


@value_class
class TimeoutNow(Message):
    """The leader tells the addressee to campaign at once, to hand over leadership (dissertation, section 3.10)."""


@value_class
class SnapshotChunk(Message):
    """A piece of a snapshot that covers the log up to `last_index`. It begins at `offset`; `done` marks the last piece.

    `stream` numbers the leader's streams of this term in ascending order. Each stream starts at the beginning of a
    snapshot, even if an earlier one has sent a part of the same. So streams may divide a snapshot at different places.
    """

    stream: int
    last_index: int
    last_term: int
    configuration: Configuration
    offset: int
    data: bytes
    done: bool
    level: int = 1
    """The format level of the state in the snapshot."""


@value_class
class SnapshotReply(Message):
    """The sender has staged everything before `offset` of the leader's `stream`."""

    stream: int
    offset: int
