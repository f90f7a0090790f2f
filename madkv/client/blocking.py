"""The blocking client: synchronous calls over plain sockets.

    with BlockingClient("127.0.0.1:3777") as store:
        store.put(b"key", b"value")

Imports are kept light, so that programs that use it start quickly.
"""

from __future__ import annotations

import os
import sys
import time
from _thread import get_ident
from functools import partial

from madkv.arguments import check_key, check_scan, check_value
from madkv.client.base import BaseClient
from madkv.client.certificates import VARIABLES, default_tls_files
from madkv.client.core.inflight import CallsInFlight
from madkv.client.io.connection import Connection
from madkv.client.io.event_loop import Loop
from madkv.client.io.fast_path import FastPath
from madkv.client.io.system import process_mark
from madkv.errors import InUse, InvalidArgument, MadKVError
from madkv.limits import CLOSE_SECONDS_MAX
from madkv.wire.codec import Pair
from madkv.wire.writes import DELETE, PUT, SWAP

CLOSE_POLL_SECONDS = 0.01
"""The interval at which `close` polls for other threads' calls to finish."""

TYPE_CHECKING = False
if TYPE_CHECKING:  # importing typing would take as long as all other imports here
    import socket
    from collections.abc import Callable, Coroutine, Iterable
    from types import FrameType
    from typing import Any, Self, TypeVar

    from madkv.addresses import Address
    from madkv.client.coordination.blocking import (
        Background,
        BlockingLease,
        BlockingLiveCopy,
        BlockingLock,
        BlockingSemaphore,
        BlockingTransaction,
        BlockingWatch,
    )
    from madkv.client.coordination.store_ops import StoreOps
    from madkv.client.coordination.watches import Change
    from madkv.client.core.pairs import PairsIterator
    from madkv.client.io.event_loop import Connector
    from madkv.tls import TLSFiles

    Result = TypeVar("Result")


