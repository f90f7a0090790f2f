"""What the blocking client's public methods rest on: its pool of connections, and its background thread."""

import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from datetime import timedelta
from functools import partial
from inspect import iscoroutinefunction
from operator import itemgetter
from types import CoroutineType
from typing import Any, Self

from madkv.client.base import BaseClient
from madkv.client.blocking.background import Background
from madkv.client.blocking.leases import (
    BlockingLock,
    call_in_thread,
)
from madkv.client.blocking.loop import BlockingLoop
from madkv.client.blocking.process_state import ProcessState
from madkv.client.blocking.queues import BlockingQueue
from madkv.client.blocking.transactions import BlockingTransaction, transact_blocking
from madkv.client.blocking.watches import BlockingLiveCopy, BlockingWatch, Readers
from madkv.client.bounds import Bound
from madkv.client.certificates import default_tls_files
from madkv.client.connector import connector
from madkv.client.coordination.election import campaign
from madkv.client.coordination.following import Access, Follower
from madkv.client.coordination.watched_range import BatchedChanges, WatchedRange
from madkv.client.core.inflight import Operation
from madkv.client.core.pairs import Pages, PairsIterator
from madkv.client.core.sync import CLOSED
from madkv.client.io.fast_path import FastPath
from madkv.client.io.system import process_mark
from madkv.errors import Abandoned, InUse, InvalidArgument
from madkv.model.addresses import Address
from madkv.model.arguments import (
    check_key,
    check_scan,
    check_timeout,
)
from madkv.tls import TLSFiles
from madkv.wire.codec import Pair


