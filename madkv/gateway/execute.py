"""Runs a batch of a connection's commands against the store, atomically and with a timeout."""

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

import attrs
from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import Logger, LogLevel

from madkv.client.api import DeferredTransaction, TwistedClient
from madkv.gateway.commands import Call, Kind, run_call
from madkv.gateway.direct import direct_call, ttl_ms_of
from madkv.gateway.limits import ROUNDS_MAX, TIMEOUT_SECONDS
from madkv.gateway.resp import Refusal, check_reply_size, encode
from madkv.gateway.scripts import ScriptCache
from madkv.gateway.values import encode_value
from madkv.gateway.view import KEEP, Item, Need, Session, View, check_length
from madkv.limits import TRANSACTION_BYTES_MAX

T = TypeVar("T")

Job = bytes | Call | list[Call]
"""A reply that is already known and encoded, a command, or the commands of an EXEC."""
Run = tuple[View, bytes]
"""A view after its commands have run, and their encoded replies."""
KeyState = tuple[bytes | None, int | None, bool]
"""What WATCH compares: the digest of a key's value, its deadline, and whether it is leased."""

READS_IN_FLIGHT_MAX = 256
READ_OVERHEAD_BYTES = 29
"""What a read adds to the size of a transaction, apart from its key."""
_LOG_LEVELS = LogLevel.debug, LogLevel.debug, LogLevel.info, LogLevel.warn


@attrs.define
class Watch:
    """The keys that a connection watches."""

    states: dict[bytes, KeyState] = attrs.field(factory=dict)
    is_dirty: bool = False
    """Whether one of them was seen to change, so that the next EXEC must fail."""


