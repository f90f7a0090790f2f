"""Resolution of committed transactions on a participant's leader, piggybacked on the next write.

The entry that resolves a transaction waits for the next write and shares its Raft commit. Committed separately, it
would cost the client's next transaction another round of disk syncs. In the meantime, reads see the values that the
transaction will write. If the leader fails, its successor learns the outcome again through `madkv.server.txn.recovery`.
"""

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.state.operations import Settle
from madkv.state.prepared import PreparedTransactions
from madkv.wire.transactions import SAME_VALUE
from madkv.wire.two_phase import RESOLVE_COMMIT, Step, TransactionId

PIGGYBACK_SECONDS = 0.01
"""How long a resolution waits for a write to share a commit with."""

Propose = Callable[[Settle, Callable[[Any], None]], None]


class Resolver:
    """Committed transactions that await resolution on this participant."""

    def __init__(self, clock: IReactorTime, prepared: PreparedTransactions) -> None:
        self._clock = clock
        self.prepared = prepared
        """All of the group's prepared transactions."""
        self.waiting: dict[TransactionId, bytes] = {}
        """The transactions whose resolution waits for the next write, each with its `Settle.owner`. While there are
        none, `propose` is a no-op.
        """
        self._values: dict[TransactionId, dict[bytes, bytes | None]] = {}  # includes proposed resolutions
        self._propose: Propose | None = None
        self._timer: IDelayedCall | None = None

    def add(self, steps: Sequence[Step], owner: bytes, propose: Propose) -> bool:
        """Queue these steps for `propose`, provided that each commits a transaction that is prepared here, and belongs
        to `owner` unless that is empty. Otherwise do nothing and return False.
        """
        transactions = self.prepared.transactions
        if not all(action == RESOLVE_COMMIT and each in transactions for action, each in steps):
            return False
        if owner and any(self.prepared.owners.get(each) != owner for _, each in steps):
            return False
        self._values = {each: values for each, values in self._values.items() if each in transactions}
        for _, each in steps:
            changes = transactions[each].changes
            # Otherwise the values depend on the resolving entry, or are not part of the transaction.
            if not any(change.lease or change.value is SAME_VALUE for change in changes):
                self._values[each] = {change.key: change.value for change in changes}
            self.waiting[each] = owner
        self._propose = propose
        if self._timer is None:
            self._timer = self._clock.callLater(PIGGYBACK_SECONDS, self.propose)
        return True

    def propose(self) -> None:
        """Propose all queued resolutions."""
        if self._timer is None or self._propose is None:
            return
        if self._timer.active():
            self._timer.cancel()
        self._timer = None
        waiting, self.waiting = self.waiting, {}
        # Each entry names the owner: since the steps were queued, another owner may have prepared a transaction with
        # the same id.
        for owner in dict.fromkeys(waiting.values()):
            for steps in self.prepared.divided([(RESOLVE_COMMIT, each) for each in waiting if waiting[each] == owner]):
                self._propose(Settle(steps, owner), _ignore)

    def forget(self, resolved: Sequence[TransactionId]) -> None:
        """Drop the values of resolved transactions, whose ids a later PREPARE may reuse."""
        for transaction in resolved:
            self._values.pop(transaction, None)

    def knows(self, transaction: TransactionId) -> bool:
        """Return whether a transaction is known to have committed, so that `value_of` can return the values that it
        writes.
        """
        return transaction in self._values

    def undecided(self, key: bytes) -> TransactionId | None:
        """Return a transaction that may write a key, leaving its value unknown until the transaction is resolved."""
        transaction = self.prepared.writer_of(key)
        return None if transaction in self._values else transaction

    def value_of(self, key: bytes, get: Callable[[bytes], bytes | None]) -> bytes | None:
        """Return the value of a key that is not `undecided`. `get` reads the applied state."""
        transaction = self.prepared.writer_of(key)
        return get(key) if transaction is None else self._values[transaction][key]


def _ignore(result: object) -> None:
    """Do nothing: if this replica has lost the leadership, the next leader resolves the transaction."""
