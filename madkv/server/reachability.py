"""Transfers a partition's leadership if clients cannot reach the leader.

A server that has moved may be elected before the managers know its new address. Its partition would then be unavailable
to clients, although all replicas are healthy. Only the managers judge reachability: if replicas judged each other, they
might pass the leadership back and forth.
"""

from collections.abc import Callable

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.raft.succession import Reason

PROBE_SECONDS = 20.0
"""The interval between the managers' probes of a reachable leader."""

CLIENTS_MIN = 100
"""A leader with this many connections needs no probe. When thousands of clients reconnect after an election, or all
connections are in use, the managers' probe may fail to connect, and the next leader would fare no better.
"""

SEPARATE = "see `madkv move`"
ON_MACHINE = (
    "if this machine has a new IP address, that ends once DNS has it; otherwise check its name and the firewall"
)


@attrs.define(eq=False, slots=False, kw_only=True)
class ReachabilityCheck:
    """Tracks whether clients can reach this server while it is the leader, and steps down if they cannot."""

    log = Logger()

    _clock: IReactorTime
    _node: str
    _is_on_machine: bool
    """Whether the server is part of `madkv start`, which publishes its own address."""
    _hand_over: Callable[[Reason, tuple[int, ...]], object]
    _connections: Callable[[], int]
    """A function that returns the number of client connections."""

    def __attrs_post_init__(self) -> None:
        self._due = 0.0  # when the next probe is due
        self._is_probed = False
        self._missed_in_a_row = 0

    def reset(self) -> None:
        """Reset the check, because the server has gained or lost the leadership."""
        self._due, self._missed_in_a_row = 0.0, 0

    def wants_probe(self) -> bool:
        """Return whether the managers should probe this server now. Call this before the leader registers."""
        self._is_probed = self._clock.seconds() >= self._due and self._connections() < CLIENTS_MIN
        return self._is_probed

    def answered(self, missed: str, found: tuple[int, ...]) -> None:
        """Handle the managers' response. `registration.Assignment` describes the arguments."""
        if not self._is_probed:
            return
        if not missed:
            self._due, self._missed_in_a_row = self._clock.seconds() + PROBE_SECONDS, 0
            return
        self._missed_in_a_row += 1
        if self._missed_in_a_row == 1:
            return  # the server may merely have been slow
        if self._missed_in_a_row == 2:
            line = "clients do not find {node} at {address}, the address that they know: {advice}"
            self.log.warn(line, node=self._node, address=missed, advice=ON_MACHINE if self._is_on_machine else SEPARATE)
        self._hand_over(Reason.UNREACHABLE, found)
