"""Watches, transactions, locks, leases and live copies for the blocking client.

A background thread acquires and renews locks and leases, so that they stay alive while the program is busy.
"""

import _thread
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Self

from madkv.arguments import as_seconds, check_key
from madkv.client.coordination.key_info import KeyInfo
from madkv.client.coordination.leases import Lease
from madkv.client.coordination.live_copy import LiveCopy
from madkv.client.coordination.locks import Lock
from madkv.client.coordination.semaphores import Semaphore
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import AsyncTransaction, TransactionAdapter, transact
from madkv.client.coordination.watches import Change, Item, Watch, WatchedRange
from madkv.client.core.groups import FORKED
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.link import SingleFlight
from madkv.client.io.background import Background
from madkv.client.io.fast_path import FastPath
from madkv.client.io.pool import WatchPool
from madkv.client.io.system import is_from_signal_handler
from madkv.client.io.threads import Opener
from madkv.errors import Abandoned, InUse, InvalidArgument, MadKVError, TimedOut
from madkv.limits import RELEASE_SECONDS_MAX
from madkv.wire.codec import Pair


class _PoolKey:
    """Identifies the connection pool that a watch shares with the iterators returned by its `together` method."""


class BlockingWatch(Generic[Item]):
    """An iterator over the changes to a range, with its own connections."""

    def __init__(
        self,
        watched: WatchedRange[Item],
        wait_timeout: float | None,
        pool_of: Callable[[object], WatchPool],
        key: _PoolKey | None = None,
    ) -> None:
        """`pool_of(key)` returns the watch's pool in this process. `wait_timeout` limits waits for servers."""
        self._watched = watched
        self._wait_timeout = wait_timeout
        self._pool_of = pool_of
        self._key = key or _PoolKey()
        # Holds the current CallsInFlight. A reference cycle would keep an unreferenced watch's sockets open.
        self._calls = calls = list[CallsInFlight]()
        self._watch = Watch(lambda: calls[0], watched)
        pool_of(self._key)  # the watch counts as open from now on

    def together(self) -> "BlockingWatch[list[Change]]":
        """Return an iterator over lists of changes that were applied atomically.

        The first list holds a start marker and all existing pairs, which must fit in memory. Each later list holds the
        changes that one partition applied at one moment, such as those of a transaction. If the watch has to restart,
        it yields a list like the first.
        """
        return BlockingWatch(self._watched.together(), self._wait_timeout, self._pool_of, self._key)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item:
        """Wait for the next change, and return it. Raises Abandoned if another thread closes the client."""
        pool, changes = self._pool_of(self._key), self._watched.changes
        pool.reader = _thread.get_ident()
        try:
            while True:
                pool.check_not_stopped()
                try:
                    return changes.popleft()
                except IndexError:
                    pass
                pool.call(None, self._wait_for_change, (pool,), self)
        except Abandoned:
            pool.stopped_reader = None  # the next read reconnects
            raise

    def _wait_for_change(self, path: FastPath, pool: WatchPool) -> None:
        pool.check_not_stopped()  # check again, because only now can `close` find this call in the pool
        self._calls[:], watching = [path.calls], path.calls.for_watches
        watching.wait_timeout, watching.wait_started_at = self._wait_timeout, path.loop.now()
        path.run(self._watch.ready())

    def close(self) -> None:
        """Close this watch's connections. A waiting reader gets Abandoned; reading another change reopens them."""
        self._pool_of(self._key).close(0.0)


