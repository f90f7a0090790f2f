"""`transact`: calls the function of a transaction until an attempt has no conflict. No I/O; shared by all clients.

Before validation, the function can see inconsistent values, and may fail because of them. If it raises an exception,
the client therefore validates the reads before propagating the exception.
"""

import gc
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from functools import partial
from itertools import chain
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Self

from madkv.client.coordination.store_ops import StoreOps, Turn
from madkv.client.coordination.transactions import AsyncTransaction, TransactionAdapter
from madkv.client.io.interrupts import is_from_signal_handler
from madkv.errors import InvalidArgument, TimedOut, WriteTimedOut, shown
from madkv.limits import CONFLICT_SECONDS_MAX, CONFLICT_SECONDS_MIN
from madkv.model.backoff import Backoff
from madkv.model.wording import counted

RECOVERY_SECONDS_MAX = 30
"""The upper bound of a cross-partition transaction's recovery timeout, which starts at one second and doubles."""
CONFLICTS_BEFORE_NOTICE = 100
"""The number of conflicts after which the user is first notified. The threshold then grows tenfold each time."""

_DEFERRED_CODE = (
    *(AsyncGenerator, Awaitable, Generator, chain, filter, map, zip),
    *(BuiltinMethodType, CellType, FunctionType, MethodType, partial, tuple),
)
"""The types that `_escapes` traverses: lazily evaluated objects, and their functions and closures.

The attributes of other objects are not searched.
"""


class Conflicts:
    """The conflicts of one call of `transact`. As a context manager around its timeout, it adds them to a TimedOut."""

    count = 0
    key = b""
    """The key of the last one."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.count and error is not None and kind in (TimedOut, WriteTimedOut) and not is_from_signal_handler(error):
            after = f"after {counted(self.count, 'conflict')}, the last on the key {shown(self.key)}"
            further = "" if str(error) == "no answer in time" else f": {error}"
            raise type(error)(f"the transaction has timed out {after}{further}") from None


async def transact[T](
    ops: StoreOps, function: Callable[[AsyncTransaction], Awaitable[T] | T], conflicts: Conflicts | None = None
) -> T:
    """Call a function with a Transaction, retrying on conflict, and return its result.

    The function may return an awaitable.
    """
    await ops.ensure_map()
    conflicts, notice_at = conflicts or Conflicts(), CONFLICTS_BEFORE_NOTICE
    backoff = Backoff(CONFLICT_SECONDS_MIN, CONFLICT_SECONDS_MAX)
    recovery_seconds = 1
    turn = Turn(ops)
    transaction = AsyncTransaction(ops, turn)
    try:
        while True:
            try:
                result = await _call(function, transaction)
            except (Exception, SystemExit) as error:
                is_final = isinstance(error, ops.cancelled) or any(error is each for each in transaction.failures)
                is_final = is_final or is_from_signal_handler(error)  # a retry would swallow the handler's exception
                deadline = ops.now() + recovery_seconds
                if is_final or (conflict := await transaction.end(is_failed=True)) is None:
                    raise
            else:
                deadline = ops.now() + recovery_seconds
                if (conflict := await transaction.end()) is None:
                    return result
            conflicts.count += 1
            conflicts.key = conflict
            if conflicts.count > 1:
                await transaction.locate_lease(conflict)
                await transaction.locate_write(conflict)
            if ops.now() >= deadline:  # otherwise a slow disk could make every attempt time out
                recovery_seconds = min(2 * recovery_seconds, RECOVERY_SECONDS_MAX)
            if conflicts.count == notice_at:
                ops.notice(
                    f"a transaction has had {notice_at:,} conflicts and is retrying; the last key: {shown(conflict)}"
                )
                notice_at *= 10
            await ops.pause(backoff.next_seconds() * ops.random())
            footprint, keys = transaction.footprint(), transaction.keys_read()
            prefetched = await turn.after_conflict(transaction.range_of(conflict), footprint, keys, conflicts.count)
            transaction = AsyncTransaction(ops, turn, prefetched, recovery_seconds)
    finally:
        if not transaction.is_executed:
            ops.end_turn()


async def _call[T](function: Callable[[AsyncTransaction], Awaitable[T] | T], transaction: AsyncTransaction) -> T:
    """Call the function and return its result. Raises InvalidArgument if the result would use the transaction later.

    A generator function, for example, returns immediately, and would read and write after the commit. Iterators and
    coroutines that do not use the transaction are valid results.
    """
    returned = function(transaction)
    result: T = await returned if isinstance(returned, Awaitable) else returned
    results = result if isinstance(result, (list, tuple)) else (result,)
    escaping = [each for each in results if _escapes(each, transaction)]
    for each in escaping:
        if isinstance(each, (Generator, Coroutine)):
            each.close()
    if escaping:
        raise InvalidArgument(
            f"the function of a transaction returned a {type(escaping[0]).__name__} that would use the transaction "
            "after it has finished: write the function without `yield`, and await each of its calls"
        )
    return result


def _escapes(result: object, transaction: AsyncTransaction) -> bool:
    """Return whether the result contains deferred code that references the transaction."""
    if isinstance(result, Awaitable) and transaction.reads:
        return True
    seen: set[int] = set()
    waiting: list[object] = [result] if isinstance(result, (Iterator, AsyncIterator, Awaitable)) else []
    while waiting:
        each = waiting.pop()
        if each is transaction or (isinstance(each, TransactionAdapter) and each._transaction is transaction):
            return True
        has_started = getattr(each, "gi_suspended", False)  # a started generator may have finished its reads already
        if isinstance(each, _DEFERRED_CODE) and not has_started and id(each) not in seen:
            seen.add(id(each))
            waiting += gc.get_referents(each)
    return False
