"""Transactions: a function reads and writes keys, and all of this takes effect at one point.

Pure, and shared by all clients. Reads go to the store at once, while writes stay in the client. At the end, one write
(TRANSACT) contains digests of what the function has read, and its writes. If something that it has read was changed,
the group refuses the TRANSACT, and the client calls the function again. If the keys belong to several groups, each
checks and changes its own, as `madkv.client.coordination.two_phase` describes.

Until then, the function can see values from different moments, and fail because of them. So if it raises an exception,
the client checks its reads before it passes the exception on.
"""

import gc
import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from functools import partial
from itertools import chain
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Protocol, TypeVar, runtime_checkable

from madkv.arguments import check_key, check_scan, check_seconds, check_value, range_of
from madkv.client.coordination.store_ops import Prefetched, StoreOps, Turn
from madkv.client.coordination.two_phase import ReadWriteSet
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import InvalidArgument, LeaseLost, Rejected, shown
from madkv.limits import (
    CONFLICT_SECONDS_MAX,
    CONFLICT_SECONDS_MIN,
    EXPIRY_SECONDS_MAX,
    LEASE_SECONDS_MIN,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_READ_BYTES_MAX,
    TURN_RANGES_MAX,
    VALUE_BYTES_MAX,
)
from madkv.wire.codec import Pair
from madkv.wire.pages import PageRange
from madkv.wire.transactions import (
    KEPT,
    NONE_TO_KEEP,
    PAIR_READ_BYTES,
    RANGE_READ_BYTES,
    Change,
    Checks,
    Verdict,
    decode_deleted,
    decode_verdict,
    encode_addition,
    encode_expiring,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.turns import Range, key_range
from madkv.wire.two_phase import PREPARE_BYTES
from madkv.wire.writes import ADD, DELETE_RANGE, PUT_FOR, TRANSACT

T = TypeVar("T")

FIRST_KEY = b"\0"
CONFLICTS_BEFORE_TURN = 3
"""A transaction that only reads usually succeeds without a turn, which would delay writers."""
PATIENCE_SECONDS_MAX = 30
"""How long the groups of a transaction wait for each other at most. They begin with a second, and double it."""
CONFLICTS_TOLD = 100
"""The user gets a notice after this number of conflicts, and then after ten times as many."""


_CODE = (
    *(AsyncGenerator, Awaitable, Generator, chain, filter, map, zip),
    *(BuiltinMethodType, CellType, FunctionType, MethodType, partial, tuple),
)
"""What runs later, or belongs to such code: its functions and variables, but not the attributes of objects."""


@runtime_checkable
class Lease(Protocol):
    """A lease or a lock, as far as transactions use it. `madkv.client.coordination.locks` describes the methods."""

    def check(self) -> None: ...
    async def number_for(self, key: bytes) -> int: ...
    async def confirm(self) -> None: ...


class Transaction:
    """The store as the function of a transaction sees it, including its own writes.

    If the function reads a key or a range twice, it gets the same result.
    """

    def __init__(
        self, ops: StoreOps, turn: Turn, prefetched: Prefetched | None = None, recovery_seconds: int = 1
    ) -> None:
        """`prefetched` has what was read after a conflict; None for the first attempt.

        `recovery_seconds` is how long the groups wait for each other if there are several.
        """
        self._ops = ops
        self._patience_seconds = recovery_seconds
        self._turn = turn
        self._prefetched = prefetched
        self._moments: set[int | None] = set()  # the calls whose values the function has read; see Ahead
        self._first: bytes | None = None  # the first key that the function has used
        self._peeked: bytes | None = None  # the last key whose value may have been old
        self._values: dict[bytes, bytes | None] = {}  # what `get` has read
        self._ranges: dict[tuple[bytes, bytes], list[Pair]] = {}  # what `scan` has read
        self._seen: dict[bytes, bytes | None] = {}  # the value of each key when the function read it first
        self._written: dict[bytes, bytes | None] = {}
        self._leases: dict[bytes, Lease | None] = {}  # of written keys; None for the one that a key has already
        self._written_bytes = 0  # the size of `_written`
        self._read_bytes = 0  # what the reads cost a replica that checks them: see Checks.read_bytes
        self._has_ended = False
        self.failures: list[Exception] = []
        """What the store's own calls have raised."""
        self.reads = 0
        """How many reads wait for their answers."""
        self.is_executed = False
        """Whether the store has executed the checks and writes."""

    async def get(self, key: bytes) -> bytes | None:
        """Return the value of a key; None if it does not exist."""
        check_key(key)
        self._use(key)
        if key in self._written:
            return self._written[key]
        if not self._is_seen(key):
            if self._prefetched is None:
                self._prefetched = await self._asked(self._turn.expect(key_range(key)))
            if key in self._prefetched:
                moment, value = self._prefetched[key]
                self._moments.add(moment)
            else:
                value = await self._asked(self._ops.peek(key))
                self._peeked = key
                self._moments.add(-1 - len(self._moments))
            if key not in self._values:  # another task may have read it meanwhile
                self._values[key] = value
                self._seen.setdefault(key, value)
                if value is not None:
                    self._count_read(PAIR_READ_BYTES + len(value))
        return self._seen.get(key)

    async def scan(self, start: bytes, end: bytes) -> list[Pair]:
        """Return all pairs with start <= key <= end in key order."""
        check_scan(start, end)
        if start > end or not end:  # no key is empty
            return []
        self._use(start)
        if (start, end) not in self._ranges:
            if self._prefetched is None:
                self._prefetched = await self._asked(self._turn.expect((start or b"\0", end + b"\0")))
            pairs, read_bytes = await self._read_range(start, end)
            if (start, end) not in self._ranges:  # another task may have read it meanwhile
                self._count_read(read_bytes)
                self._seen.update([pair for pair in pairs if not self._is_seen(pair[0])])
                self._ranges[start, end] = pairs
        view = {**self._seen, **self._written}
        return sorted((key, value) for key, value in view.items() if value is not None and start <= key <= end)

    async def _read_range(self, start: bytes, end: bytes) -> tuple[list[Pair], int]:
        """Return the pairs of a range, and what they cost. Stop when this is more than a transaction may read."""
        read_bytes = RANGE_READ_BYTES
        pairs: list[Pair] = []
        rest: PageRange | None = PageRange(start, end + b"\0")
        while rest is not None and self._read_bytes + read_bytes <= TRANSACTION_READ_BYTES_MAX:
            page, rest = await self._asked(self._ops.page(rest))
            self._moments.add(-1 - len(self._moments))
            pairs += page
            read_bytes += sum([PAIR_READ_BYTES + len(key) + len(value) for key, value in page])
        return pairs, read_bytes

    async def _asked(self, call: Awaitable[T]) -> T:
        """Return the result of a call to the store. Note its error."""
        self.reads += 1
        try:
            return await call
        except Exception as error:
            self.failures.append(error)
            raise
        finally:
            self.reads -= 1

    def _count_read(self, read_bytes: int) -> None:
        """Add to what the transaction has read. Raises InvalidArgument if it is too much."""
        self._read_bytes += read_bytes
        if self._read_bytes > TRANSACTION_READ_BYTES_MAX:
            raise InvalidArgument(
                f"a transaction may read {TRANSACTION_READ_BYTES_MAX:,} bytes; this one has read {self._read_bytes:,}"
            )

    def put(self, key: bytes, value: bytes, lease: Lease | None = None, keep_lease: bool = False) -> None:
        """Set the value of a key when the transaction ends.

        If you give a `lease` or a lock, the store deletes the key when this ends. With `keep_lease`, a key that is
        bound to a lease stays so, and a key that expires keeps its time. If it does not exist any more, the transaction
        raises LeaseLost. Without both, the key stays.
        """
        check_key(key)
        check_value(value)
        if lease is not None:
            if keep_lease or not isinstance(lease, Lease):
                raise InvalidArgument(f"give a lease or a lock, or keep_lease=True; not {lease!r}, {keep_lease!r}")
            lease.check()
        was_written = key in self._written
        self._write(key, value)
        if lease is not None or (keep_lease and not was_written):
            self._leases[key] = lease
        elif not keep_lease:
            self._leases.pop(key, None)

    def delete(self, key: bytes) -> None:
        """Remove a key when the transaction ends."""
        check_key(key)
        self._write(key, None)
        self._leases.pop(key, None)

    def _write(self, key: bytes, value: bytes | None) -> None:
        self._use(key)
        if key in self._written:
            self._written_bytes -= len(key) + len(self._written[key] or b"")
        self._written_bytes += len(key) + len(value or b"")
        self._written[key] = value
        _check_size(self._written_bytes)

    def _is_seen(self, key: bytes) -> bool:
        return key in self._seen or any(start <= key <= end for start, end in self._ranges)

    def _use(self, key: bytes) -> None:
        """Check that the transaction has not ended. The group of the first key will decide it."""
        if self._has_ended:
            raise InvalidArgument("this transaction has ended: use it only in the function that it was given to")
        if self._first is None:
            self._first = key

    async def end(self, is_failed: bool = False) -> bytes | None:
        """Make all writes, or none if `is_failed`. Return None, or a key that was changed after the function read it.

        Raises InvalidArgument if the transaction exceeds a limit, and LeaseLost or LockLost if a lease has ended.
        """
        self._has_ended = True
        if is_failed and self._read_bytes > TRANSACTION_READ_BYTES_MAX:
            return None  # the group would refuse to check these reads, so the function's exception stands
        self._count_read(0)  # the function may have caught the error
        written = {} if is_failed else self._written
        if not written and len(self._moments) < 2 and None not in self._moments:
            # What one call has read was valid together, at the moment of that call.
            is_valid = self._peeked is None or await self._ops.get(self._peeked) == self._values[self._peeked]
            return None if is_valid else self._peeked
        leases = {key: await _number(lease, key) for key, lease in self._leases.items()} if written else {}
        rw_sets = self._rw_sets(written, leases)
        if not rw_sets:  # the function has caught the error of a read, and writes nothing
            return None
        if len(rw_sets) == 1:
            [rw_set] = rw_sets.values()
            verdict = await execute(self._ops, *rw_set)
        else:
            verdict = await _execute_across(self._ops, rw_sets, self._patience_seconds)
        if verdict.lost_lease:
            await self._raise_loss(verdict.lost_lease)
        self.is_executed = verdict.is_done
        return verdict.conflict

    async def _raise_loss(self, number: int) -> None:
        """Raise the error for a lease that a group does not know."""
        if number == KEPT:
            raise Rejected("keep_lease needs format level 4: upgrade all nodes, and then run `madkv finish-upgrade`")
        if number == NONE_TO_KEEP:
            raise LeaseLost("the transaction would keep the lease of a key that does not exist any more")
        for lease in self._leases.values():
            if lease is not None:
                await lease.confirm()
        raise InvalidArgument("the lease belongs to another store")

    def _rw_sets(self, written: dict[bytes, bytes | None], leases: dict[bytes, int]) -> dict[int, ReadWriteSet]:
        """Return what the transaction has read and writes in each group. The one that decides comes first.

        `leases` has the numbers of the leases to which keys are bound.
        """
        group_of = self._ops.group_of
        rw_sets: defaultdict[int, ReadWriteSet] = defaultdict(lambda: (Checks(), []))
        coordinator = rw_sets[group_of(self._first or b"")]
        for key, value in self._values.items():
            rw_sets[group_of(key)][0].value_check(key, value)
        for (start, end), pairs in self._ranges.items():
            for group, begin, before in self._ops.subranges(start, end):
                before = before or end + b"\0"
                own = pairs[bisect_left(pairs, (begin,)) : bisect_left(pairs, (before,))]
                rw_sets[group][0].range_check(begin, before, own)
        for key, value in written.items():
            rw_sets[group_of(key)][1].append(Change(key, value, leases.get(key, 0)))
        if not any(coordinator):  # the function has failed, so it only reads
            del rw_sets[next(iter(rw_sets))]
        return rw_sets

    @property
    def writes(self) -> bool:
        """Return whether the function has written anything."""
        return bool(self._written)

    def keys_read(self) -> list[bytes]:
        """Return the keys that `get` has read."""
        return list(self._values)

    def contended(self, conflict: bytes) -> list[Range]:
        """Return the ranges for which the next attempt needs a turn after a conflict about this key."""
        ranges = [key_range(key) for key in {**self._values, **self._written}]
        for start, end in self._ranges:
            ranges += [(begin or b"\0", before or end + b"\0") for _, begin, before in self._ops.subranges(start, end)]
        if len({self._ops.group_of(start) for start, _ in ranges}) > 1:
            return sorted(ranges)[:TURN_RANGES_MAX]
        return [self._range_of(conflict)]

    def _range_of(self, conflict: bytes) -> Range:
        """Return what was read from this key on: a range, or the key alone."""
        ends = [end for start, end in self._ranges if start <= conflict <= end]
        return (conflict, max(ends) + b"\0") if ends else key_range(conflict)


class TransactionAdapter:
    """A transaction as the functions of one client get it. Subclasses define `get` and `scan`."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self.put = transaction.put
        self.delete = transaction.delete


async def _number(lease: Lease | None, key: bytes) -> int:
    return KEPT if lease is None else await lease.number_for(key)


async def execute(ops: StoreOps, checks: Checks, changes: list[Change]) -> Verdict:
    """Make all changes at one point if all checks are true there. Raises InvalidArgument if a limit is exceeded."""
    data = encode_transaction(checks, changes)
    _check_size(len(data))
    key = checks[0].key if checks else changes[0][0]
    return decode_verdict(await ops.write(TRANSACT, key, data))


async def _execute_across(ops: StoreOps, rw_sets: dict[int, ReadWriteSet], recovery_seconds: int) -> Verdict:
    """Do the same with keys of several groups."""
    _check_size(sum([len(encode_transaction(*rw_set)) + PREPARE_BYTES for rw_set in rw_sets.values()]))
    try:
        return await ops.execute_two_phase(rw_sets, recovery_seconds)
    except Rejected as why:
        owned = [f"s{group} owns {shown((checks or changes)[0].key)}" for group, (checks, changes) in rw_sets.items()]
        raise InvalidArgument(f"a transaction needs keys of one partition: {', and '.join(owned[:2])}; {why}") from None


def _check_size(size_bytes: int) -> None:
    if size_bytes > TRANSACTION_BYTES_MAX:
        raise InvalidArgument(
            f"a transaction has at most {TRANSACTION_BYTES_MAX:,} bytes, with all that it writes and 29 and the key "
            f"for each read; this one has {size_bytes:,}"
        )


async def transact(ops: StoreOps, function: Callable[[Transaction], Awaitable[T] | T]) -> T:
    """Call a function with a Transaction until no other client changes what it reads. Return its result.

    The function may return an awaitable.
    """
    await ops.ensure_map()
    conflicts, tell_at, seconds = 0, CONFLICTS_TOLD, CONFLICT_SECONDS_MIN
    recovery_seconds = 1
    turn = Turn(ops)
    transaction = Transaction(ops, turn)
    try:
        while True:
            try:
                result = await _call(function, transaction)
            except (Exception, SystemExit) as error:
                is_final = isinstance(error, ops.cancelled) or any(error is each for each in transaction.failures)
                ends = ops.now() + recovery_seconds
                if is_final or (conflict := await transaction.end(is_failed=True)) is None:
                    raise
            else:
                ends = ops.now() + recovery_seconds
                if (conflict := await transaction.end()) is None:
                    return result
            conflicts += 1
            if ops.now() >= ends:  # otherwise a slow disk could end every attempt
                recovery_seconds = min(2 * recovery_seconds, PATIENCE_SECONDS_MAX)
            if conflicts == tell_at:
                ops.notice(
                    f"a transaction has had {conflicts:,} conflicts and is tried again; the last key: {shown(conflict)}"
                )
                tell_at *= 10
            await ops.pause(seconds * ops.random())
            seconds = min(2 * seconds, CONFLICT_SECONDS_MAX)
            needs_turn = transaction.writes or conflicts >= CONFLICTS_BEFORE_TURN
            prefetched = await turn.after_conflict(transaction.contended(conflict), transaction.keys_read(), needs_turn)
            transaction = Transaction(ops, turn, prefetched, recovery_seconds)
    finally:
        if not transaction.is_executed:
            ops.end_turn()


async def _call(function: Callable[[Transaction], Awaitable[T] | T], transaction: Transaction) -> T:
    """Return the function's result. Raises InvalidArgument if a part of the function has not run yet.

    A function with `yield`, for example, returns at once, and would read and write when it is too late. Other iterators
    and coroutines are valid results.
    """
    returned = function(transaction)
    result: T = await returned if isinstance(returned, Awaitable) else returned
    results = result if isinstance(result, (list, tuple)) else (result,)
    late = [each for each in results if _is_late(each, transaction)]
    for each in late:
        if isinstance(each, (Generator, Coroutine)):
            each.close()
    if late:
        raise InvalidArgument(
            f"the function of a transaction returned a {type(late[0]).__name__} that would use the transaction "
            "after its end: write the function without `yield`, and let it wait for each of its calls"
        )
    return result


def _is_late(result: object, transaction: Transaction) -> bool:
    """Return whether a part of the result is still to be computed, by code that has the transaction as a variable."""
    if isinstance(result, Awaitable) and transaction.reads:
        return True
    seen: set[int] = set()
    waiting: list[object] = [result] if isinstance(result, (Iterator, AsyncIterator, Awaitable)) else []
    while waiting:
        each = waiting.pop()
        if each is transaction or (isinstance(each, TransactionAdapter) and each._transaction is transaction):
            return True
        has_begun = getattr(each, "gi_suspended", False)  # then it may have read all that it needs
        if isinstance(each, _CODE) and not has_begun and id(each) not in seen:
            seen.add(id(each))
            waiting += gc.get_referents(each)
    return False


async def add(calls: CallsInFlight, key: bytes, number: int, seconds: float | None) -> int:
    """See the method `add` of the clients."""
    if not isinstance(number, int) or not -(2**63) <= number < 2**63:
        raise InvalidArgument("the number to add must be an integer from -2**63 to 2**63-1")
    return int(await calls.execute_write(ADD, key, encode_addition(number, 0 if seconds is None else _ttl_ms(seconds))))


async def put_for(calls: CallsInFlight, key: bytes, value: bytes, seconds: float) -> bool:
    """Set the value of a key that expires. See the method `put` of the clients."""
    check_value(value)
    expiring = encode_expiring(value, _ttl_ms(seconds))
    if len(expiring) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"a value that expires has at most {VALUE_BYTES_MAX - 8:,} bytes; it has {len(value):,}")
    return bool(await calls.execute_write(PUT_FOR, key, expiring))


def _ttl_ms(seconds: float) -> int:
    check_seconds("seconds", seconds, LEASE_SECONDS_MIN, EXPIRY_SECONDS_MAX)
    return math.ceil(1000 * seconds)


async def compare_and_swap(ops: StoreOps, key: bytes, expected: bytes | None, value: bytes | None) -> bool:
    """Set the value of a key if it has the expected one. Return whether it had. None stands for an absent key."""
    check_key(key)
    for each in (expected, value):
        if each is not None:
            check_value(each)
    checks = Checks()
    checks.value_check(key, expected)
    return (await execute(ops, checks, [Change(key, value)])).is_done


async def delete_range(ops: StoreOps, start: bytes | None, end: bytes | None, prefix: bytes | None) -> int:
    """Delete the pairs with start <= key <= end, or those whose keys begin with `prefix`. Return their number.

    Raises InvalidArgument if no bound is given, because a forgotten argument must not delete everything.
    """
    if start is None and end is None and prefix is None:
        raise InvalidArgument("give a prefix, a start or an end; prefix=b'' stands for all keys")
    first, before = range_of(start, end, prefix)
    following: bytes | None = max(first, FIRST_KEY)
    deleted = 0
    while following is not None and (before is None or following < before):
        try:
            outcome = await ops.write(DELETE_RANGE, following, encode_range_delete(before))
        except ops.cancelled:
            if deleted:
                ops.note_unfinished(f"{deleted:,} pairs of the range were deleted")
            raise
        count, following = decode_deleted(outcome)
        deleted += count
    return deleted
