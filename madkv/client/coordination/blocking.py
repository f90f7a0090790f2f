"""Watches, transactions, locks and leases of the blocking client.

A thread in the background gets and renews the locks and leases, so that they last while the program works.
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
from madkv.client.coordination.transactions import Transaction, TransactionAdapter, transact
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
    """An iterator over the changes of a range. It has connections of its own."""

    def __init__(
        self,
        watched: WatchedRange[Item],
        wait_timeout: float | None,
        call: Callable[..., None],
        close: Callable[[], None],
    ) -> None:
        """`call` and `close` are methods of a client that only this watch uses. `wait_timeout` limits waits for
        servers.
        """
        self._watched = watched
        self._patience = wait_timeout
        self._call = call
        self.close = close
        """Close the connections of this watch. Reading the next change would open new ones."""
        self._calls: FastPath | None = None
        self._watch = Watch(lambda: self._calls.calls, watched)  # type: ignore[union-attr]

    def together(self) -> "BlockingWatch[list[Change]]":
        """Do the same as `Watch.together`."""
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
    """A `madkv.client.coordination.transactions.Transaction` without `await`."""

    def __init__(self, transaction: Transaction, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        super().__init__(transaction)
        self._run = run

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key; None if it does not exist."""
        value: bytes | None = self._run(self._transaction.get(key))
        return value

    def scan(self, start: bytes, end: bytes) -> list[Pair]:
        """Return all pairs with start <= key <= end in key order."""
        pairs: list[Pair] = self._run(self._transaction.scan(start, end))
        return pairs


def transact_blocking(calls: FastPath, function: Callable[[BlockingTransaction], Any]) -> tuple[Any, Exception | None]:
    """Run a transaction of a blocking client. Return its result, or the exception that the function has raised.

    The exception of a signal handler that interrupts a call to the store is raised, because `calls` need repair then.
    """
    free = [None]  # empty while a call is in flight, and after it was interrupted
    failures: list[Exception] = []

    def run(work: Coroutine[Any, Any, Any]) -> Any:
        try:
            free.pop()
        except IndexError:
            work.close()
            raise InUse("another thread waits for a call of this transaction") from None
        try:
            result = calls.run(work)
        except MadKVError:
            free.append(None)
            raise
        free.append(None)
        return result

    def called(transaction: Transaction) -> Any:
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
            late = TimedOut("the function of the transaction took too long")
            transaction.failures.append(late)  # so nothing is sent any more
            raise late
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
        failures.clear()  # their tracebacks refer to this frame


class _Exit:
    """The method `__exit__` of a lock or lease, as a new object for each `with` statement.

    The exception of a signal handler can end the statement before `__exit__` runs. But then nothing refers to this
    object any more, and the lock is released.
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
    """A lease as a `with` block. The client's background thread gets and renews it."""

    __exit__ = _Exit()

    def __init__(self, new_background: "Callable[[], Background]", *options: Any) -> None:
        """`new_background` returns the client's thread in this process. See Lease and Lock for the options."""
        super().__init__(*options)
        if (on_lost := self._on_lost) is not None:  # in a thread of its own, so that it may release this lock
            self._on_lost = lambda: threading.Thread(target=on_lost, name="madkv on_lost", daemon=True).start()
        self._new_background = new_background
        self._background: Background
        self._entering: SingleFlight | None = None
        self._leaving: tuple[int, Callable[[], object]] = 0, lambda: None  # of the last `with`: its thread, its method
        self._block: object = None

    def __enter__(self) -> Self:
        return self.acquire()

    def acquire(self) -> Self:
        """Do the same as the beginning of a `with` block, and return this object. Call `release` at the end.

        Keep the object until then: if the program drops it, it ends at the next renewal.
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
            raise self.lost(f"{self.shown} was given up by another thread") from None
        except MadKVError:
            raise
        except BaseException:  # of a signal handler; `self._block` notices only those in a `with` statement
            background.start(self._give_up(entering))
            raise
        return self

    async def _enter(self, entering: SingleFlight) -> None:
        self._check_free()  # two threads can try to enter at the same moment
        self._entering = entering
        await self._begin()

    async def _give_up(self, entering: SingleFlight | None) -> None:
        """End this lease if it was entered by `entering`, also while a thread waits for that."""
        if entering is not None:
            await entering.cancel()
        if entering is self._entering:
            await self._end()

    def release(self) -> None:
        """End this lock or lease. If another thread waits for it in `acquire` or `with`, that thread gets an error.

        Do nothing if it has not begun, or has ended already.
        """
        if self._entering is None:
            return  # it was never used
        background, timeout = self._background, self._background.calls.wait_timeout
        if background.calls.is_forked() or background.calls.closed:
            self._block = None  # it belongs to the parent process, or has ended with the client
            return
        seconds = RELEASE_SECONDS_MAX if timeout is None else min(timeout, RELEASE_SECONDS_MAX)
        try:
            background.run(self._give_up(self._entering), seconds)
        except (TimedOut, Abandoned):
            pass  # the thread goes on, or has ended
        self._block = None  # do this last: after an exception of a signal handler, it ends the lease

    def wait_until_lost(self, timeout: float | None = None) -> bool:
        """Wait until this process may no longer hold it (see `is_held`). Return False after `timeout` seconds.

        It also returns when another thread has released it.
        """
        try:
            return not self.is_held or self._background.run(self._until_lost(timeout))
        except Abandoned:  # the client was closed
            return True

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key that the store deletes when this lease or lock ends.

        After another write to the key, the store keeps it. Raises LeaseLost or LockLost if this has ended.
        """
        self.check()
        self._background.run(self._put(key, value))

    async def number_for(self, key: bytes) -> int:
        """Do the same as `Lease.number_for`, from the thread of a transaction."""
        self.check()
        return self._background.run(super().number_for(key))

    async def confirm(self) -> None:
        """Do the same as `Lease.confirm`, from the thread of a transaction."""
        self.check()
        self._background.run(super().confirm())


