"""Watches, transactions, locks, leases and live copies for the blocking client.

A background thread acquires and renews locks and leases, so that they stay alive while the program is busy.
"""

import signal
import socket
import threading
import time
import weakref
from _thread import get_ident, start_new_thread
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Generic, Self, TypeVar

from madkv.client.coordination.live_copy import LiveCopy
from madkv.client.coordination.locks import Lease, Lock
from madkv.client.coordination.semaphores import Semaphore
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import AsyncTransaction, TransactionAdapter, transact
from madkv.client.coordination.watches import Change, Item, Watch, WatchedRange
from madkv.client.core.groups import CLOSED, SingleFlight, ignore_result
from madkv.client.io.event_loop import ABANDON_POLL_SECONDS, READ_BYTES, Loop, Waiter
from madkv.client.io.fast_path import FastPath
from madkv.client.io.system import READABLE
from madkv.errors import Abandoned, InUse, InvalidArgument, MadKVError, TimedOut
from madkv.limits import RELEASE_SECONDS_MAX
from madkv.wire.codec import Pair

T = TypeVar("T")


class BlockingWatch(Generic[Item]):
    """An iterator over the changes to a range, with its own connections."""

    def __init__(
        self,
        watched: WatchedRange[Item],
        wait_timeout: float | None,
        call: Callable[..., None],
        close: Callable[[], None],
    ) -> None:
        """`call` and `close` belong to a client dedicated to this watch. `wait_timeout` limits waits for servers."""
        self._watched = watched
        self._patience = wait_timeout
        self._call = call
        self.close = close
        """Close this watch's connections. Reading another change reopens them."""
        self._calls: FastPath | None = None
        self._watch = Watch(lambda: self._calls.calls, watched)  # type: ignore[union-attr]

    def together(self) -> "BlockingWatch[list[Change]]":
        """Return an iterator over lists of changes that were applied atomically. See `Watch.together`."""
        return BlockingWatch(self._watched.together(), self._patience, self._call, self.close)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item:
        """Wait for the next change, and return it."""
        changes = self._watched.changes
        if not changes:
            self._call(self._wait_for_change, user=self)
        return changes.popleft()

    def _wait_for_change(self, calls: FastPath) -> None:
        self._calls, watching = calls, calls.calls.for_watches
        watching.wait_timeout, watching.wait_started_at = self._patience, calls.loop.now()
        calls.run(self._watch.ready())