class Timeouts:
    """Cancels the calls that the store does not answer in time. They share one timer, because one each is slow."""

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

    async def run(self, session: Session, jobs: Sequence[Job], watch: Watch) -> tuple[Session, bytes]:
        """Execute jobs as one atomic step, and return the new session and the encoded replies."""
        is_watching = bool(watch.states) and not watch.is_dirty
        if len(jobs) == 1 and isinstance(jobs[0], tuple) and not is_watching:
            call = direct_call(self.store, session.prefix, jobs[0])
            if call is not None and (reply := await self.limit(call)) is not NotImplemented:
                return session, encode(reply, session.protocol)
        run = partial(self._run_once, session, jobs)
        view, replies = first = run({}, time.time_ns() // 1000)
        if not view.missing and not view.written:
            pass
        elif is_watching:
            view, replies, is_changed = await self._transact(run, first, watch.states, is_conditional=False)
            watch.is_dirty = is_changed or not view.written.keys().isdisjoint(watch.states)
        elif not view.missing and len(view.written) == 1:
            [(key, value, ttl_ms)] = _writes(view)
            await self.limit(self.store.delete(key) if value is None else self.store.put(key, value, _seconds(ttl_ms)))
        elif all(call[0].kind is Kind.READ for call in _calls_in(jobs)):
            view, replies = run(await self._read([key for _, key in view.missing]), view.now_us)
            assert not view.missing
        else:
            view, replies, _ = await self._transact(run, first, {}, is_conditional=False)
        return self._finish(view), replies

    async def run_unless_changed(
        self, session: Session, calls: list[Call], watch: Watch
    ) -> tuple[Session, bytes | None]:
        """Execute the commands of an EXEC. There is no reply, and no effect, if a watched key has changed."""
        if not watch.is_dirty:
            run = partial(self._run_once, session, [calls])
            first = run({}, time.time_ns() // 1000)
            view, replies, is_changed = await self._transact(run, first, watch.states, is_conditional=True)
            if not is_changed:
                return self._finish(view), replies
        return session, None

    async def watch(self, watch: Watch, keys: Iterable[bytes] = ()) -> None:
        """Compare the watched keys, and start to watch these keys of the store too."""
        if not watch.is_dirty and (wanted := [*dict.fromkeys([*watch.states, *keys])]):
            states = await self.limit(self.store.transact(lambda txn: _states(txn, wanted)))
            watch.is_dirty = not watch.states.items() <= states.items()
            watch.states = states

    def _run_once(self, session: Session, jobs: Sequence[Job], fetched: dict[Need, Any], now_us: int) -> Run:
        """Run the jobs on a new view. The replies count only if nothing is missing from it."""
        view, replies = View(session, self._scripts, fetched, now_us), bytearray()
        try:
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
        except Refusal:
            if not view.missing:  # otherwise a key that seemed absent may be the cause
                raise
        return view, bytes(replies)

    async def _read(self, keys: list[bytes]) -> dict[Need, Any]:
        if len(keys) == 1:
            return {(Item.VALUE, keys[0]): await self.limit(self.store.get(keys[0]))}
        values = await self.limit(self.store.get_many(keys))
        return {(Item.VALUE, key): value for key, value in values.items()}

    def _transact(
        self,
        run: Callable[[dict[Need, Any], int], Run],
        first: Run,
        watched: dict[bytes, KeyState],
        is_conditional: bool,
    ) -> Deferred[tuple[View, bytes, bool]]:
        """Continue the `first` run in a transaction. Return the last run, and whether a watched key has changed.

        Every command after a WATCH compares the keys, not just the EXEC. Otherwise a client could read B between two
        states A, and commit a result that is based on B.
        """
        unused = [first]

        async def attempt(txn: DeferredTransaction) -> tuple[View, bytes, bool]:
            fetched: dict[Need, Any] = {}
            view, replies = unused.pop() if unused else run(fetched, time.time_ns() // 1000)
            is_changed = bool(watched) and await _states(txn, list(watched)) != watched
            if is_changed and is_conditional:
                return view, b"", True
            rounds = 0
            while view.missing:
                if (rounds := rounds + 1) > ROUNDS_MAX:
                    raise Refusal(f"the script needs more than {ROUNDS_MAX} rounds to find its keys")
                fetched |= await _fetch(txn, list(view.missing))
                view, replies = run(fetched, view.now_us)
            for key, value, ttl_ms in _writes(view):
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value, keep_lease=ttl_ms == KEEP, seconds=_seconds(ttl_ms))
            return view, replies, is_changed

        return self.limit(self.store.transact(attempt))

    def _finish(self, view: View) -> Session:
        """Apply the effects of a committed run that lie outside the store."""
        self._scripts.update(view)
        for level, message in view.log:
            self.log.emit(_LOG_LEVELS[level], "a script logged {text!r}", text=message.decode(errors="replace"))
        return view.session


def _calls_in(jobs: Iterable[Job]) -> list[Call]:
    """Return the commands that jobs contain."""
    return [call for job in jobs if not isinstance(job, bytes) for call in (job if isinstance(job, list) else [job])]


def _seconds(ttl_ms: int) -> float | None:
    return ttl_ms / 1000 if ttl_ms > 0 else None


def _writes(view: View) -> Iterable[tuple[bytes, bytes | None, int]]:
    for key, (value, ttl_ms) in view.written.items():
        stored = None if value is None else encode_value(value)
        check_length(len(stored or b""))
        yield key, stored, ttl_ms


async def _fetch(txn: DeferredTransaction, needs: list[Need]) -> dict[Need, Any]:
    def read(need: Need) -> Deferred[Any]:
        item, key = need
        if item is Item.VALUE:
            return txn.get(key)
        if item is Item.TTL:
            return txn.key_info(key).addCallback(ttl_ms_of)
        return txn.scan(prefix=key).addCallback(lambda pairs: [key for key, _ in pairs])

    _check_reads([key for _, key in needs])
    return dict(zip(needs, await _read_all(read, needs), strict=True))


async def _states(txn: DeferredTransaction, keys: list[bytes]) -> dict[bytes, KeyState]:
    _check_reads(keys)
    values, infos = await _read_all(txn.get, keys), await _read_all(txn.key_info, keys)
    return {
        key: (None if value is None else sha256(value).digest(), info.deadline, info.is_leased)
        for key, value, info in zip(keys, values, infos, strict=True)
    }


def _check_reads(keys: list[bytes]) -> None:
    """Refuse too many reads at once. The commit would refuse them too, but only after all of them."""
    if sum(map(len, keys)) + READ_OVERHEAD_BYTES * len(keys) > TRANSACTION_BYTES_MAX:
        raise Refusal(f"{len(keys):,} keys are too many for one command, MULTI or script")


async def _read_all(read: Callable[[T], Deferred[Any]], arguments: list[T]) -> list[Any]:
    """Return the results of concurrent reads, or raise the first error when none of them is outstanding."""
    if len(arguments) == 1:
        return [await read(arguments[0])]
    results = []
    for at in range(0, len(arguments), READS_IN_FLIGHT_MAX):
        reads = list(map(read, arguments[at : at + READS_IN_FLIGHT_MAX]))
        for has_succeeded, result in await DeferredList(reads, consumeErrors=True):
            if not has_succeeded:
                result.raiseException()
            results.append(result)
    return results