class BlockingClient(BaseClient):
    """A blocking client for a single server or a cluster.

    Each call is retried until it completes, and takes effect exactly once.

    * `server`: the `HOST:PORT` of a server, or comma-separated addresses of any machines of a store.
    * `managers`: instead of `server`, the addresses of a cluster's managers, as a list or a comma-separated string.
    * `notice`: called with one line when a call starts waiting for a server. By default the line is logged as a
      warning.
    * `abandon_fd`: a file descriptor that another process reads from. Once that process closes its end, calls raise
      Abandoned.
    * `tls`: the TLS files for all connections. By default they come from the environment variables, if set.
    * `timeout`: the number of seconds after which a call raises TimedOut; None for no limit.

    The client is thread-safe but not reentrant: a call from a signal handler that has interrupted another call raises
    InUse. After a fork, or when copied (`copy`, `deepcopy`, `pickle`), it becomes a new client with the same settings.
    """

    _own = ("_background", "_idle", "_abandoned_sessions", "_process", "_taken")

    def __init__(
        self,
        server: str | Address | None = None,
        *,
        managers: str | Iterable[str | Address] | None = None,
        notice: Callable[[str], object] | None = None,
        abandon_fd: int | None = None,
        tls: TLSFiles | None = None,
        timeout: float | None = None,
    ) -> None:
        """Raises InvalidArgument for an invalid address or timeout, or unusable TLS files."""
        super().__init__(server, managers, notice or _log)
        self._connect = connector(tls or default_tls_files(self._server, self._managers))
        self._abandon_fd = abandon_fd
        self._timeout = timeout if timeout is None else _seconds(timeout)
        self._begin()
        self._idle.append(self._new_calls())

    def _begin(self) -> None:
        self._idle: list[FastPath] = []
        """The pool of unused FastPaths, most recently used last."""
        self._taken: dict[object, tuple[FrameType, FastPath, list[None]]] = {}
        """Per user (usually a thread): the frame of its running call, its FastPath, and a one-item list with which
        another thread can claim the FastPath once a signal handler's exception has unwound that frame.
        """
        self._abandoned_sessions: dict[tuple[int, int], bytes | None] = {}
        """See `madkv.client.core.groups.Groups.abandoned_sessions`."""
        self._background: Background | None = None
        self._process = process_mark()  # last, so that the next call repeats this method if Ctrl-C interrupts it

    def _new_calls(self) -> FastPath:
        loop = Loop(self._connect, self._abandon_fd)
        calls = CallsInFlight(loop, self._server, self._managers, self._notice)
        calls.abandoned_sessions = self._abandoned_sessions
        return FastPath(loop, calls)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self.close()
        except InUse:
            if error is None:
                raise  # otherwise the block's own exception takes precedence

    # --- Threads ------------------------------------------------------------------------------------------------------

    def _call(self, operation: Callable[..., Result], *arguments: Any, user: object = None) -> Result:
        """Return `operation(calls, *arguments)` within the timeout, with exclusive use of a FastPath.

        Each `user`, by default the thread, can have one call at a time. A signal handler's exception can abort this
        method at any line, which leaves the FastPath in `_taken`.
        """
        if self._process != process_mark():
            self._reset_after_fork()
        thread, frame, idle, taken = get_ident(), sys._getframe(), self._idle, self._taken
        if user is None:
            user = thread
        calls = idle.pop() if idle and thread not in taken and user not in taken else self._free_calls(thread, user)
        taken[user] = frame, calls, [None]
        try:
            calls.loop.deadline = None if self._timeout is None else time.monotonic() + self._timeout
            answer = operation(calls, *arguments)
        except MadKVError:
            taken.pop(user, None)
            idle.append(calls)
            raise
        except BaseException:  # raised by a signal handler
            taken[thread] = taken.pop(user)  # this thread's next call rebuilds it
            raise
        finally:
            del frame  # this variable forms a cycle with the frame, which would keep the client alive
        taken.pop(user, None)
        idle.append(calls)
        return answer

    def _free_calls(self, thread: int, user: object) -> FastPath:
        """Return the FastPath that this thread or user left behind, or else any available one, or a new one.

        Raises InUse if this thread or user already has a call running.
        """
        taken = self._taken
        own = [(each, taken[each]) for each in (thread, user) if each in taken]
        for each, (frame, calls, claim) in own or list(taken.items()):
            if _is_running(frame):
                if own and each == thread:
                    raise InUse("a signal handler has interrupted a call on this client, and cannot make another one")
                if own:
                    raise InUse("another thread is waiting for the next item of this iterator")
                continue
            try:
                claim.pop()
            except IndexError:
                continue  # another thread has claimed it
            return calls.rebuilt()
        return self._idle.pop() if self._idle else self._new_calls()

    def _reset_after_fork(self) -> None:
        """Start afresh after a fork. This closes only the child's copies of the sockets."""
        for calls in [*self._idle, *(calls for _, calls, _ in self._taken.values())]:
            calls.loop.close()
        self._begin()

    def _run(self, work: Callable[[CallsInFlight], Coroutine[Any, Any, Result]]) -> Result:
        """Run the coroutine `work(calls)` as one call, and return its result."""
        return self._call(lambda path: path.run(work(path.calls)))

    def _run_ops(self, work: Callable[[StoreOps], Coroutine[Any, Any, Result]]) -> Result:
        """Run the coroutine `work(ops)` as one call, and return its result."""
        from madkv.client.coordination.store_ops import StoreOps

        return self._run(lambda calls: work(StoreOps(calls)))

    # --- Operations ---------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist.

        The read is linearizable. Raises the same errors as `put`, except OutcomeUnknown.
        """
        check_key(key)
        return self._call(FastPath.get, key)

    def put(self, key: bytes, value: bytes, seconds: float | None = None) -> bool:
        """Set the value of a key, and return whether the key already existed.

        `seconds` is a TTL, from 1 second to 31 days: the key is deleted once it has elapsed, at most two seconds late.
        Any later write to the key, except `add`, clears or replaces the TTL.

        Raises:

        * InvalidArgument: the key or value is too long or not `bytes`. Nothing was sent.
        * OutcomeUnknown: the response was lost, and the client stayed disconnected until its session expired.
        * Rejected, VersionMismatch: an address belongs to a node that this client cannot use.
        * OutOfFiles: the process has no file descriptor left for a connection.
        * Abandoned: the client was closed before the response arrived.
        * TimedOut: the client's `timeout` elapsed; WriteTimedOut if the write had already been sent.
        """
        if seconds is not None:
            from madkv.client.coordination.operations import put_for

            return self._run(partial(put_for, key=key, value=value, seconds=seconds))
        check_key(key)
        check_value(value)
        return bool(self._call(FastPath.write, PUT, key, value))

    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value of a key, and return its previous value, or None if it did not exist.

        Raises the same errors as `put`.
        """
        check_key(key)
        check_value(value)
        old: bytes | None = self._call(FastPath.write, SWAP, key, value)
        return old

    def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether it existed. Raises the same errors as `put`."""
        check_key(key)
        return bool(self._call(FastPath.write, DELETE, key, b""))

    def add(self, key: bytes, number: int = 1, seconds: float | None = None) -> int:
        """Atomically add `number` to the integer in a key, and return the new value. A missing key counts as 0.

        If this call creates the key, `seconds` is its TTL, as in `put`. Later calls leave the TTL unchanged.

        The integer is stored as decimal text, such as `b"-5"`, so `get` and `put` work on it. Raises InvalidArgument
        and changes nothing if the key holds any other value, or if the result would overflow a signed 64-bit integer.
        Otherwise raises the same errors as `put`.
        """
        from madkv.client.coordination.operations import add

        return self._run(lambda calls: add(calls, key, number, seconds))

    def compare_and_swap(self, key: bytes, expected: bytes | None, value: bytes | None) -> bool:
        """Atomically set a key to `value` if its current value is `expected`, and return whether it was.

        None stands for a missing key: `expected=None` creates the key, and `value=None` deletes it. Raises the same
        errors as `put`.
        """
        from madkv.client.coordination.operations import compare_and_swap

        return self._run_ops(lambda ops: compare_and_swap(ops, key, expected, value))

    def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
        """Return a dict of the values of `keys`, all as of one point in time. Missing keys map to None.

        Raises the same errors as `get`.
        """
        return self._run(lambda calls: calls.get_many(keys))

    def scan(self, start: bytes, end: bytes) -> list[Pair]:
        """Return a list of all pairs with start <= key <= end in key order, all as of one point in time.

        The whole result is held in memory; use `pairs` to iterate over a large range. Raises the same errors as `get`.
        """
        check_scan(start, end)
        return self._call(FastPath.scan, start, end) if start <= end else []

    def pairs(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> PairsIterator:
        """Return an iterator over the pairs with start <= key <= end, or whose keys start with `prefix`.

        It yields at most `limit` pairs in key order, descending if `reverse` is true, and holds only one page in
        memory. Each page is read later than the one before; use `scan` for a consistent snapshot. You may make other
        calls while iterating, and stop at any point.

        Raises the same errors as `get`. The client's `timeout` applies to each page.
        """
        from madkv.client.core.pairs import Pages, PairsIterator

        pages = Pages(start, end, prefix, limit, reverse)
        return PairsIterator(pages, lambda: self._call(FastPath.read_page, pages, user=pages))

    def watch(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> BlockingWatch[Change]:
        """Return an endless iterator that yields the current pairs of a range, and then each change as it happens.

        Pass a `prefix`, or the inclusive bounds `start` and `end`; without arguments, all keys are watched.

        Each `Change` has a `key` and its new `value`, which is None for a deletion. If `change.is_start` is true,
        discard everything received so far: all current pairs follow. The first item is such a marker, and it recurs
        after a gap, such as a long disconnection. Otherwise no change is skipped. Changes to one key arrive in order;
        changes in different partitions may not. `watch(...).together()` yields lists instead: first all pairs, then
        each set of changes that was applied atomically.

        Raises InvalidArgument immediately, and the same errors as `get` during iteration. The client's `timeout` limits
        the wait for a server, not the wait for a change.
        """
        from copy import copy

        from madkv.client.coordination.blocking import BlockingWatch
        from madkv.client.coordination.watches import SingleChanges

        own = copy(self)
        own._timeout = None  # the timeout limits the wait for a server, not the wait for a change
        return BlockingWatch(SingleChanges(start, end, prefix), self._timeout, own._call, own.close)

    def live_copy(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> BlockingLiveCopy:
        """Return a context manager that keeps an in-memory copy of a range up to date.

            with store.live_copy(prefix=b"settings/") as settings:
                colour = settings.pairs[b"settings/colour"]

        `settings.pairs` is an immutable mapping, consistent within each partition. Reading it involves no request, and
        is safe from any thread. `settings.newer_than(pairs)` waits for the next change.
        """
        from madkv.client.coordination.blocking import BlockingLiveCopy
        from madkv.client.coordination.watches import BatchedChanges

        return BlockingLiveCopy(self._in_background, BatchedChanges(start, end, prefix))

    def delete_range(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> int:
        """Delete the pairs with start <= key <= end, or whose keys start with `prefix`, and return their number.

        This is not atomic: pairs are deleted in batches of up to 1,000, and other clients can observe the intermediate
        states. At least one argument is required; `prefix=b""` deletes everything. Raises the same errors as `put`.
        """
        from madkv.client.coordination.operations import delete_range

        return self._run_ops(lambda ops: delete_range(ops, start, end, prefix))

    def transact(self, function: Callable[[BlockingTransaction], Result]) -> Result:
        """Run `function(txn)` as a transaction, and return its result. All its reads and writes take effect atomically.

        `txn` has the methods `get`, `scan`, `put` and `delete`; `txn.put` can attach a key to a lease or lock. The keys
        may belong to any partitions. Concurrency control is optimistic: if another client modifies something that the
        function has read, the function is called again, so it must have no side effects. If it raises an exception,
        nothing is written, and the exception propagates.
        """
        from madkv.client.coordination.blocking import transact_blocking

        # The transaction is a separate user, because the function may make other calls on this client.
        answer: tuple[Result, Exception | None] = self._call(transact_blocking, function, user=object())
        result, error = answer
        try:
            if error is not None:
                raise error
            return result
        finally:
            del answer, error  # the traceback references this frame

    def lock(
        self,
        name: bytes,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> BlockingLock:
        """Return a distributed lock, for use as `with store.lock(b"name") as lock:`. Only one client can hold it.

        * `name`: the key that represents the lock.
        * `seconds`: the lock's TTL, from 1 second to a day. The client renews it in the background. If no renewal
          reaches the store for this long, the lock expires and another client can acquire it. `lock.is_held` turns
          False before that.
        * `value`: what `lock_holder` reports to other clients.
        * `wait`: how many seconds to wait for the lock; None for no limit. Entering the block then raises LockTaken, or
          its subclass LockTimedOut if the store did not respond. One attempt may take a few seconds, even with
          `wait=0`.
        * `on_lost`: called in a separate thread if the lock is lost.

        `lock.token` is a fencing token, which increases with each new holder. A resource that rejects lower tokens is
        safe from a holder that has lost the lock without noticing.
        """
        from madkv.client.coordination.blocking import BlockingLock

        return BlockingLock(self._in_background, name, seconds, value, wait, on_lost)

    def semaphore(
        self,
        name: bytes,
        count: int,
        seconds: float = 10,
        value: bytes = b"",
        wait: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> BlockingSemaphore:
        """Return a permit, for use as `with store.semaphore(b"name", 3):`. At most `count` clients hold one at a time.

        Waiting clients are served in FIFO order. Each holder and waiter owns a key under `name/`. The other arguments
        and the methods are those of `lock`.
        """
        from madkv.client.coordination.blocking import BlockingSemaphore

        return BlockingSemaphore(self._in_background, name, count, seconds, value, wait, on_lost)

    def lock_holder(self, name: bytes) -> tuple[int, bytes] | None:
        """Return the fencing token and the value of a lock's current holder, or None if the lock is free."""
        from madkv.client.coordination.locks import lock_holder

        return self._run_ops(lambda ops: lock_holder(ops, name))

    def lease(self, seconds: float = 10, on_lost: Callable[[], object] | None = None) -> BlockingLease:
        """Return a lease, for use as `with store.lease(10) as lease:`. Keys written by `lease.put` are deleted with it.

        The lease is revoked when the block exits. It expires if no renewal reaches the store for `seconds`, because the
        process or its network has failed. See `lock` for `on_lost`.
        """
        from madkv.client.coordination.blocking import BlockingLease

        return BlockingLease(self._in_background, seconds, on_lost)

    def _in_background(self) -> Background:
        """Return the thread that renews locks and leases, starting it on first use."""
        from madkv.client.coordination.blocking import Background

        if self._process != process_mark():
            self._reset_after_fork()
        if self._background is None or not self._background.is_alive:
            self._background = Background(self._new_calls(), self._timeout)
        return self._background

    def close(self) -> None:
        """Release all locks and leases, and close all sessions and connections.

        Calls made earlier are still sent, and have one second to complete before they raise Abandoned.
        """
        thread = get_ident()
        if thread in self._taken:
            self._idle.append(self._free_calls(thread, thread))  # raises InUse in a signal handler
        running = list(self._taken.values())  # first, because running calls return their FastPaths to the old list
        idle, self._idle = self._idle, []
        background, self._background = self._background, None
        if background is not None:
            background.close()
        deadline = time.monotonic() + CLOSE_SECONDS_MAX
        for frame, calls, _ in running:
            while _is_running(frame) and time.monotonic() < deadline:
                time.sleep(CLOSE_POLL_SECONDS)
            if calls not in idle:
                calls.loop.abandon()
        began = time.monotonic()
        while idle:
            idle.pop().close(time.monotonic() - began)


