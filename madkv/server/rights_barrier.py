"""Holds back requests while a leader's rights table may be out of date, and proposes new tables.

A leader has the latest table once it has applied an entry of its own term, and no table that it has proposed is still
unapplied. A write that is checked and proposed in that state precedes the next table in the log.
"""

from collections.abc import Callable
from functools import partial

from twisted.internet.interfaces import IReactorTime

from madkv.errors import MadKVError
from madkv.model.rights import Table
from madkv.replica.replica import Replica
from madkv.rpc.backpressure import Postponed
from madkv.rpc.protocol import BoxProtocol
from madkv.state.operations import SetRights


class RightsBarrier:
    """The connections of one server that wait for the latest table."""

    def __init__(self, clock: IReactorTime, replica: Replica) -> None:
        self._clock = clock
        self._replica = replica
        self._open_in = -1  # the term in which `is_open` was last true
        self._proposed = 0  # the version of the proposed table that is not applied yet, or 0
        self._held: dict[BoxProtocol, None] = {}

    def is_open(self) -> bool:
        """Return whether this replica is the leader, and has applied every table that its log contains."""
        replica = self._replica
        term = replica.core.led_term if replica.leads else None
        if term == self._open_in:
            return True
        if term is None or self._proposed or replica.core.log.term_of(replica.last_applied) != term:
            return False
        self._open_in = term
        return True

    def hold(self, connection: BoxProtocol) -> Postponed:
        """Return the exception that holds a connection until the barrier opens, or the leadership is lost."""
        is_first = not self._held
        self._held[connection] = None
        if is_first and not self._proposed:
            # A read is released only once the leader has applied an entry of its own term, which opens the barrier.
            self._replica.read(b"", self._wake)
        return Postponed()

    def holds(self, connection: BoxProtocol) -> bool:
        """Return whether a connection waits for the barrier to open."""
        return connection in self._held

    def propose(self, table: Table, applied: Callable[[], None] | None = None) -> None:
        """As the leader, propose a table, unless an earlier one is not applied yet. Call `applied` once it is."""
        if not self._proposed:
            self._open_in, self._proposed = -1, table.version
            self._replica.propose(SetRights(table), partial(self._settled, applied))

    def _settled(self, applied: Callable[[], None] | None, result: object) -> None:
        self._proposed = 0
        self._wake(result)
        if applied is not None and not isinstance(result, MadKVError):
            self._clock.callLater(0, applied)

    def _wake(self, result: object) -> None:
        if self._held:
            self._clock.callLater(0, self._release)  # not within the replica's current step

    def _release(self) -> None:
        held, self._held = self._held, {}
        for connection in held:
            connection.release()
