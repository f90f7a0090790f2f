"""Calls that wait for the end of a transaction across partitions, since a part of it locks a key that they need.

Only the leader lets calls wait, and only to save them further attempts. The state machine refuses each write that meets
a lock, and a read looks for locks in the state that it would return.

PREPARE and COMMIT never wait: locks are conflicts for them. So transactions cannot wait for each other in a circle.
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
"""How long a call waits. Then the client is told to send it again, before it takes the server for dead."""
POLL_SECONDS = 0.25
"""How often calls look at the time while they wait."""


STARVATION_WAITS = 3
"""For how many parts, one after the other, a read waits before it keeps further parts away from its keys."""
Range = tuple[bytes, bytes | None]
"""The keys with start <= key < before; None: no end."""


class Blocked(Locked):
    """A call has to wait for this transaction. For a read, `ranges` has what it needs."""

    def __init__(self, transaction: TransactionId, ranges: Sequence[Range] = ()) -> None:
        super().__init__(f"{LOCKED} until s{transaction.partition} decides it")
        self.transaction = transaction
        self.ranges = ranges


def check_free(prepared: PreparedTransactions, *ranges: Range) -> None:
    """Raise Blocked if a part will write a key in these ranges."""
    for start, before in ranges:
        transaction = prepared.writer_in(start, before)
        if transaction is not None:
            raise Blocked(transaction, ranges)


@attrs.define(eq=False)
class _End:
    """The end of a part, and the calls that wait for it."""

    again: list[Callable[[], None]]
    timer: IDelayedCall
    needed: list[Range]
    """The ranges of reads that have waited for several parts."""


class LockWaits:
    """The waiting calls of one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.prepared = PreparedTransactions(PREPARE_LIMITS)
        """The parts of the group. While there are none, no method has to be called."""
        self.resolver = Resolver(clock)
        self._ends: dict[TransactionId, _End] = {}

    def attach(self, machine: FSM) -> None:
        """Use the parts of this state machine."""
        assert isinstance(machine, StateMachine)
        self.prepared = self.resolver.prepared = machine.prepared
        self.prepared.ended = self._ended

    def __len__(self) -> int:
        """Return how many calls wait."""
        return sum(len(end.again) for end in self._ends.values())

    def wait(
        self, transaction: TransactionId, began: float, again: Callable[[], None], needed: Sequence[Range] = ()
    ) -> bool:
        """Call `again` when the transaction has ended here, or at the next look at the time.

        Return False if the call has waited for long enough. `began` says since when. Until then, no further part may
        lock a key in the ranges that are `needed`.
        """
        if self._clock.seconds() - began >= WAIT_SECONDS:
            return False
        self.resolver.propose()
        end = self._ends.get(transaction)
        if end is None:
            timer = self._clock.callLater(POLL_SECONDS, self._ended, [transaction])
            end = self._ends[transaction] = _End([], timer, [])
        end.again.append(again)
        end.needed += needed
        return True

    async def wait_for_prepared(self) -> None:
        """Wait until all parts that are here now have ended. Raises Locked."""
        began, parts = self._clock.seconds(), self.prepared.transactions
        for transaction in list(parts):
            while transaction in parts:
                ended: Deferred[None] = Deferred()
                if not self.wait(transaction, began, partial(ended.callback, None)):
                    raise Blocked(transaction)
                await ended

    def _ended(self, transactions: list[TransactionId]) -> None:
        for transaction in transactions:
            end = self._ends.pop(transaction, None)
            if end is not None:
                if end.timer.active():
                    end.timer.cancel()
                for again in end.again:
                    again()

    # --- Locks --------------------------------------------------------------------------------------------------------

    def needs(self, write: Write) -> bool:
        """Return whether reads have waited again and again for keys that this PREPARE would lock."""
        needed = [each for end in self._ends.values() for each in end.needed]
        return bool(needed) and any(
            start <= change.key and (before is None or change.key < before)
            for change in decode_prepare(write[3]).changes
            for start, before in needed
        )

    def holder_for(self, write: Write) -> TransactionId | None:
        """Return a transaction whose end this write has to wait for."""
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
