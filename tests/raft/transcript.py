"""Records a group's events for the report of a failed test."""

from collections import deque
from typing import Any

from madkv.raft.core import RaftCore
from madkv.raft.messages import Message
from tools.sim.trace.describe import message_text

LINES_MAX = 150


class Transcript:
    """A group's most recent events, formatted only if the test fails."""

    def __init__(self) -> None:
        self._events: deque[tuple[Any, ...]] = deque(maxlen=LINES_MAX)

    def add(self, core: RaftCore, what: str | Message) -> None:
        """Record a sent or received message, or any other event on a core."""
        self._events.append((core.ticks, core.member, core.role, core.term, core.commit_index, what))

    def __str__(self) -> str:
        """Return one line per event, with the core's state after it."""
        lines = []
        for ticks, member, role, term, committed, what in self._events:
            if isinstance(what, Message):
                is_sent = what.sender == member
                peer = what.to if is_sent else what.sender
                what = f"{'to' if is_sent else 'from'} {peer.replica}: {message_text(what)}"
            state = f"{role.value}, term {term}, committed {committed}"
            lines.append(f"{member.replica} at tick {ticks:<4} {state:<40} {what}")
        return "\n".join(lines)


latest = Transcript()
"""The transcript of the most recently created group."""


def begin() -> Transcript:
    """Return the transcript for a new group."""
    global latest
    latest = Transcript()
    return latest
