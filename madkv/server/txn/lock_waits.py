"""Lock waits: requests queued behind a prepared cross-partition transaction that locks a key they need.

Only the leader queues requests, and only to save retries. Correctness does not depend on it: the state machine rejects
any write that hits a lock, and a read checks for locks in the state that it would return.

PREPARE and COMMIT never wait, because they treat locks as conflicts. Transactions therefore cannot deadlock.
"""

from collections.abc import Callable, Sequence
from functools import partial

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Locked
from madkv.levels import PREPARE_LIMITS
from madkv.replica.interfaces import FSM
from madkv.server.txn.resolve import Resolver
from madkv.state.executor import LOCKED
from madkv.state.prepared import PreparedTransactions
from madkv.state.state_machine import StateMachine
from madkv.wire.transactions import decode_range_delete, decode_transaction
from madkv.wire.two_phase import TransactionId, decode_prepare
from madkv.wire.writes import ADD, DELETE, DELETE_RANGE, PUT_FOR, TRANSACT, Write

WAIT_SECONDS = 1.0
"""The longest lock wait. The client is then told to retry, before it would consider the server dead."""
POLL_SECONDS = 0.25
"""The interval at which waiting requests check their deadline."""


STARVATION_WAITS = 3
"""The number of successive transactions that a read waits for before it bars new PREPAREs from its keys."""
Range = tuple[bytes, bytes | None]
"""The keys with start <= key < before. A `before` of None is unbounded."""


class Blocked(Locked):
    """A request must wait for this transaction. For a read, `ranges` holds the keys that it needs."""

    def __init__(self, transaction: TransactionId, ranges: Sequence[Range] = ()) -> None:
        super().__init__(f"{LOCKED} until s{transaction.partition} decides it")
        self.transaction = transaction
        self.ranges = ranges


def check_free(prepared: PreparedTransactions, *ranges: Range) -> None:
    """Raise Blocked if a prepared transaction will write a key in these ranges."""
    for start, before in ranges:
        transaction = prepared.writer_in(start, before)
        if transaction is not None:
            raise Blocked(transaction, ranges)


@attrs.define(eq=False)
class _Waiters:
    """The requests waiting for one transaction to be resolved."""

    retry: list[Callable[[], None]]
    timer: IDelayedCall
    needed: list[Range]
    """The ranges of starving reads, which have already waited for several transactions."""


class LockWaits:
    """The requests that are waiting for locks on one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.prepared = PreparedTransactions(PREPARE_LIMITS)
        """The group's prepared transactions. While there are none, callers can skip this class."""
        self.resolver = Resolver(clock)
        self._waiters: dict[TransactionId, _Waiters] = {}

    def attach(self, machine: FSM) -> None:
        """Track the prepared transactions of this state machine."""
        assert isinstance(machine, StateMachine)
        self.prepared = self.resolver.prepared = machine.prepared
        self.prepared.on_resolved = self._wake

    def __len__(self) -> int:
        """Return the number of waiting requests."""
        return sum(len(waiters.retry) for waiters in self._waiters.values())

    def wait(
        self, transaction: TransactionId, began: float, retry: Callable[[], None], needed: Sequence[Range] = ()
    ) -> bool:
        """Call `retry` when the transaction is resolved here, or after POLL_SECONDS.

        Return False instead if the request, waiting since `began`, has timed out. While it waits, no new PREPARE may
        lock a key in the `needed` ranges.
        """
        if self._clock.seconds() - began >= WAIT_SECONDS:
            return False
        self.resolver.propose()
        waiters = self._waiters.get(transaction)
        if waiters is None:
            timer = self._clock.callLater(POLL_SECONDS, self._wake, [transaction])
            waiters = self._waiters[transaction] = _Waiters([], timer, [])
        waiters.retry.append(retry)
        waiters.needed += needed
        return True

    async def wait_for_prepared(self) -> None:
        """Wait until all currently prepared transactions are resolved. Raises Locked."""
        began, transactions = self._clock.seconds(), self.prepared.transactions
        for transaction in list(transactions):
            while transaction in transactions:
                resolved: Deferred[None] = Deferred()
                if not self.wait(transaction, began, partial(resolved.callback, None)):
                    raise Blocked(transaction)
                await resolved

    def _wake(self, transactions: list[TransactionId]) -> None:
        for transaction in transactions:
            waiters = self._waiters.pop(transaction, None)
            if waiters is not None:
                if waiters.timer.active():
                    waiters.timer.cancel()
                for retry in waiters.retry:
                    retry()

    # --- Locks --------------------------------------------------------------------------------------------------------

    def needs(self, write: Write) -> bool:
        """Return whether this PREPARE would lock keys that starving reads are waiting for."""
        needed = [each for waiters in self._waiters.values() for each in waiters.needed]
        return bool(needed) and any(
            start <= change.key and (before is None or change.key < before)
            for change in decode_prepare(write[3]).changes
            for start, before in needed
        )

    def holder_for(self, write: Write) -> TransactionId | None:
        """Return a transaction that this write must wait for."""
        kind, _, key, value = write
        prepared = self.prepared
        if kind <= DELETE or kind in (ADD, PUT_FOR):
            return prepared.holder_of(key)
        if kind == TRANSACT:
            found = prepared.conflict(*decode_transaction(value))
            return None if found is None else found[1]
        if kind == DELETE_RANGE and prepared.first_locked(key, decode_range_delete(value)[1]) == key:
            return prepared.holder_of(key)
        return None