class BlockingTransaction(TransactionAdapter):
    """The blocking client's `txn`: a wrapper around `AsyncTransaction` with synchronous reads."""

    def __init__(self, transaction: AsyncTransaction, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__(transaction)
        self._run = run

    def get(self, key: bytes | str) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value: bytes | None = self._run(self._transaction.get(key))
        return value

    def scan(
        self, start: bytes | str | None = None, end: bytes | str | None = None, *, prefix: bytes | str | None = None
    ) -> list[Pair]:
        """Return all pairs with start <= key <= end, or whose keys start with `prefix`, in key order."""
        pairs: list[Pair] = self._run(self._transaction.scan(start, end, prefix=prefix))
        return pairs

    def seconds_left(self, key: bytes | str) -> float | None:
        """Return the remaining seconds of a key's TTL, or None if the key does not exist or has no TTL."""
        seconds: float | None = self._run(self._transaction.seconds_left(key))
        return seconds

    def key_info(self, key: bytes | str) -> KeyInfo:
        """Return whether a key exists, its remaining time, its deadline, and whether it is attached to a lease."""
        info: KeyInfo = self._run(self._transaction.key_info(key))
        return info

    def expire(self, key: bytes | str, seconds: float | timedelta | None) -> bool:
        """Give a key a new TTL at the commit, or none if `seconds` is None. Return whether the key exists."""
        return bool(self._run(self._transaction.expire(key, seconds)))


class _Stopped(Exception):
    """Wraps a transaction function's StopIteration, which coroutines would otherwise turn into RuntimeError."""


def transact_blocking(path: FastPath, function: Callable[[BlockingTransaction], Any]) -> tuple[Any, Exception | None]:
    """Run a blocking client's transaction. Return its result, or the exception that the function raised.

    If a signal handler raises during a read, that exception propagates even if the function catches it, because `path`
    must then be discarded.
    """
    free = [None]  # empty while a read is in flight, and after a read was interrupted
    interruptions: list[BaseException] = []
    failures: list[Exception] = []

    def check_usable() -> None:
        if path.calls.is_forked():
            path.loop.close()  # nothing may be sent on the parent's connections
            raise Abandoned(FORKED)
        if interruptions:
            raise interruptions[0]

    def read(work: Coroutine[Any, Any, Any]) -> Any:
        try:
            check_usable()
            free.pop()
        except BaseException as error:
            work.close()
            if isinstance(error, IndexError):
                raise InUse("another thread is waiting for a call of this transaction") from None
            raise
        try:
            result = path.run(work)
        except MadKVError:
            free.append(None)
            raise
        except BaseException as error:
            interruptions.append(error)
            raise
        free.append(None)
        return result

    def called(transaction: AsyncTransaction) -> Any:
        try:
            result = function(BlockingTransaction(transaction, read))
            check_usable()
        except BaseException as error:
            if interruptions or path.calls.is_forked():
                transaction.failures.append(error)  # prevents any further requests
            elif isinstance(error, StopIteration):
                failures.append(_Stopped(error))
                raise failures[-1] from error
            elif free and isinstance(error, Exception):
                failures.append(error)
            raise
        if hasattr(result, "__await__"):
            if isinstance(result, Coroutine):
                result.close()
            raise InvalidArgument("pass a plain function to a blocking client, not a coroutine function")
        if path.loop.deadline is not None and time.monotonic() >= path.loop.deadline:
            transaction.failures.append(TimedOut("the function of the transaction took too long"))
            raise transaction.failures[-1]
        return result

    try:
        return path.run(transact(StoreOps(path.calls), called)), None
    except Exception as error:
        if isinstance(error, MadKVError) or not any(error is each for each in failures):
            raise
        return None, error.args[0] if isinstance(error, _Stopped) else error
    finally:
        if interruptions:
            path.loop.abandon()  # even if the function replaced the exception with a MadKVError
        failures.clear()  # their tracebacks reference this frame
        interruptions.clear()


def call_in_thread(callback: Callable[[], object], name: str) -> None:
    """Run a user callback in a new thread. If it returns a coroutine, run the coroutine in a new event loop."""

    def call() -> None:
        if isinstance(work := callback(), Coroutine):
            import asyncio  # it imports `ssl`, which gevent must patch first

            asyncio.run(work)

    threading.Thread(target=call, name=name, daemon=True).start()


class _Exit:
    """A descriptor that creates a new `__exit__` object for each `with` statement on a lock or lease.

    A signal handler's exception can abort the statement before `__exit__` runs. That drops the last reference to the
    object, and a weakref callback releases the lock.
    """

    def __get__(self, lease: "BlockingLease | None", owner: type) -> Callable[..., None]:
        if lease is None:
            return _leave
        leaving = partial(_leave, lease)
        lease._leaving = _thread.get_ident(), weakref.ref(leaving)
        return leaving


def _leave(lease: "BlockingLease", *_: object) -> None:
    lease.release()


class BlockingLease(Lease):
    """A lease as a context manager. The client's background thread acquires and renews it."""

    __exit__ = _Exit()
    _opener: Opener
    _is_block: bool

    def __init__(self, new_background: "Callable[[], Background]", *options: Any) -> None:
        """See Lease and Lock for the options. `new_background` returns the client's background thread."""
        super().__init__(*options)
        self._callback = self._on_lost
        self._new_background = new_background
        self._background: Background
        self._entering: SingleFlight | None = None
        # The thread id and `__exit__` object of the most recent `with` statement.
        self._leaving: tuple[int, Callable[[], object]] = 0, lambda: None
        self._block: object = None

    def __enter__(self) -> Self:
        return self._open(is_block=True)

    def acquire(self) -> Self:
        """Acquire the lock or lease without a `with` block, and return it. Call `release` when done.

        Keep a reference until then: if the object is garbage-collected, it is released at the next renewal. It is also
        released when the process exits normally.
        """
        return self._open(is_block=False)

    def _open(self, is_block: bool) -> Self:
        self._check_free()
        while not self._open_in(self._new_background(), is_block):
            pass
        return self

    def _open_in(self, background: Background, is_block: bool) -> bool:
        """Acquire the lease on this background thread. Return False if the thread was closed before the attempt."""
        own = weakref.proxy(self)  # a reference cycle would keep a dropped lock alive
        opener = Opener()
        entering = SingleFlight(background.calls.driver, lambda: own._enter(background, entering, opener, is_block))
        thread, leaving_of = self._leaving
        if thread == _thread.get_ident() and (leaving := leaving_of()) is not None:
            self._block = weakref.ref(leaving, lambda _: background.start(self._give_up(entering)))
            del leaving
        try:
            background.run(entering.wait())
        except Abandoned:
            if self._entering is not entering and background.is_closed:
                return False
            if background.is_closed or background.calls.is_forked():
                raise
            raise self.lost(f"{self.shown} was released by another thread") from None
        except BaseException as error:
            if not isinstance(error, MadKVError) or is_from_signal_handler(error):
                background.start(self._give_up(entering))  # `self._block` covers only `with` statements
            raise
        return True

    async def _enter(self, background: Background, entering: SingleFlight, opener: Opener, is_block: bool) -> None:
        self._check_free()  # two threads may try to enter simultaneously
        background.add(self)
        self._background, self._entering, self._opener, self._is_block = background, entering, opener, is_block
        self._new_ops = partial(StoreOps, background.calls, is_for_locks=True)
        if self._callback is not None:  # use a separate thread, so that the callback can release this lock
            self._on_lost = partial(background.call_user, call_in_thread, self._callback, "madkv on_lost")
        await self._begin()

    async def _release(self, seconds_max: float | None = None) -> None:
        self._background.users.pop(self, None)
        await super()._release(seconds_max)

    async def _shut_down(self) -> None:
        await self._give_up(self._entering)

    async def _give_up(self, entering: SingleFlight | None) -> None:
        """Release this lease if `entering` acquired it, and cancel `entering` if it is still in progress."""
        if entering is not None:
            await entering.cancel()
        if entering is self._entering:
            await self._release()

    def release(self) -> None:
        """Release the lock or lease. Do nothing if it was not acquired, or is already released.

        If another thread is waiting for it in `acquire` or `with`, that thread gets LockLost or LeaseLost.
        """
        if self._entering is None:
            return  # the lease was never used
        background, timeout = self._background, self._background.calls.wait_timeout
        if background.calls.is_forked() or background.calls.closed:
            self._block = None  # the lease belongs to the parent process, or was released when the client closed
            return
        seconds = RELEASE_SECONDS_MAX if timeout is None else min(timeout, RELEASE_SECONDS_MAX)
        background.finish(self._give_up(self._entering), seconds)
        # Clear this last, so that the weakref callback releases the lease if a signal handler raises earlier.
        self._block = None

    def wait_until_lost(self, timeout: float | timedelta | None = None) -> bool:
        """Wait until the lock or lease is lost, or is released by another thread, and return True.

        Return False if `timeout` seconds elapse first.
        """
        seconds = None if timeout is None else as_seconds(timeout)
        try:
            return not self.is_held or self._background.run(self._until_lost(seconds))
        except Abandoned:  # the client was closed
            return True

    def put(self, key: bytes | str, value: bytes | str) -> None:
        """Set the value of a key and attach it to this lease or lock, so that it is deleted on release or expiry.

        Any later write to the key detaches it, except `txn.put` with `keep_lease`. Raises LeaseLost or LockLost if the
        lease or lock is no longer held.
        """
        self.check()
        key = check_key(key)  # later writes look this one up by its key
        self._background.run_write(key, partial(self._put, key, value))

    async def number_for(self, key: bytes) -> int:
        """Run `Lease.number_for` from a transaction's thread."""
        self.check()
        return self._background.run(super().number_for(key))

    async def confirm(self) -> None:
        """Run `Lease.confirm` from a transaction's thread."""
        self.check()
        self._background.run(super().confirm())


class BlockingLock(BlockingLease, Lock):
    """A lock as a context manager."""

    def set_value(self, value: bytes | str) -> None:
        """Set the value that `lock_holder` reports, keeping the token. Raises LockLost if the lock is not held."""
        self.check()
        self._background.run_write(self.name, partial(self._set_value, value))


class BlockingSemaphore(BlockingLock, Semaphore):
    """A semaphore permit as a context manager."""


class BlockingLiveCopy(LiveCopy):
    """A live copy as a context manager. The client's background thread applies the changes."""

    _opener: Opener
    _is_block = False

    def __init__(self, new_background: "Callable[[], Background]", watched: WatchedRange[Any]) -> None:
        """`new_background` returns the client's background thread for the current process."""
        own = weakref.proxy(self)  # a reference cycle would keep an unreferenced copy alive
        super().__init__(lambda: own._background.calls, watched)
        self._new_background = new_background
        self._background: Background

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> Self:
        """Load the range and start following it without a `with` block. Return this object; call `close` when done."""
        self._opener = Opener()
        while not self._start_in(self._new_background()):
            pass
        return self

    def _start_in(self, background: Background) -> bool:
        """Start the copy on this background thread. Return False if the thread was closed before the attempt."""
        self._background, is_added = background, False

        async def start() -> None:
            nonlocal is_added
            background.add(self)
            is_added = True
            await self._start()

        try:
            background.run(start(), background.calls.wait_timeout)
        except InUse:
            raise
        except BaseException as error:
            if isinstance(error, Abandoned) and background.is_closed and not is_added:
                return False
            self.close()
            raise
        return True

    def _close(self, why: Exception | None = None) -> None:
        self._background.users.pop(self, None)
        super()._close(why)

    async def _shut_down(self) -> None:
        self._close()

    def close(self) -> None:
        """Stop following changes. Closing the client also does this."""
        if self._calls is not None and not self._calls.is_forked():
            self._background.finish(self._close_async(), RELEASE_SECONDS_MAX)

    def newer_than(
        self, pairs: Mapping[bytes, bytes], timeout: float | timedelta | None = None
    ) -> Mapping[bytes, bytes]:
        """Wait until the copy differs from the snapshot `pairs`, and return the new snapshot.

        A change that arrives between reading `pairs` and this call is not missed. After `timeout` seconds, return
        `pairs` itself. Raises the same errors as the `pairs` property.
        """
        newest, seconds = self.pairs, None if timeout is None else as_seconds(timeout)
        return self._background.run(self._newer(pairs, seconds)) if newest is pairs else newest