class BlockingBase(BaseClient):
    """The base class of BlockingClient. A method named `_call_…` waits for the store; one named `_new_…` does not."""

    close: Callable[[], None]
    _own = ("_process_state",)
    _tls_holder = "_connect"

    _default_notice: Callable[[str], object]

    def __init__(
        self,
        server: str | Address | Iterable[str | Address] | None = None,
        *,
        managers: str | Iterable[str | Address] | None = None,
        notice: Callable[[str], object] | None = None,
        abandon_fd: int | None = None,
        tls: TLSFiles | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Raises InvalidArgument for an invalid address or timeout, or unusable TLS files."""
        super().__init__(server, managers, notice or self._default_notice)
        self._load_tls_files(tls or default_tls_files(self._server, self._managers))
        self._abandon_fd = abandon_fd
        self._timeout = check_timeout(timeout)
        self._begin()
        self._follow_tests()

    def _load_tls_files(self, tls: TLSFiles | None) -> None:
        self._connect = connector(tls)

    def _begin(self) -> None:
        new_loop = partial(BlockingLoop, self._connect, self._abandon_fd)
        self._process_state = ProcessState(self._known_addresses, new_loop, partial(_notify, self._notice))

    # Some private methods are name-mangled, because a program's subclass may use the same names.

    def __state(self) -> ProcessState:
        """Return the client's state for the current process."""
        state = self._process_state
        if state.process != process_mark():  # assigning it always could undo another thread's `_redirect_for_tests`
            state = self._process_state = state.in_this_process()
        return state

    def __enter__(self) -> Self:
        self.__state().enter_block()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self.__state().exit_block(self.close)
        except InUse:
            if error is None:
                raise  # otherwise the block's own exception takes precedence

    def _call[Result](self, operation: Callable[..., Result], *arguments: Any) -> Result:
        """Return `operation(path, *arguments)`, with exclusive use of a FastPath. See `Pool.call`."""
        return self.__state().pool.call(self._timeout, operation, arguments, None)

    def __call_as[Result](self, user: object, operation: Callable[..., Result], *arguments: Any) -> Result:
        """Like `_call`, but on behalf of an iterator or a transaction rather than the current thread."""
        return self.__state().pool.call(self._timeout, operation, arguments, user)

    def _readers_of(self, key: object) -> Readers:
        return self.__state().readers_of(key)

    def _in_background(self) -> Background:
        """Return the thread that renews locks and leases, and follows watches, starting it on first use."""
        return self.__state().background(self._timeout)

    # --- What the public methods use. Each client has its own version of these. ---------------------------------------

    def _call_get(self, key: bytes | str) -> bytes | None:
        return self.__state().pool.call(self._timeout, FastPath.get, (check_key(key),), None)

    def _call_write[T](self, kind: int, key: bytes | str, value: bytes, decode: Callable[[Any], T]) -> T:
        """Write one key, and return `decode(outcome)`."""
        key, state = check_key(key), self.__state()
        if state.lease_puts:  # An earlier `lease.put` of this key would otherwise overwrite it.
            state.lease_puts.wait(key, self._timeout)
        return decode(state.pool.call(self._timeout, FastPath.write, (kind, key, value), None))

    def _call_scan(self, start: Bound, end: Bound, prefix: Bound) -> list[Pair]:
        start, end = check_scan(start, end, prefix)
        return self._call(FastPath.scan, start, end) if start <= end else []

    def _call_read[T](self, operation: Operation[T]) -> T:
        """Run an operation that only reads."""
        return self._call(lambda path: path.run(operation(path.calls)))

    def _call_change[T](self, key: bytes | None, operation: Operation[T]) -> T:
        """Run an operation that writes `key`, or with None any keys."""
        self.__state().lease_puts.wait(key, self._timeout)
        return self._call_read(operation)

    def _call_in_steps[T](self, operation: Operation[T]) -> T:
        """Run an operation that applies the timeout to each of its steps, with `calls.limited`."""
        return self._call(FastPath.run_in_steps, operation, self._timeout)

    def _call_transact[T](self, function: Callable[[BlockingTransaction], T]) -> T:
        def attempt(txn: BlockingTransaction) -> T:
            result = function(txn)
            self.__state().lease_puts.wait(None, self._timeout)
            return result

        # The transaction counts as a separate pool user, because the function may make other calls on this client.
        answer: tuple[T, Exception | None] = self.__call_as(object(), transact_blocking, attempt)
        result, error = answer
        try:
            if error is not None:
                raise error
            return result
        finally:
            del answer, error  # break the reference cycle between the traceback and this frame

    def _call_lead[T](self, new_lock: Callable[[], BlockingLock], function: Callable[[BlockingLock], T]) -> T:
        while True:
            lock = new_lock()
            with campaign(lock, partial(_notify, self._notice)):
                return lock.run(function, lock)

    def _call_follow(self, follower: Follower) -> None:
        if iscoroutinefunction(follower.function):
            raise InvalidArgument("pass a plain function to a blocking client, not a coroutine function")

        def transact(step: Callable[[BlockingTransaction], Coroutine[Any, Any, object]]) -> object:
            return self._call_transact(lambda txn: _complete(step(txn)))

        readers = self.__state().readers_of(follower)
        times_closed = readers.times_closed

        def unless_closed(call: Callable[[Any], object], argument: object) -> object:
            """After a `close` between two calls, as during the pause in an outage, the client would reconnect."""
            if readers.times_closed != times_closed:
                raise Abandoned(CLOSED)
            return call(argument)

        access = Access(
            read=partial(unless_closed, self._call_read),
            transact=partial(unless_closed, transact),
            new_watch=self._new_watch,
            next_item=partial(unless_closed, next),
            pause=time.sleep,
            notice=partial(_notify, self._notice),
            now=time.monotonic,
            timeout=self._timeout,
            check_cancelled=lambda: None,
        )
        _complete(follower.run(access))

    def _call_close(self) -> None:
        self.__state().close()

    def _new_pairs(self, pages: Pages) -> PairsIterator[Any]:
        return PairsIterator(pages, lambda: self.__call_as(pages, FastPath.read_page, pages))

    def _new_keys(self, pages: Pages) -> Iterator[bytes]:
        return map(itemgetter(0), self._new_pairs(pages))

    def _new_watch[Item](self, watched: WatchedRange[Item]) -> BlockingWatch[Item]:
        return BlockingWatch(watched, self._in_background, self._readers_of)

    def _new_live_copy(self, watched: BatchedChanges) -> BlockingLiveCopy:
        return BlockingLiveCopy(self._in_background, watched)

    def _new_queue(self, name: bytes | str, seconds: float | timedelta, failures_max: int) -> BlockingQueue:
        return BlockingQueue(self, name, seconds, failures_max)


def _complete(work: Coroutine[Any, Any, object]) -> object:
    """Return the result of a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as stopped:
        return stopped.value
    work.close()
    raise InvalidArgument("with a blocking client, the function must not return something to await")


def _notify(notice: Callable[[str], object], line: str) -> None:
    """Call `notice`. A returned coroutine runs in a new thread, as this thread may already have an event loop."""
    if isinstance(work := notice(line), CoroutineType):
        call_in_thread(lambda: work, "madkv notice")
