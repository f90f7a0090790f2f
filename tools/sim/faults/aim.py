"""The moments at which a fault can be aimed. Most last for milliseconds, so random faults rarely meet one."""

from collections.abc import Callable
from random import Random

from madkv.raft.messages import (
    Append,
    AppendRefusal,
    AppendReply,
    EntryKind,
    HeartbeatReply,
    Message,
    SnapshotChunk,
    TimeoutNow,
    Vote,
    VoteReply,
)


def _carries(kind: EntryKind) -> Callable[[Message], bool]:
    return lambda message: isinstance(message, Append) and any(entry.kind is kind for entry in message.entries)


OCCASIONS: dict[str, Callable[[Message], bool]] = {
    "a request for votes": lambda message: isinstance(message, Vote),
    "a vote": lambda message: isinstance(message, VoteReply) and message.granted,
    "a new leader's first entry": _carries(EntryKind.NOOP),
    "a write": _carries(EntryKind.OPERATION),
    "a membership change": _carries(EntryKind.CONFIGURATION),
    "a rise of the format level": _carries(EntryKind.LEVEL),
    "an acknowledgement": lambda message: isinstance(message, AppendReply),
    "a mismatch of logs": lambda message: isinstance(message, AppendRefusal),
    "a confirmation of the leader": lambda message: isinstance(message, HeartbeatReply),
    "an offer of leadership": lambda message: isinstance(message, TimeoutNow),
    "a part of a snapshot": lambda message: isinstance(message, SnapshotChunk) and not message.done,
    "the end of a snapshot": lambda message: isinstance(message, SnapshotChunk) and message.done,
}
"""Each is recognised by a message in flight."""
IN_A_MIGRATION = "a new leader's first entry", "a rise of the format level"


class Aim:
    """The occasions for which faults are waiting."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.awaited: list[str] = []

    def arm(self) -> None:
        """Let a fault wait for a random occasion."""
        occasion = self._rng.choice([*OCCASIONS])
        if occasion not in self.awaited:
            self.awaited.append(occasion)

    def take(self, message: Message) -> str:
        """Return the awaited occasion that this message offers, and stop waiting for it. Return "" if there is none."""
        for occasion in self.awaited:
            if OCCASIONS[occasion](message):
                self.awaited.remove(occasion)
                return occasion
        return ""
