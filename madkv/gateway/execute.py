"""Runs a batch of a connection's commands against the store, atomically and with a timeout."""

import time
from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from hashlib import sha256
from typing import Any, TypeVar

import attrs
from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from madkv.client.api import DeferredTransaction, TwistedClient
from madkv.errors import InvalidArgument, Rejected
from madkv.gateway.commands import Call, Kind, run_call
from madkv.gateway.direct import direct_call, ttl_ms_of
from madkv.gateway.limits import BATCH_COMMANDS_MAX, ROUNDS_MAX, TIMEOUT_SECONDS
from madkv.gateway.resp import Refusal, check_reply_size, encode
from madkv.gateway.scripts import ScriptCache
from madkv.gateway.values import encode_value
from madkv.gateway.view import KEEP, Item, Need, Session, View, check_length
from madkv.limits import TRANSACTION_BYTES_MAX

T = TypeVar("T")

Job = bytes | Call | list[Call]
"""A reply that is already known and encoded, a command, or the commands of an EXEC."""
Batch = tuple[Session, Sequence[Job]]
"""The jobs of one connection."""
KeyState = tuple[bytes | None, int | None, bool]
"""What WATCH compares: the digest of a key's value, its deadline, and whether it is leased."""

NOT_EXECUTED = Refusal, InvalidArgument, Rejected
READS_IN_FLIGHT_MAX = 256
READ_OVERHEAD_BYTES = 29
"""What a read adds to the size of a transaction, apart from its key."""
_LOG_LEVELS = LogLevel.debug, LogLevel.debug, LogLevel.info, LogLevel.warn


@attrs.define
class Run:
    """A view after some batches have run on it."""

    view: View
    replies: list[bytes]
    """The encoded replies of each batch. They count only if nothing is missing from the view."""
    has_seen_change: bool = False
    """Whether a watched key differed."""


@attrs.define
class Watch:
    """The keys that a connection watches."""

    states: dict[bytes, KeyState] = attrs.field(factory=dict)
    is_dirty: bool = False
    """Whether one of them was seen to change, so that the next EXEC must fail."""


