"""Transfers the leadership of a partition if clients do not find the leader.

A server that has moved may be elected before the managers know its new address. Then its partition would be unavailable
to clients although all its replicas are healthy. Only the managers decide whether a server can be found. If replicas
decided that about each other, they might transfer the leadership back and forth.
"""

from collections.abc import Awaitable, Callable

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.errors import NotLeader, Rejected

AGAIN_SECONDS = 20.0
"""The pause before the managers look again for a leader that they have found."""

CLIENTS_MIN = 100
"""A leader with so many connections need not ask whether clients find it. When thousands of clients come after an
election, or when all connections are in use, the managers may not get one. The next leader would fare no better."""


@attrs.define(eq=False, slots=False)
class ReachabilityCheck:
    """Notes whether clients find this server while it leads, and transfers the leadership if they do not."""

    log = Logger()

    _clock: IReactorTime
    _node: str
    _transfer: Callable[[int], Awaitable[int]]
    """Gives the leadership to a replica by its number, or raises Rejected or NotLeader."""
    _connections: Callable[[], int]
    """Returns the number of connections on the port for clients."""

    def __attrs_post_init__(self) -> None:
        self._due = 0.0  # when the managers should look again
        self._is_asked = False
        self._missed_in_a_row = 0
        self._transferring: Deferred[None] = succeed(None)

    def began(self) -> None:
        """Start again, because the server has gained or lost the leadership."""
        self._due, self._missed_in_a_row = 0.0, 0

    def asks(self) -> bool:
        """Return whether the managers should look for this server now. Call this before the leader registers."""
        self._is_asked = self._clock.seconds() >= self._due and self._connections() < CLIENTS_MIN
        return self._is_asked

    def answered(self, missed: str, found: tuple[int, ...]) -> None:
        """Handle the managers' answer; `registration.Assignment` describes the arguments."""
        if not self._is_asked:
            return
        if not missed:
            self._due, self._missed_in_a_row = self._clock.seconds() + AGAIN_SECONDS, 0
            return
        self._missed_in_a_row += 1
        if self._missed_in_a_row == 1:
            return  # the server may only have been slow
        if self._missed_in_a_row == 2:
            line = "clients do not find {node} at {address}, the address that they know: see `madkv move`"
            self.log.warn(line, node=self._node, address=missed)
        self.give_way(found)

    def give_way(self, replicas: tuple[int, ...]) -> None:
        """Begin to transfer the leadership to the first of these replicas that can take it."""
        if self._transferring.called:
            self._transferring = Deferred.fromCoroutine(self._transfer_to_one_of(replicas))
            self._transferring.addErrback(lambda failure: failure.trap(CancelledError))

    async def _transfer_to_one_of(self, replicas: tuple[int, ...]) -> None:
        for replica in replicas:
            try:
                await self._transfer(replica)
                return
            except Rejected:
                pass  # for example because it is behind; try the next one
            except NotLeader:
                return

    def stop(self) -> None:
        """Cancel a transfer that is in progress."""
        self._transferring.cancel()
