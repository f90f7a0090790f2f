"""Records the events of a group of cores."""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Message
from tools.sim.trace.describe import message_text

WRITTEN = "its disk has written"


class _Event(NamedTuple):
    ticks: int
    member: Member
    role: Role
    term: int
    commit_index: int
    what: str | Message

    def __str__(self) -> str:
        what = self.what
        if isinstance(what, Message):
            is_sent = what.sender == self.member
            peer = what.to if is_sent else what.sender
            what = f"{'to' if is_sent else 'from'} r{peer.replica}: {message_text(what)}"
        state = f"{self.role.value}, term {self.term}, committed {self.commit_index}"
        return f"r{self.member.replica} at tick {self.ticks:<4} {state:<40} {what}"


class Transcript:
    """A group's most recent events, which are formatted only when they are needed."""

    def __init__(self, events_max: int | None) -> None:
        self._events: deque[_Event] = deque(maxlen=events_max)

    def add(self, core: RaftCore, what: str | Message) -> None:
        """Record a sent or received message, or any other event on a core."""
        if self._events.maxlen != 0:
            self._events.append(_Event(core.ticks, core.member, core.role, core.term, core.commit_index, what))

    def __str__(self) -> str:
        """Return one line per event, with the core's state after it."""
        return "\n".join(map(str, self._events))

    def story(self, last_shown: int) -> Iterator[str]:
        """Yield the lines of the faults, of the events after which a role or term is new, and of the last events."""
        seen: dict[Member, tuple[Role, int]] = {}
        for number, event in enumerate(self._events):
            is_routine = isinstance(event.what, Message) or event.what == WRITTEN
            is_new = seen.get(event.member) != (event.role, event.term)
            seen[event.member] = event.role, event.term
            if is_new or not is_routine or number >= len(self._events) - last_shown:
                yield str(event)