class BlockingLock(BlockingLease, Lock):
    """A lock as a `with` block."""

    def set_value(self, value: bytes) -> None:
        """Change the value that `lock_holder` shows. The token stays. Raises LockLost if the lock has ended."""
        self.check()
        self._background.run(self._set_value(value))


class BlockingSemaphore(BlockingLock, Semaphore):
    """A place in a semaphore as a `with` block."""


class BlockingLiveCopy(LiveCopy):
    """A live copy as a `with` block. The client's background thread follows the changes."""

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
        """Do the same as the beginning of a `with` block, and return this object. Call `close` at the end."""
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
        """End this copy. Closing the client does this, too."""
        if self._calls is not None and not self._calls.is_forked():
            try:
                self._background.run(self._end(), RELEASE_SECONDS_MAX)
            except (TimedOut, Abandoned):
                pass  # the thread has ended, or will do it

    def newer_than(self, pairs: Mapping[bytes, bytes], timeout: float | None = None) -> Mapping[bytes, bytes]:
        """Return the current pairs if they are not the mapping `pairs`. Otherwise wait for the next change.

        So no change is missed between a look at `pairs` and this call. After `timeout` seconds, return the same mapping
        again. Raises the errors of `pairs`.
        """
        newest = self.pairs
        return self._background.run(self._newer(pairs, timeout)) if newest is pairs else newest


class Background:
    """The thread, and its loop. The thread ends when this object is collected or closed."""

    def __init__(self, calls: FastPath, wait_timeout: float | None) -> None:
        """Start the thread, which makes these calls. `wait_timeout` is the client's timeout."""
        self.calls = calls.calls
        self.calls.wait_timeout = wait_timeout
        self._loop = loop = calls.loop
        self._door = _Waker(loop)
        self._stopped = Waiter()
        own = threading.get_native_id()
        self._thread = threading.Thread(target=_serve, args=(calls, self._stopped, own), name="madkv", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Run a coroutine in the thread, and return its result. After `seconds`, raise TimedOut; the work continues.

        Raises Abandoned if the thread has ended.
        """
        outcome: deque[tuple[T, BaseException | None]] = deque()
        has_ended = threading.Event()

        def ended(result: Any, error: BaseException | None) -> None:
            outcome.append((result, error))
            has_ended.set()

        if not self.is_alive:
            work.close()
            raise Abandoned(CLOSED)
        self.soon(partial(self._loop.start, work, ended))
        while not has_ended.wait(ABANDON_POLL_SECONDS if seconds is None else seconds):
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
        """Whether the thread runs."""
        return self._thread.is_alive()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the thread. Do not wait for it."""
        self.soon(partial(self._loop.start, work, ignore_result))

    def soon(self, do: Callable[[], object]) -> None:
        """Call a function in the thread."""
        self._door.pass_in(do)

    def close(self) -> None:
        """Release all locks and leases, and end the thread."""
        try:
            self.run(self.calls.close(), RELEASE_SECONDS_MAX)
        except (TimedOut, Abandoned):
            pass  # the thread goes on, or has ended
        finally:
            self.soon(partial(self._loop.succeed, self._stopped, None))

    def __del__(self) -> None:
        if self.calls.is_forked():
            return
        self.soon(partial(self._loop.succeed, self._stopped, None))


class _Waker:
    """Passes functions from other threads to a loop, as one of its files."""

    wants = READABLE

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self.socket, self._outside = socket.socketpair()
        self.socket.setblocking(False)
        self._outside.setblocking(False)
        self._waiting: deque[Callable[[], object]] = deque()
        loop.files[self.socket.fileno()] = self

    def pass_in(self, do: Callable[[], object]) -> None:
        """Let the loop call a function. Any thread may call this."""
        self._waiting.append(do)
        try:
            self._outside.send(b"\0")
        except OSError:
            pass  # the loop will wake up because of earlier functions, or has ended

    def on_events(self, events: int) -> None:
        """Let the loop call the functions that have arrived. An error of one does not stop the others."""
        self.socket.recv(READ_BYTES)
        while self._waiting:
            self._loop.soon(self._waiting.popleft())


def _serve(calls: FastPath, stopped: Waiter, creator: int) -> None:
    """Run the loop of these calls until they are no longer needed."""
    if threading.get_native_id() != creator:  # with gevent, this runs in the thread that has created it
        block_signals()
    while not stopped.is_done:
        try:
            calls.loop.wait(stopped)
        except Exception:  # The thread that waits for the coroutine gets this error, too.
            pass
        except (KeyboardInterrupt, SystemExit) as error:  # with gevent, which runs signal handlers in any greenlet
            start_new_thread(_raise, (error,))  # gevent passes it to the main greenlet


def _raise(error: BaseException) -> None:
    raise error


def block_signals() -> None:
    """Block signals in this thread, so that the main thread gets them. It runs the handlers, and might not wake up
    otherwise."""
    if hasattr(signal, "pthread_sigmask"):  # not on Windows
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
