"""Builds a session from Python, by performing steps and running until a condition holds."""

from collections.abc import Callable
from itertools import combinations

import attrs

from madkv.raft.core import RaftCore
from madkv.raft.messages import Message
from tools.lab.lab import Lab, core_of
from tools.lab.session import BadSession, Session, Step

WAIT_MS_MAX = 10_000
BUTTONS = {
    "Client writes": "write",
    "Client reads": "read",
    "Time out": "time out",
    "Cut power": "lose power",
    "Kill process": "crash",
    "Restart": "restart",
    "Isolate": "cut",
    "Reconnect": "mend",
    "Stall disk": "hang disk",
    "Resume disk": "free disk",
    "Remove voter": "remove voter",
    "Add voter": "add voter",
}
"""The action of each button that the page has for a replica."""


class Script:
    """Acts on a run as a user would. `lab.session` records the steps. Replicas are numbered from 1."""

    def __init__(self, session: Session) -> None:
        self.lab = Lab(session)
        self._selected = 1

    def do(self, action: str, *arguments: int) -> None:
        """Perform a step now."""
        session = self.lab.session
        self.lab.advance(attrs.evolve(session, steps=(*session.steps, Step(session.ends_ms, action, arguments))))

    def click(self, name: str) -> None:
        """Do what the page does for a click on a replica, on one of BUTTONS, or on "Next milestone"."""
        if name == "Next milestone":
            self.lab.seek(self.lab.session, milestones_only=True)
        elif name not in BUTTONS:
            self._selected = int(name.removeprefix("S"))
        elif BUTTONS[name] in ("cut", "mend"):
            for one, other in combinations(range(1, self.lab.session.replicas + 1), 2):
                is_down = (one - 1, other - 1) in self.lab.network.cut
                if self._selected in (one, other) and is_down == (BUTTONS[name] == "mend"):
                    self.do(BUTTONS[name], one, other)
        else:
            self.do(BUTTONS[name], self._selected)

    def run_until(self, condition: Callable[[], object]) -> None:
        """Run until the first millisecond at which the condition holds. Raises BadSession if it never does."""
        for _ in range(WAIT_MS_MAX):
            if condition():
                return
            self.lab.advance(attrs.evolve(self.lab.session, ends_ms=self.lab.session.ends_ms + 1))
        why = self.lab.failure or f"a condition did not hold within {WAIT_MS_MAX // 1000} s"
        raise BadSession(f"the replicas do not behave as the script expects: {why}")

    def core(self, replica: int) -> RaftCore:
        """Return the Raft core of a running replica."""
        core = core_of(self.lab.group.machines[replica - 1])
        assert core is not None
        return core

    def in_flight(self, sender: int, to: int, kind: type[Message]) -> dict[int, Message]:
        """Return the messages of one type that are in flight between two replicas, by number."""
        return {
            number: flight.message
            for number, flight in self.lab.network.flights.items()
            if (flight.sender + 1, flight.to + 1) == (sender, to) and isinstance(flight.message, kind)
            if not flight.is_lost
        }

    def links(self, action: str, replica: int, *others: int) -> None:
        """Apply `cut` or `mend` to the links between a replica and the others."""
        for other in others:
            self.do(action, replica, other)

    def converge(self, leader: int, *followers: int) -> None:
        """Run until the leader has committed its whole log and these followers know it."""
        core = self.core(leader)
        cores = [core, *map(self.core, followers)]
        self.run_until(lambda: core.leading and all(each.commit_index == core.log.last_index for each in cores))

    def elect(self, leader: int, *followers: int) -> None:
        """Expire a replica's election timeout, and run until it has committed its no-op."""
        self.do("time out", leader)
        self.converge(leader, *followers)

    def write(self, replica: int) -> None:
        """Send a write, and run until the client has the response."""
        self.do("write", replica)
        self.run_until(lambda: self.lab.requests[-1].response)