class BlockingTransaction(TransactionAdapter):
    """The `txn` of the blocking client: a `AsyncTransaction` with synchronous reads."""

    def __init__(self, transaction: AsyncTransaction, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__(transaction)
        self._run = run

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value: bytes | None = self._run(self._transaction.get(key))
        return value

    def scan(self, start: bytes, end: bytes) -> list[Pair]:
        """Return all pairs with start <= key <= end in key order."""
        pairs: list[Pair] = self._run(self._transaction.scan(start, end))
        return pairs


def transact_blocking(calls: FastPath, function: Callable[[BlockingTransaction], Any]) -> tuple[Any, Exception | None]:
    """Run a blocking client's transaction. Return its result, or the exception that the function raised.

    A signal handler's exception during a call to the store is raised instead, because `calls` must then be rebuilt.
    """
    free = [None]  # empty while a call is in flight, and after it was interrupted
    failures: list[Exception] = []

    def run(work: Coroutine[Any, Any, Any]) -> Any:
        try:
            free.pop()
        except IndexError:
            work.close()
            raise InUse("another thread is waiting for a call of this transaction") from None
        try:
            result = calls.run(work)
        except MadKVError:
            free.append(None)
            raise
        free.append(None)
        return result

    def called(transaction: AsyncTransaction) -> Any:
        try:
            result = function(BlockingTransaction(transaction, run))
        except Exception as error:
            if free:
                failures.append(error)
            raise
        if hasattr(result, "__await__"):
            if isinstance(result, Coroutine):
                result.close()
            raise InvalidArgument("pass a plain function to a blocking client, not a coroutine function")
        if calls.loop.deadline is not None and time.monotonic() >= calls.loop.deadline:
            timeout = TimedOut("the function of the transaction took too long")
            transaction.failures.append(timeout)  # prevents any further requests
            raise timeout
        return result

    try:
        return calls.run(transact(StoreOps(calls.calls), called)), None
    except MadKVError:
        raise
    except Exception as error:
        if not any(error is each for each in failures):
            raise
        return None, error
    finally:
        failures.clear()  # their tracebacks reference this frame


class _Exit:
    """A descriptor that creates a new `__exit__` object for each `with` statement on a lock or lease.

    A signal handler's exception can abort the statement before `__exit__` runs. That drops the last reference to the
    object, and a weakref callback releases the lock.
    """

    def __get__(self, lease: "BlockingLease | None", owner: type) -> Callable[..., None]:
        if lease is None:
            return _leave
        leaving = partial(_leave, lease)
        lease._leaving = get_ident(), weakref.ref(leaving)
        return leaving


def _leave(lease: "BlockingLease", *_: object) -> None:
    lease.release()


class BlockingLease(Lease):
    """A lease as a context manager. The client's background thread acquires and renews it."""

    __exit__ = _Exit()

    def __init__(self, new_background: "Callable[[], Background]", *options: Any) -> None:
        """`new_background` returns the client's thread in this process. See Lease and Lock for the options."""
        super().__init__(*options)
        if (on_lost := self._on_lost) is not None:  # run it in its own thread, so that it may release this lock
            self._on_lost = lambda: threading.Thread(target=on_lost, name="madkv on_lost", daemon=True).start()
        self._new_background = new_background
        self._background: Background
        self._entering: SingleFlight | None = None
        self._leaving: tuple[int, Callable[[], object]] = 0, lambda: None  # the last `with`'s thread and `__exit__`
        self._block: object = None

    def __enter__(self) -> Self:
        return self.acquire()

    def acquire(self) -> Self:
        """Acquire the lock or lease without a `with` block, and return it. Call `release` when done.

        Keep a reference until then: if the object is garbage-collected, it is released at the next renewal.
        """
        self._check_free()
        background = self._background = self._new_background()
        self._new_ops = partial(StoreOps, background.calls, is_for_locks=True)
        own = weakref.proxy(self)  # a reference cycle would keep a dropped lock alive
        entering = SingleFlight(background.calls.driver, lambda: own._enter(entering))
        thread, leaving_of = self._leaving
        if thread == get_ident() and (leaving := leaving_of()) is not None:
            self._block = weakref.ref(leaving, lambda _: background.start(self._give_up(entering)))
            del leaving
        try:
            background.run(entering.wait())
        except Abandoned:
            if background.calls.closed:
                raise
            raise self.lost(f"{self.shown} was released by another thread") from None
        except MadKVError:
            raise
        except BaseException:  # raised by a signal handler; `self._block` covers only `with` statements
            background.start(self._give_up(entering))
            raise
        return self

    async def _enter(self, entering: SingleFlight) -> None:
        self._check_free()  # two threads may try to enter simultaneously
        self._entering = entering
        await self._begin()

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
            return  # it was never used
        background, timeout = self._background, self._background.calls.wait_timeout
        if background.calls.is_forked() or background.calls.closed:
            self._block = None  # it belongs to the parent process, or was released with the client
            return
        seconds = RELEASE_SECONDS_MAX if timeout is None else min(timeout, RELEASE_SECONDS_MAX)
        try:
            background.run(self._give_up(self._entering), seconds)
        except (TimedOut, Abandoned):
            pass  # the thread keeps trying, or has stopped
        self._block = None  # last: if a signal handler raises earlier, its callback releases the lease

    def wait_until_lost(self, timeout: float | None = None) -> bool:
        """Wait until `is_held` is False, including by a release in another thread, and return True.

        Return False if `timeout` seconds elapse first.
        """
        try:
            return not self.is_held or self._background.run(self._until_lost(timeout))
        except Abandoned:  # the client was closed
            return True

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key and attach it to this lease or lock, so that it is deleted on release or expiry.

        Any later write to the key detaches it. Raises LeaseLost or LockLost if this is no longer held.
        """
        self.check()
        self._background.run(self._put(key, value))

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

    def set_value(self, value: bytes) -> None:
        """Change the value that `lock_holder` reports, keeping the token. Raises LockLost if the lock is not held."""
        self.check()
        self._background.run(self._set_value(value))


class BlockingSemaphore(BlockingLock, Semaphore):
    """A semaphore permit as a context manager."""


class BlockingLiveCopy(LiveCopy):
    """A live copy as a context manager. The client's background thread applies the changes."""

    def __init__(self, new_background: "Callable[[], Background]", watched: WatchedRange[Any]) -> None:
        """`new_background` returns the client's thread in this process."""
        super().__init__(lambda: self._background.calls, watched)
        self._new_background = new_background
        self._background: Background

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> Self:
        """Load the range and start following it without a `with` block. Return this object; call `close` when done."""
        self._background = self._new_background()
        try:
            self._background.run(self._start(), self._background.calls.wait_timeout)
        except InUse:
            raise
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Stop following changes. Closing the client also does this."""
        if self._calls is not None and not self._calls.is_forked():
            try:
                self._background.run(self._close_async(), RELEASE_SECONDS_MAX)
            except (TimedOut, Abandoned):
                pass  # the thread has stopped, or will finish the job

    def newer_than(self, pairs: Mapping[bytes, bytes], timeout: float | None = None) -> Mapping[bytes, bytes]:
        """Return the current pairs, first waiting for a change if they are still the mapping `pairs`.

        No change can be missed between reading `pairs` and this call. After `timeout` seconds, return the same mapping.
        Raises the same errors as the `pairs` property.
        """
        newest = self.pairs
        return self._background.run(self._newer(pairs, timeout)) if newest is pairs else newest


class Background:
    """The background thread and its event loop. The thread stops when this object is closed or garbage-collected."""

    def __init__(self, calls: FastPath, wait_timeout: float | None) -> None:
        """Start the thread, which takes over `calls`. `wait_timeout` is the client's timeout."""
        self.calls = calls.calls
        self.calls.wait_timeout = wait_timeout
        self._loop = loop = calls.loop
        self._waker = _Waker(loop)
        self._stopped = Waiter()
        own = threading.get_native_id()
        self._thread = threading.Thread(target=_serve, args=(calls, self._stopped, own), name="madkv", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Run a coroutine in the thread and return its result. After `seconds`, raise TimedOut but leave it running.

        Raises Abandoned if the thread has stopped.
        """
        outcome: deque[tuple[T, BaseException | None]] = deque()
        finished = threading.Event()

        def on_done(result: Any, error: BaseException | None) -> None:
            outcome.append((result, error))
            finished.set()

        if not self.is_alive:
            work.close()
            raise Abandoned(CLOSED)
        self.soon(partial(self._loop.start, work, on_done))
        while not finished.wait(ABANDON_POLL_SECONDS if seconds is None else seconds):
            if seconds is not None:
                raise TimedOut("no answer in time")
            if not self.is_alive:
                raise Abandoned(CLOSED)
        result, error = outcome.popleft()
        if error is not None:
            raise error
        return result

    @property
    def is_alive(self) -> bool:
        """Whether the thread is running."""
        return self._thread.is_alive()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the thread without waiting for it."""
        self.soon(partial(self._loop.start, work, ignore_result))

    def soon(self, do: Callable[[], object]) -> None:
        """Call a function in the thread."""
        self._waker.submit(do)

    def close(self) -> None:
        """Release all locks and leases, and stop the thread."""
        try:
            self.run(self.calls.close(), RELEASE_SECONDS_MAX)
        except (TimedOut, Abandoned):
            pass  # the thread keeps trying, or has stopped
        finally:
            self.soon(partial(self._loop.succeed, self._stopped, None))

    def __del__(self) -> None:
        if self.calls.is_forked():
            return
        self.soon(partial(self._loop.succeed, self._stopped, None))


class _Waker:
    """Passes callbacks from other threads to a loop, and wakes it through a socket pair."""

    wants = READABLE

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self.socket, self._wake_socket = socket.socketpair()
        self.socket.setblocking(False)
        self._wake_socket.setblocking(False)
        self._waiting: deque[Callable[[], object]] = deque()
        loop.files[self.socket.fileno()] = self

    def submit(self, do: Callable[[], object]) -> None:
        """Schedule a callback on the loop. Safe to call from any thread."""
        self._waiting.append(do)
        try:
            self._wake_socket.send(b"\0")
        except OSError:
            pass  # a wake-up is already pending, or the loop has stopped

    def on_events(self, events: int) -> None:
        """Move the queued callbacks to the loop, where an error in one does not stop the others."""
        self.socket.recv(READ_BYTES)
        while self._waiting:
            self._loop.soon(self._waiting.popleft())

    def __del__(self) -> None:
        if (sock := self.__dict__.get("_wake_socket")) is not None:
            sock.close()  # the loop closes only the other end


def _serve(calls: FastPath, stopped: Waiter, creator: int) -> None:
    """Run the loop until `stopped` completes."""
    if threading.get_native_id() != creator:  # under gevent, this runs in the creating thread
        block_signals()
    while not stopped.is_done:
        try:
            calls.loop.wait(stopped)
        except Exception:  # the thread that waits for the coroutine also receives this error
            pass
        except (KeyboardInterrupt, SystemExit) as error:  # gevent runs signal handlers in any greenlet
            start_new_thread(_raise, (error,))  # gevent forwards it to the main greenlet


def _raise(error: BaseException) -> None:
    raise error


def block_signals() -> None:
    """Block signals in this thread, so that they go to the main thread, which runs the handlers and might otherwise not
    wake up.
    """
    if hasattr(signal, "pthread_sigmask"):  # not on Windows
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