class Timeouts:
    """Cancels the calls that the store does not answer in time. One timer serves all calls, which is faster."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._deadlines: dict[Deferred[Any], float] = {}  # earliest first
        self._timer: Any = None

    def limit(self, call: Deferred[T]) -> Deferred[T]:
        """Return the call, which now fails with CancelledError after TIMEOUT_SECONDS."""
        self._deadlines[call] = self._reactor.seconds() + TIMEOUT_SECONDS
        if self._timer is None:
            self._timer = self._reactor.callLater(TIMEOUT_SECONDS, self._cancel_overdue)
        return call.addBoth(self._forget, call)

    def _forget(self, result: Any, call: Deferred[Any]) -> Any:
        self._deadlines.pop(call, None)
        return result

    def _cancel_overdue(self) -> None:
        now = self._reactor.seconds()
        for call in [call for call, deadline in self._deadlines.items() if deadline <= now]:
            if self._deadlines.pop(call, None) is not None:
                call.cancel()
        self._timer = None
        if self._deadlines:
            seconds = next(iter(self._deadlines.values())) - now
            self._timer = self._reactor.callLater(max(seconds, 0.01), self._cancel_overdue)


class Executor:
    """Executes the commands of all connections with one client.

    Its coroutines raise the client's errors, Refusal, and CancelledError if the store does not answer in time.
    """

    log = Logger()

    def __init__(self, reactor: Any, store: TwistedClient) -> None:
        self.store = store
        self.limit = Timeouts(reactor).limit
        self._scripts = ScriptCache()
        self._waiting: dict[Hashable, deque[tuple[Batch, Deferred[bytes | None]]]] = {}  # see `_transact_in_turn`

    async def run(self, session: Session, jobs: Sequence[Job], watch: Watch) -> tuple[Session, bytes]:
        """Execute jobs as one atomic step, and return the new session and the encoded replies."""
        is_watching = bool(watch.states) and not watch.is_dirty
        if len(jobs) == 1 and isinstance(jobs[0], tuple) and not is_watching:
            call = direct_call(self.store, session.prefix, jobs[0])
            if call is not None and (reply := await self.limit(call)) is not NotImplemented:
                return session, encode(reply, session.protocol)
        batches = [(session, jobs)]
        run = self._run_once(batches, {}, _now_us())
        view = run.view
        if not view.missing and not view.written:
            pass
        elif is_watching:
            run = await self._transact(batches, run, watch.states)
            watch.is_dirty = run.has_seen_change or not run.view.written.keys().isdisjoint(watch.states)
        elif not view.missing and len(view.written) == 1:
            [(key, value, ttl_ms)] = _writes(view)
            await self.limit(self.store.delete(key) if value is None else self.store.put(key, value, _seconds(ttl_ms)))
        elif (kinds := {command.kind for command, _ in calls_in(jobs)}) == {Kind.READ}:
            run = self._run_once(batches, await self._get([key for _, key in view.missing]), view.now_us)
            assert not run.view.missing
        elif view.missing and Kind.SESSION not in kinds:
            return session, await self._transact_in_turn((session, jobs), run)
        else:
            run = await self._transact(batches, run, {})
        return self._finish(run).view.session, run.replies[0]

    async def run_unless_changed(
        self, session: Session, calls: list[Call], watch: Watch
    ) -> tuple[Session, bytes | None]:
        """Execute the commands of an EXEC. There is no reply, and no effect, if a watched key has changed."""
        if not watch.is_dirty:
            batches: list[Batch] = [(session, [calls])]
            first = self._run_once(batches, {}, _now_us())
            run = await self._transact(batches, first, watch.states, is_conditional=True)
            if not run.has_seen_change:
                return self._finish(run).view.session, run.replies[0]
        return session, None

    async def watch(self, watch: Watch, keys: Iterable[bytes] = ()) -> None:
        """Compare the watched keys, and start to watch these keys of the store too."""
        if not watch.is_dirty and (wanted := [*dict.fromkeys([*watch.states, *keys])]):
            states = await self.limit(self.store.transact(lambda txn: _states(txn, wanted)))
            watch.is_dirty = not watch.states.items() <= states.items()
            watch.states = states

    def _run_once(self, batches: list[Batch], fetched: dict[Need, Any], now_us: int) -> Run:
        """Run batches on a new view."""
        view = View(batches[0][0], self._scripts, fetched, now_us)
        try:
            return Run(view, [_run_batch(view, *batch) for batch in batches])
        except Refusal:
            if view.missing:
                # The view reports unfetched keys as absent, which may have caused the refusal. So fetch them first.
                return Run(view, [])
            raise

    async def _get(self, keys: list[bytes]) -> dict[Need, Any]:
        if len(keys) == 1:
            return {(Item.VALUE, keys[0]): await self.limit(self.store.get(keys[0]))}
        values = await self.limit(self.store.get_many(keys))
        return {(Item.VALUE, key): value for key, value in values.items()}

    async def _transact_in_turn(self, batch: Batch, first: Run) -> bytes:
        """Run a batch, after any running transaction that began with the same keys.

        Concurrent transactions on a busy key, such as a shared rate limit, would conflict and commit one by one. Here
        they wait instead, and then all commit as one.
        """
        footprint = (*first.view.missing, *first.view.written)
        if footprint not in self._waiting:
            self._waiting[footprint] = deque()
            try:
                return self._finish(await self._transact([batch], first, {})).replies[0]
            finally:
                self._start_waiting(footprint, first)
        waiter: Deferred[bytes | None] = Deferred()
        self._waiting[footprint].append((batch, waiter))
        return await self.limit(waiter) or self._finish(await self._transact([batch], first, {})).replies[0]

    def _start_waiting(self, footprint: Hashable, first: Run) -> None:
        """Start one transaction for the next waiting batches. If it is refused, each gets None, and runs alone."""
        waiting, batches, waiters, jobs = self._waiting[footprint], [], [], 0
        while waiting and jobs < BATCH_COMMANDS_MAX:
            batch, waiter = waiting.popleft()
            if not waiter.called:  # otherwise it has timed out
                batches.append(batch)
                waiters.append(waiter)
                jobs += len(batch[1])

        def finished(outcome: Run | Failure) -> None:
            if isinstance(outcome, Failure):
                results: Sequence[Any] = [None if outcome.check(*NOT_EXECUTED) else outcome] * len(waiters)
            else:
                results = self._finish(outcome).replies
            for waiter, result in zip(waiters, results, strict=True):
                if not waiter.called:
                    (waiter.errback if isinstance(result, Failure) else waiter.callback)(result)
            self._start_waiting(footprint, first)

        if batches:
            self._transact(batches, first, {}).addBoth(finished)
        else:
            del self._waiting[footprint]

    def _transact(
        self, batches: list[Batch], first: Run, watched: dict[bytes, KeyState], is_conditional: bool = False
    ) -> Deferred[Run]:
        """Continue the `first` run in a transaction. Return the last run.

        Every command after a WATCH compares the watched keys, not just the EXEC. That prevents an ABA problem: a key
        could change from A to B and back, and the client could read B in between and commit a result based on it.
        """

        async def attempt(txn: DeferredTransaction) -> Run:
            fetched: dict[Need, Any] = {}
            run, now_us = first, _now_us()
            is_changed = bool(watched) and await _states(txn, list(watched)) != watched
            if is_changed and is_conditional:
                return Run(run.view, [], has_seen_change=True)
            rounds = 0
            while run.view.missing:
                if (rounds := rounds + 1) > ROUNDS_MAX:
                    raise Refusal(f"the script needs more than {ROUNDS_MAX} rounds to find its keys")
                needs = list(run.view.missing)
                fetched.update(zip(needs, await _read_all(txn, needs), strict=True))
                run = self._run_once(batches, fetched, now_us)
            for key, value, ttl_ms in _writes(run.view):
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value, keep_lease=ttl_ms == KEEP, seconds=_seconds(ttl_ms))
            run.has_seen_change = is_changed
            return run

        return self.limit(self.store.transact(attempt))

    def _finish(self, run: Run) -> Run:
        """Apply the effects of a committed run that lie outside the store, and return the run."""
        self._scripts.update(run.view)
        for level, message in run.view.log:
            self.log.emit(_LOG_LEVELS[level], "a script logged {text!r}", text=message.decode(errors="replace"))
        return run


def _run_batch(view: View, session: Session, jobs: Sequence[Job]) -> bytes:
    view.session, replies = session, bytearray()
    for job in jobs:
        if isinstance(job, bytes):
            replies += job
            continue
        if isinstance(job, list):
            replies += b"*%d\r\n" % len(job)
        for call in job if isinstance(job, list) else [job]:
            reply = run_call(view, call)
            if not view.missing:
                replies += encode(reply, view.session.protocol)
                check_reply_size(len(replies))
    return bytes(replies)


def calls_in(jobs: Sequence[Job]) -> list[Call]:
    """Return the commands of these jobs, including those of each EXEC."""
    return [call for job in jobs if not isinstance(job, bytes) for call in (job if isinstance(job, list) else [job])]


def _now_us() -> int:
    return time.time_ns() // 1000


def _seconds(ttl_ms: int) -> float | None:
    return ttl_ms / 1000 if ttl_ms > 0 else None


def _writes(view: View) -> Iterable[tuple[bytes, bytes | None, int]]:
    for key, (value, ttl_ms) in view.written.items():
        stored = None if value is None else encode_value(value)
        check_length(len(stored or b""))
        yield key, stored, ttl_ms


def _read(txn: DeferredTransaction, item: Item, key: bytes) -> Deferred[Any]:
    if item is Item.VALUE:
        return txn.get(key)
    if item is Item.TTL:
        return txn.key_info(key).addCallback(ttl_ms_of)
    return txn.scan(prefix=key).addCallback(lambda pairs: [key for key, _ in pairs])


async def _read_all(txn: DeferredTransaction, needs: list[Need]) -> list[Any]:
    """Return the results of concurrent reads, or raise the first error when none of them is outstanding."""
    if len(needs) == 1:
        return [await _read(txn, *needs[0])]
    # The commit would refuse too many reads as well, but only after all of them.
    if sum([len(key) + READ_OVERHEAD_BYTES for _, key in needs]) > TRANSACTION_BYTES_MAX:
        raise Refusal(f"{len(needs):,} reads are too many for one command, MULTI or script")
    results = []
    for at in range(0, len(needs), READS_IN_FLIGHT_MAX):
        reads = [_read(txn, *need) for need in needs[at : at + READS_IN_FLIGHT_MAX]]
        for has_succeeded, result in await DeferredList(reads, consumeErrors=True):
            if not has_succeeded:
                result.raiseException()
            results.append(result)
    return results


async def _states(txn: DeferredTransaction, keys: list[bytes]) -> dict[bytes, KeyState]:
    await _read_all(txn, [(item, key) for key in keys for item in (Item.VALUE, Item.TTL)])
    states = {}
    for key in keys:  # the transaction now answers these itself
        value, info = await txn.get(key), await txn.key_info(key)
        states[key] = None if value is None else sha256(value).digest(), info.deadline, info.is_leased
    return states
