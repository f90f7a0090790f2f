"""Lock waits: requests queued behind a prepared cross-partition transaction that locks a key they need.

Only the leader queues requests. Safety does not depend on it: the state machine rejects any write that hits a lock, and
a read checks for locks in the state that it would return.

A waiting request *claims* its keys, and the leader refuses new PREPAREs that conflict with a claim. Otherwise a chain
of overlapping transactions could keep a key locked forever. PREPARE and COMMIT never wait, because they treat locks and
claims as conflicts. Transactions therefore cannot deadlock.

A write claims its keys at once, but a read only when a second transaction blocks it. A locked key whose lease has
expired counts as claimed too, so that it can be deleted once it is unlocked.

If a transaction's coordinator is down, its locks can linger. A transaction is therefore *stalled* 3 s after the
leader first saw it: the claims of its waiters then lapse, and turns ignore its locks. The leader looks for new
transactions when a request starts to wait for one, and otherwise within 1 s of the PREPARE or the election.

`get_many` normally waits only for locks on its own keys. With more than 65,535 keys or 1 MiB of them, it waits for the
whole range that they span. Likewise, if it needs a turn for more than 16 keys in a group, the turn covers the range
that they span, and a lock on another key in that range delays it by up to 0.5 s.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Locked
from madkv.server.txn.footprints import NO_END, conflicts, footprint_of, is_key
from madkv.server.txn.resolve import Resolver
from madkv.state.executor import LOCKED
from madkv.state.prepared import PreparedTransactions
from madkv.state.state_machine import StateMachine
from madkv.wire.turns import Footprint, condensed
from madkv.wire.two_phase import TransactionId
from madkv.wire.writes import COMMIT, DELETE_RANGE, PREPARE, Write

WAIT_SECONDS = 1.0
"""The longest lock wait. The client is then told to retry, before it would consider the server dead."""
POLL_SECONDS = 0.25
"""The interval at which waiting requests check their deadline."""
STALLED_SECONDS = 3.0
"""How long after the leader first saw a transaction it counts as stalled. Recovery resolves an abandoned transaction
sooner than this, so the coordinator of a stalled one is probably down. Turns then ignore it and its waiters' claims
lapse, so that other keys remain usable.
"""
STARVATION_WAITS = 1
"""The number of transactions that a read waits for before it claims its keys."""
Range = tuple[bytes, bytes | None]
"""The keys with start <= key < before. A `before` of None is unbounded."""


class Blocked(Locked):
    """A request must wait for this transaction. For a read, `ranges` holds the keys that it needs."""

    def __init__(self, transaction: TransactionId, ranges: Sequence[Range] = ()) -> None:
        super().__init__(f"{LOCKED} until s{transaction.partition} decides it")
        self.transaction = transaction
        self.ranges = ranges

    @property
    def footprint(self) -> Footprint:
        """The footprint of the read."""
        return {(start, NO_END if before is None else before): False for start, before in self.ranges}


def check_free(prepared: PreparedTransactions, *ranges: Range) -> None:
    """Raise Blocked if a prepared transaction will write a key in these ranges."""
    for start, before in ranges:
        transaction = prepared.writer_in(start, before)
        if transaction is not None:
            raise Blocked(transaction, ranges)


@attrs.define(eq=False)
class _Waiters:
    """The requests waiting for one transaction to be resolved."""

    retry: list[Callable[[], None]] = attrs.Factory(list)
    turns: list[Callable[[], None]] = attrs.Factory(list)
    """The callbacks of turns. They run last, because a turn must see the effect of the requests ahead of it."""
    timer: IDelayedCall | None = None
    claims: dict[tuple[tuple[tuple[bytes, bytes], bool], ...], float] = attrs.Factory(dict)
    """The items of each claimed footprint, mapped to the arrival time of its request. A claim outlasts its request's
    timeout, because the client will retry.
    """


class LockWaits:
    """The requests that are waiting for locks on one server."""

    def __init__(self, clock: IReactorTime, fsm: StateMachine) -> None:
        self._clock = clock
        self._fsm = fsm
        self.prepared = fsm.prepared
        """The group's prepared transactions. While there are none, callers can skip this class."""
        self.resolver = Resolver(clock, self.prepared)
        self._waiters: dict[TransactionId, _Waiters] = {}
        self._first_seen: dict[TransactionId, float] = {}
        self.prepared.on_resolved.append(self._resolved)

    def __len__(self) -> int:
        """Return the number of waiting requests."""
        return sum(len(waiters.retry) for waiters in self._waiters.values())

    # --- Waiting ------------------------------------------------------------------------------------------------------

    def wait(
        self, transaction: TransactionId, began: float, retry: Callable[[], None], claim: Footprint | None = None
    ) -> bool:
        """Call `retry` when the transaction is resolved here, or after POLL_SECONDS.

        Return False instead if the request, waiting since `began`, has timed out.
        """
        waiters = self._waiters_of(transaction)
        if claim:
            self._claim(transaction, claim, began)
        if self._clock.seconds() - began >= WAIT_SECONDS:
            return False
        waiters.retry.append(retry)
        self._poll(transaction)
        return True

    def wait_as_turn(self, transaction: TransactionId, retry: Callable[[], None]) -> None:
        """Like `wait`, but without a timeout, and behind all waiting requests."""
        self._waiters_of(transaction).turns.append(retry)
        self._poll(transaction)

    async def wait_for_writers(self, claim: Footprint) -> None:
        """Wait until all currently prepared transactions that write here are resolved. Raises Locked.

        After a timeout, `claim` holds off new ones. In a busy group, each retry would otherwise time out on those.
        """
        began = self._clock.seconds()
        for transaction in self._writers():
            while transaction in self.prepared.transactions:
                resolved: Deferred[None] = Deferred()
                if not self.wait(transaction, began, partial(resolved.callback, None)):
                    for each in self._writers():
                        self._claim(each, claim, began)
                    raise Blocked(transaction)
                await resolved

    def _writers(self) -> list[TransactionId]:
        return [each for each, txn in self.prepared.transactions.items() if txn.changes]

    def _claim(self, transaction: TransactionId, claim: Footprint, began: float) -> None:
        self._waiters_of(transaction).claims.setdefault(tuple(condensed(claim).items()), began)

    def _waiters_of(self, transaction: TransactionId) -> _Waiters:
        if transaction not in self._waiters:
            # A snapshot removes transactions without resolving them.
            prepared = self.prepared.transactions
            self._waiters = {each: its for each, its in self._waiters.items() if its.timer or each in prepared}
            self._waiters[transaction] = _Waiters()
            self.observe()
        return self._waiters[transaction]

    def _poll(self, transaction: TransactionId) -> None:
        waiters = self._waiters[transaction]
        if waiters.timer is None:
            waiters.timer = self._clock.callLater(POLL_SECONDS, self._wake, [transaction])
        self.resolver.propose()

    def _resolved(self, transactions: list[TransactionId]) -> None:
        self.resolver.forget(transactions)
        self._wake(transactions)

    def _wake(self, transactions: list[TransactionId]) -> None:
        requests: list[Callable[[], None]] = []
        turns: list[Callable[[], None]] = []
        for transaction in transactions:
            waiters = self._waiters.get(transaction)
            if waiters is None:
                continue
            if waiters.timer is not None and waiters.timer.active():
                waiters.timer.cancel()
            requests += waiters.retry
            turns += waiters.turns
            waiters.retry, waiters.turns, waiters.timer = [], [], None
            if transaction not in self.prepared.transactions:
                del self._waiters[transaction]
        for retry in requests + turns:
            retry()

    def observe(self, leads: bool = True) -> None:
        """Start the stall timeouts of all new prepared transactions, and drop those of resolved ones.

        The timeouts start together, because a turn would otherwise wait for each one in sequence. Only lock waits and
        recovery's poll call this, so it costs an uncontended PREPARE nothing. A follower keeps no timeouts: if it
        becomes the leader, its recovery must get the full time before a transaction counts as stalled.
        """
        now, seen = self._clock.seconds(), self._first_seen
        self._first_seen = {each: seen.get(each, now) for each in self.prepared.transactions} if leads else {}

    def _is_stalled(self, transaction: TransactionId, seconds: float = STALLED_SECONDS) -> bool:
        """Return whether this leader first saw a prepared transaction at least `seconds` ago."""
        if transaction not in self._first_seen:
            self.observe()
        return self._clock.seconds() - self._first_seen[transaction] >= seconds

    # --- Locks and claims ---------------------------------------------------------------------------------------------

    def footprint(self, write: Write) -> Footprint:
        """Return the keys and ranges that a write accesses."""
        return footprint_of(write, self._fsm.leases, self._fsm.time_ms)

    def holder_for(self, write: Write) -> TransactionId | None:
        """Return a transaction that this write must wait for."""
        if not self.prepared.transactions or write[0] in (PREPARE, COMMIT):
            return None
        if write[0] == DELETE_RANGE:  # it deletes the keys before the first locked one
            return self.prepared.holder_of(write[2])
        return next(self._holders(self.footprint(write)), None)

    def ahead_of(self, turn: Footprint, began: float) -> TransactionId | None:
        """Return a transaction that a turn must wait for, because it locks the turn's keys or blocks an earlier request
        for them. Stalled transactions are ignored.
        """
        if not self.prepared.transactions:
            return None
        sees_commits = all(map(is_key, turn))  # unlike a scan, a Get sees the writes of a committed transaction
        # The range of a read-only turn may merely span the keys that its client needs, so a lock inside it may be
        # irrelevant. Such a turn waits only briefly. Its reads then wait for the locks that matter.
        seconds = STALLED_SECONDS if sees_commits or any(turn.values()) else POLL_SECONDS
        for transaction, claim, arrived in self._claims():
            if arrived <= began and not self._is_stalled(transaction, seconds) and [*conflicts(turn, claim)]:
                return transaction
        for transaction in self._holders(turn):
            if not (sees_commits and self.resolver.knows(transaction)) and not self._is_stalled(transaction, seconds):
                return transaction
        return None

    def claimed(self, footprint: Footprint) -> bytes | None:
        """Return a key of a PREPARE's footprint that a waiting request has claimed."""
        return next((key for _, claim, _ in self._claims() for key in conflicts(footprint, claim)), None)

    def overdue(self, footprint: Footprint) -> bytes | None:
        """Return a key of a PREPARE's footprint that has expired and will be deleted as soon as it is unlocked."""
        for start, before in footprint:
            for key in self._fsm.leases.overdue_keys(start, before):
                if (holder := self.prepared.holder_of(key)) is not None and not self._is_stalled(holder):
                    return start
        return None

    def _holders(self, footprint: Footprint) -> Iterator[TransactionId]:
        for (start, before), is_written in footprint.items():
            yield from self.prepared.holders_in(start, before, is_written)

    def _claims(self) -> Iterator[tuple[TransactionId, Footprint, float]]:
        """Yield each active claim, together with the blocking transaction and the arrival time of the request."""
        for transaction, waiters in self._waiters.items():
            if transaction in self.prepared.transactions and not self._is_stalled(transaction):
                for items, arrived in waiters.claims.items():
                    yield transaction, dict(items), arrived
