"""Parts of transactions across partitions that have committed and are about to end here, as the leader knows.

The log entry that ends a part waits for the next write, and shares its commit. With an entry of its own, the client's
next transaction would have to wait for the disks once more. Until the part has ended, reads get the values that it will
set. If the leader fails, the next one finds out again that the transaction has committed (`madkv.server.txn.recovery`).
"""

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.levels import PREPARE_LIMITS
from madkv.state.operations import Settle
from madkv.state.prepared import PreparedTransactions
from madkv.wire.two_phase import RESOLVE_COMMIT, Step, TransactionId

PIGGYBACK_SECONDS = 0.01
"""How long an end waits for a write."""

Propose = Callable[[Settle, Callable[[Any], None]], None]


class Resolver:
    """The parts that are about to end at one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.prepared = PreparedTransactions(PREPARE_LIMITS)
        """All parts of the group."""
        self.waiting: dict[TransactionId, None] = {}
        """Those whose ends wait for the next write. While there are none, `propose` does nothing."""
        self._values: dict[TransactionId, dict[bytes, bytes | None]] = {}  # also of those whose ends are proposed
        self._propose: Propose | None = None
        self._timer: IDelayedCall | None = None

    def add(self, steps: Sequence[Step], propose: Propose) -> bool:
        """End parts soon, by `propose`. Return False, and do nothing, if these are not all committed parts of here."""
        parts = self.prepared.transactions
        if not all(action == RESOLVE_COMMIT and each in parts for action, each in steps):
            return False
        self._values = {each: values for each, values in self._values.items() if each in parts}
        for _, each in steps:
            changes = parts[each].changes
            if not any(change.lease for change in changes):  # otherwise the values depend on the entry of the end
                self._values[each] = {change.key: change.value for change in changes}
            self.waiting[each] = None
        self._propose = propose
        if self._timer is None:
            self._timer = self._clock.callLater(PIGGYBACK_SECONDS, self.propose)
        return True

    def propose(self) -> None:
        """Propose all ends that wait."""
        if self._timer is None or self._propose is None:
            return
        if self._timer.active():
            self._timer.cancel()
        self._timer = None
        waiting, self.waiting = self.waiting, {}
        for steps in self.prepared.divided([(RESOLVE_COMMIT, each) for each in waiting]):
            self._propose(Settle(steps), _ignore)

    def undecided(self, key: bytes) -> TransactionId | None:
        """Return a transaction that may write a key, so that its value is unknown until the part has ended."""
        transaction = self.prepared.writer_of(key)
        return None if transaction in self._values else transaction

    def value_of(self, key: bytes, get: Callable[[bytes], bytes | None]) -> bytes | None:
        """Return the value of a key that is not `undecided`. `get` returns it as far as entries are applied."""
        transaction = self.prepared.writer_of(key)
        return get(key) if transaction is None else self._values[transaction][key]


def _ignore(result: object) -> None:
    """Do nothing: if this replica does not lead any more, the next leader ends the part."""