def _log(text: str) -> None:
    import logging  # deferred: importing it takes as long as all other imports here

    logging.getLogger("madkv").warning(text)


def _seconds(timeout: float) -> float:
    """Return a timeout as a float. Raises InvalidArgument if it is invalid."""
    try:
        if timeout > 0:
            return float(timeout)
    except (TypeError, ValueError, OverflowError):
        pass
    raise InvalidArgument(f"timeout must be a number of seconds above 0, or None for no limit; it is {timeout!r}")


def _is_running(frame: FrameType) -> bool:
    """Return whether a thread or greenlet is still executing this frame."""
    try:
        frame.clear()
    except RuntimeError:
        return True
    return False


async def plain(loop: Loop, sock: socket.socket, address: Address, try_seconds: float) -> Connection:
    """Return a connection without TLS."""
    return Connection(loop, sock, try_seconds)


def connector(tls: TLSFiles | None) -> Connector:
    """Return a connection factory. It uses TLS if `tls` or the environment variables name the files.

    Raises InvalidArgument if the files are unusable, or if only some of the three are given.
    """
    if tls is None and not any(variable in os.environ for variable in VARIABLES):
        return plain
    from madkv.client.io.tls import secure, ssl_context
    from madkv.tls import tls_files

    files = tls or tls_files(None, None, None, os.environ)
    if files is None:
        return plain
    ssl_context(files)
    return partial(secure, files)  # unlike a lambda, it can be pickled
