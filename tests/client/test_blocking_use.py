"""The blocking client in real programs: timeouts, threads, signal handlers, copies, and unclosed clients."""

import copy
import gc
import os
import pickle
import resource
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from types import FrameType
from typing import Any

import pytest

from madkv.client import blocking
from madkv.client.__main__ import _Client
from madkv.client.blocking import BlockingClient, background, process_state
from madkv.client.blocking.transactions import BlockingTransaction
from madkv.client.connector import plain
from madkv.client.core import inflight, retry
from madkv.client.io import event_loop
from madkv.errors import (
    Abandoned,
    InUse,
    InvalidArgument,
    LockLost,
    OutcomeUnknown,
    OutOfFiles,
    TimedOut,
    WriteTimedOut,
)
from madkv.model.addresses import parse_address
from madkv.wire.boxes import Box
from tests.client.programs import in_children
from tests.client.proxy import Fate, Proxy, always_pass, hold_writes, late_duplicates
from tests.hosts import LACKING, TWO, resolve, silent_address
from tests.processes import ServerProcess, free_address
from tests.waiting import wait_until
from tools.fixtures.dialogue import Dialogue

SECONDS = 0.1
"""A timeout that these tests expect to expire."""


@pytest.fixture
def proxy(server: ServerProcess) -> Iterator[Proxy]:
    with Proxy(server.host, server.port) as proxy:
        yield proxy


def cut(proxy: Proxy) -> None:
    """Break all connections."""
    for each in list(proxy._sockets):
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def hold_requests(direction: str, box: Box) -> Fate:
    return Fate.HOLD if direction == "request" else Fate.PASS


# --- Timeouts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), "5", b"5", [], 1j])
def test_an_invalid_timeout_is_refused(timeout: Any) -> None:
    with pytest.raises(InvalidArgument, match="timeout must be a number of seconds above 0"):
        BlockingClient("127.0.0.1:1", timeout=timeout)


@pytest.mark.gate
def test_a_call_that_was_not_sent_has_no_effect(server: ServerProcess, proxy: Proxy) -> None:
    """First the client cannot connect, and then the server does not complete the handshake."""
    with BlockingClient(proxy.address, timeout=SECONDS) as client:
        proxy.refuse.set()
        for call in (lambda: client.get(b"use.a"), lambda: client.put(b"use.a", b"1"), lambda: client.scan(b"a", b"z")):
            with pytest.raises(TimedOut, match="no answer in time") as raised:
                call()
            assert not isinstance(raised.value, OutcomeUnknown)
        proxy.refuse.clear()
        proxy.decide = hold_requests
        with pytest.raises(TimedOut) as raised:
            client.put(b"use.a", b"1")
        assert not isinstance(raised.value, OutcomeUnknown)
        proxy.decide = always_pass
        client._timeout = None
        assert client.get(b"use.a") is None


@pytest.mark.gate
def test_an_abandoned_write_has_no_effect_after_a_later_one(server: ServerProcess, proxy: Proxy) -> None:
    """The abandoned write reaches the server after the same client's next write."""
    with BlockingClient(proxy.address, timeout=SECONDS) as client:
        client._timeout = None
        client.put(b"use.late", b"0")
        client._timeout = SECONDS
        proxy.decide = hold_writes
        with pytest.raises(WriteTimedOut, match="may have taken effect") as raised:
            client.put(b"use.late", b"given up")
        assert isinstance(raised.value, OutcomeUnknown)
        assert proxy.holds.wait(20)
        given_up = proxy.requests[-1]
        proxy.decide = always_pass
        client._timeout = None
        assert client.swap(b"use.late", b"later") == b"0"
        assert late_duplicates(server, [given_up]) == [b"STALE_CALL"]
        assert client.get(b"use.late") == b"later"


def test_an_abandoned_write_has_no_effect_after_another_threads_write(server: ServerProcess, proxy: Proxy) -> None:
    with BlockingClient(proxy.address) as client:
        client.put(b"use.late", b"0")
        # The client now has two sessions, as it would with two threads.
        client.transact(lambda txn: client.put(b"use.other", b"0"))
        client._timeout = SECONDS
        proxy.decide = hold_writes
        with pytest.raises(WriteTimedOut):
            client.put(b"use.late", b"given up")
        assert proxy.holds.wait(20)
        given_up = proxy.requests[-1]
        proxy.decide = always_pass
        client._timeout = None
        client._process_state.pool.idle.reverse()
        assert client.swap(b"use.late", b"later") == b"0"
        assert late_duplicates(server, [given_up]) == [b"UNKNOWN_SESSION"]
        assert client.get(b"use.late") == b"later"


def swap_if_absent(client: BlockingClient) -> bool:
    return client.compare_and_swap(b"use.sent", None, b"1")


def put_in_transaction(client: BlockingClient) -> None:
    client.transact(lambda txn: txn.put(b"use.sent", b"1"))


def delete_all(client: BlockingClient) -> int:
    return client.delete_range(prefix=b"use.sent")


@pytest.mark.parametrize("call", [swap_if_absent, put_in_transaction, delete_all])
def test_the_error_says_whether_a_write_of_any_kind_was_sent(
    server: ServerProcess, proxy: Proxy, call: Callable[[BlockingClient], object]
) -> None:
    """Only a plain TimedOut guarantees that the call has no effect."""
    with BlockingClient(proxy.address, timeout=SECONDS) as client:
        proxy.refuse.set()
        with pytest.raises(TimedOut) as raised:
            call(client)
        assert not isinstance(raised.value, OutcomeUnknown)
        proxy.refuse.clear()
        client._timeout = None
        client.put(b"use.other", b"1")
        client._timeout = SECONDS
        proxy.decide = hold_writes
        with pytest.raises(WriteTimedOut, match="may have taken effect"):
            call(client)
        proxy.decide = always_pass
        cut(proxy)
        client._timeout = None


def test_the_error_says_whether_the_put_of_a_lock_was_sent(
    server: ServerProcess, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client gives up because the server has stopped responding."""
    monkeypatch.setattr(retry, "ATTEMPT_SECONDS_MAX", SECONDS)
    with BlockingClient(proxy.address) as client, client.lock(b"use.lock", seconds=60) as lock:
        lock.put(b"use.bound", b"1")
        lock._background.calls.wait_timeout = SECONDS  # a client with this timeout might fail to acquire the lock
        proxy.decide = hold_writes
        with pytest.raises(WriteTimedOut, match="may have taken effect"):
            lock.put(b"use.bound", b"2")
        lock._background.calls.wait_timeout = None
        proxy.decide = always_pass
        cut(proxy)


def test_a_timeout_bounds_a_whole_scan(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scan times out even if each page arrives in time."""
    now = 0.0

    def monotonic() -> float:
        nonlocal now
        now += 1.0
        return now

    with BlockingClient(server.address, timeout=50.0) as client:
        client._timeout = None
        for number in range(30):
            client.put(b"use.scan.%02d" % number, b"v" * 300_000)
        assert len(client.scan(b"use.scan.", b"use.scan.~")) == 30
        client._timeout = 20.0
        monkeypatch.setattr("time.monotonic", monotonic)
        with pytest.raises(TimedOut):
            client.scan(b"use.scan.", b"use.scan.~")
        monkeypatch.undo()
        client._timeout = None
        for number in range(30):
            client.delete(b"use.scan.%02d" % number)


def test_an_unresponsive_address_does_not_delay_the_next(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when IPv6 packets are dropped, for example."""
    monkeypatch.setattr(event_loop, "CONNECT_SECONDS_MAX", 60)
    with silent_address() as silent:
        resolve(monkeypatch, (silent, socket.AF_INET), ((server.host, int(server.port)), socket.AF_INET))
        with BlockingClient(TWO, timeout=10) as client:
            client.get(b"use.addresses")


def test_an_address_of_an_unsupported_family_is_skipped(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Names can resolve to IPv6 addresses even on hosts without IPv6."""
    address = server.host, int(server.port)
    resolve(monkeypatch, (address, LACKING), (address, socket.AF_INET))
    with BlockingClient(TWO, timeout=10) as client:
        client.get(b"use.addresses")


def test_the_error_is_that_of_the_first_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """The resolver sorts unusable addresses last."""
    closed = parse_address(free_address())
    resolve(monkeypatch, (closed, socket.AF_INET), (closed, LACKING))
    with pytest.raises(ConnectionRefusedError):
        Dialogue(parse_address(TWO))


# --- Threads and signal handlers --------------------------------------------------------------------------------------


def test_threads_share_a_client(server: ServerProcess, proxy: Proxy) -> None:
    """A thread does not wait for another thread's call."""
    with BlockingClient(proxy.address) as client, ThreadPoolExecutor(1) as pool:
        client.put(b"use.threads", b"1")
        proxy.decide = hold_writes
        waiting = pool.submit(client.swap, b"use.threads", b"2")
        assert proxy.holds.wait(20)
        assert client.get(b"use.threads") == b"1"
        proxy.decide = always_pass
        assert client.put(b"use.threads.other", b"3") is False
        cut(proxy)
        assert waiting.result(20) == b"1"
        assert client.get(b"use.threads") == b"2"


def test_closing_aborts_the_calls_of_other_threads(server: ServerProcess, proxy: Proxy) -> None:
    with ThreadPoolExecutor(1) as pool:
        client = BlockingClient(proxy.address)
        proxy.decide = hold_requests
        waiting = pool.submit(client.get, b"use.threads")
        assert proxy.holds.wait(20)
        client.close()
        with pytest.raises(Abandoned):
            waiting.result(20)


def test_closing_waits_for_the_calls_of_other_threads(server: ServerProcess, proxy: Proxy) -> None:
    """A write that was already in flight receives its response."""
    client = BlockingClient(proxy.address)
    client.put(b"use.closing", b"1")
    idle = client._process_state.pool.idle

    def hold_until_closing(direction: str, box: Box) -> Fate:
        if direction == "reply":
            wait_until(lambda: client._process_state.pool.idle is not idle, poll_seconds=0.001)
        return Fate.PASS

    with ThreadPoolExecutor(1) as pool:
        proxy.decide = hold_until_closing
        waiting = pool.submit(client.put, b"use.closing", b"2")
        while not client._process_state.pool.taken:
            assert not waiting.done()
        client.close()
        assert waiting.result(20) is True


def test_a_call_succeeds_while_another_thread_closes_the_client(
    server: ServerProcess, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client reconnects: closing is not permanent."""
    monkeypatch.setattr(inflight, "CLOSE_SECONDS_MAX", SECONDS)
    client = BlockingClient(proxy.address)
    client.put(b"use.closing", b"1")
    idle = client._process_state.pool.idle
    with ThreadPoolExecutor(2) as pool:
        proxy.decide = hold_requests
        closing = pool.submit(client.close)
        while client._process_state.pool.idle is idle:
            assert not closing.done()
        waiting = pool.submit(client.get, b"use.closing")
        closing.result(20)
        proxy.decide = always_pass
        cut(proxy)
        assert waiting.result(20) == client.get(b"use.closing") == b"1"
    client.close()


def test_close_waits_once_for_the_connections_of_all_threads(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server does not respond to the requests that close the threads' sessions."""
    monkeypatch.setattr(inflight, "CLOSE_SECONDS_MAX", SECONDS)
    client, together = BlockingClient(proxy.address), threading.Barrier(4)

    def write(txn: BlockingTransaction) -> None:
        together.wait(20)
        txn.put(b"use.closing", b"1")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(client.transact, [write] * 4))
    waits, call_later = [], event_loop.Loop.call_later

    def noting(loop: event_loop.Loop, seconds: float, do: Callable[[], object]) -> Callable[[], object]:
        if threading.current_thread() is threading.main_thread():
            waits.append(seconds)
        return call_later(loop, seconds, do)

    proxy.decide = hold_requests
    monkeypatch.setattr(event_loop.Loop, "call_later", noting)
    client.close()
    assert len(waits) == 4 and sum(waits) <= SECONDS


def test_get_many_needs_a_collection_of_keys() -> None:
    client = BlockingClient(free_address())
    for wrong in (b"key", "key", None):
        with pytest.raises(InvalidArgument, match="get_many takes a list of keys"):
            client.get_many(wrong)


def read_pairs(client: BlockingClient) -> Iterator[Any]:
    return client.pairs(prefix=b"use.shared")


def read_changes(client: BlockingClient) -> Iterator[Any]:
    return client.watch(prefix=b"use.shared")


@pytest.mark.parametrize("read", [read_pairs, read_changes])
def test_threads_do_not_read_the_same_items_of_an_iterator(
    server: ServerProcess, proxy: Proxy, read: Callable[[BlockingClient], Iterator[Any]]
) -> None:
    with BlockingClient(proxy.address) as client, ThreadPoolExecutor(1) as pool:
        client.put(b"use.shared", b"1")
        items = read(client)
        proxy.decide = hold_requests
        waiting = pool.submit(next, items)
        assert proxy.holds.wait(20)
        with pytest.raises(InUse, match="another thread"):
            next(items)
        proxy.decide = always_pass
        cut(proxy)
        first = waiting.result(20)
        assert (next(items) if read is read_changes else first) == (b"use.shared", b"1")


def test_the_function_of_a_transaction_may_make_other_calls(server: ServerProcess) -> None:
    with BlockingClient(server.address) as client:
        client.put(b"use.rate", b"2")

        def inner(txn: Any) -> bytes | None:
            value: bytes | None = txn.get(b"use.rate")
            return value

        def function(txn: Any) -> tuple[Any, ...]:
            txn.put(b"use.result", b"1")
            return client.get(b"use.rate"), client.put(b"use.seen", b""), client.transact(inner)

        assert client.transact(function) == (b"2", False, b"2")
        assert client.get(b"use.result") == b"1"


def test_concurrent_reads_by_two_threads_in_one_transaction_are_refused(server: ServerProcess, proxy: Proxy) -> None:
    with BlockingClient(proxy.address) as client, ThreadPoolExecutor(1) as pool:
        client.put(b"use.parallel", b"1")

        def function(txn: Any) -> Any:
            proxy.decide = hold_requests
            waiting = pool.submit(txn.get, b"use.parallel")
            assert proxy.holds.wait(20)
            with pytest.raises(InUse, match="another thread"):
                txn.get(b"use.other")
            proxy.decide = always_pass
            cut(proxy)
            return waiting.result(20)

        assert client.transact(function) == b"1"


def test_a_transaction_whose_function_takes_too_long_has_no_effect(server: ServerProcess) -> None:
    def function(txn: Any) -> None:
        txn.put(b"use.slow", b"1")
        time.sleep(2 * SECONDS)

    with BlockingClient(server.address) as client:
        client.put(b"use.other", b"1")
        client._timeout = SECONDS
        with pytest.raises(TimedOut) as raised:
            client.transact(function)
        assert not isinstance(raised.value, OutcomeUnknown)
        client._timeout = None
        assert client.get(b"use.slow") is None


def test_an_exception_in_a_transaction_does_not_cost_a_connection(server: ServerProcess, proxy: Proxy) -> None:
    with BlockingClient(proxy.address) as client:
        client.put(b"use.rate", b"2")
        connections = proxy.connections
        for _ in range(5):
            with pytest.raises(ZeroDivisionError):
                client.transact(lambda txn: txn.get(b"use.rate") and 1 // 0)
        assert proxy.connections == connections


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def test_ctrl_c_cancels_an_exit_stacks_wait_for_a_lock(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock would never be released, because its block is never entered."""
    submit = background.Waker.submit

    def submit_and_interrupt(waker: background.Waker, do: Callable[[], object]) -> None:
        patched.undo()
        submit(waker, do)
        interrupt()

    with BlockingClient(server.address) as client, BlockingClient(server.address) as other:
        lock = client.lock(b"use.stack", seconds=60)
        with lock:
            pass  # this starts the background thread
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt), ExitStack() as stack:
            patched.setattr(background.Waker, "submit", submit_and_interrupt)
            stack.enter_context(lock)
        with other.lock(b"use.stack", wait=10):
            pass


@pytest.mark.filterwarnings("ignore:coroutine")  # the interrupted method never starts its coroutine
def test_ctrl_c_at_the_end_of_a_block_still_releases_the_lock(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    with BlockingClient(server.address) as client, BlockingClient(server.address) as other:
        with (
            monkeypatch.context() as patched,
            pytest.raises(KeyboardInterrupt),
            client.lock(b"use.ending", seconds=60),
        ):
            patched.setattr(background.Background, "run", interrupt)
        with other.lock(b"use.ending", wait=10):
            pass


def test_only_one_of_two_threads_enters_the_same_lock_object(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread that is rejected does not release the other's lock."""
    with BlockingClient(server.address) as client, ThreadPoolExecutor(1) as pool:
        lock = client.lock(b"use.moment", seconds=60)

        def enter_before(self: background.Background, work: Any) -> Any:
            monkeypatch.undo()
            pool.submit(lock.__enter__).result(20)
            return self.run(work)

        monkeypatch.setattr(background.Background, "run", enter_before)
        with pytest.raises(InUse), lock:
            pass
        lock.put(b"use.bound", b"1")
        lock.check()
        lock.__exit__()


def test_ctrl_c_in_the_background_thread_is_passed_on(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """With gevent, the renewal thread is a greenlet and may run signal handlers. Their exceptions go to the main
    greenlet.
    """
    passed_on: list[Any] = []
    monkeypatch.setattr("_thread.start_new_thread", lambda _, errors: passed_on.extend(errors))
    with BlockingClient(server.address) as client, client.lock(b"use.greenlet", seconds=60) as lock:
        lock._background.soon(interrupt)
        lock.put(b"use.bound", b"1")
        assert [type(error) for error in passed_on] == [KeyboardInterrupt]


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_lock_accepts_no_keys_in_a_forked_child_or_after_its_client_is_closed(server: ServerProcess) -> None:
    """No background thread would ever respond."""
    with BlockingClient(server.address) as client, client.lock(b"use.over", seconds=60) as lock:
        if (child := os.fork()) == 0:
            signal.alarm(20)
            try:
                lock.put(b"use.bound", b"1")
            except LockLost:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        client.close()
        with pytest.raises(LockLost):
            lock.put(b"use.bound", b"1")
        lock._background._thread.join(20)
        with pytest.raises(Abandoned):
            lock._background.run(lock._put(b"use.bound", b"1"))


def test_an_error_of_one_of_several_coroutines_is_raised() -> None:
    """Another coroutine has just been woken, and is cancelled before it resumes."""
    loop = event_loop.Loop(plain)
    one, other = loop.waiter(), loop.waiter()

    async def fail() -> None:
        await one
        loop.soon(lambda: loop.succeed(other, None))
        raise Abandoned("the reason")

    async def wait() -> None:
        await other

    loop.soon(lambda: loop.succeed(one, None))
    with closing(loop):
        with pytest.raises(Abandoned, match="the reason"):
            loop.run(loop.gather([fail(), wait()]))
        following = loop.waiter()
        loop.soon(lambda: loop.succeed(following, "the next call"))
        assert loop.wait(following) == "the next call"


def test_a_lock_is_released_while_another_thread_uses_the_client(server: ServerProcess, proxy: Proxy) -> None:
    """Closing the client aborts the other thread's call."""

    def hold_one_read(direction: str, box: Box) -> Fate:
        return Fate.HOLD if box.get(b"key") == b"use.held" else Fate.PASS

    with ThreadPoolExecutor(1) as pool, BlockingClient(server.address) as other:
        client = BlockingClient(proxy.address)
        try:
            with pytest.raises(KeyError), client, client.lock(b"use.lock", seconds=60):
                assert other.lock_holder(b"use.lock") is not None
                proxy.decide = hold_one_read
                waiting = pool.submit(client.get, b"use.held")
                assert proxy.holds.wait(20)
                raise KeyError
            assert other.lock_holder(b"use.lock") is None
        finally:
            proxy.decide = always_pass
            cut(proxy)
        with pytest.raises(Abandoned):
            waiting.result(20)


@pytest.mark.gate
def test_a_release_that_times_out_completes_in_the_background(server: ServerProcess, proxy: Proxy) -> None:
    """The store is unresponsive when the block exits, and then recovers."""
    with BlockingClient(proxy.address) as client, BlockingClient(server.address) as other:
        with client.lock(b"use.lock", seconds=60):
            client._timeout = SECONDS
            proxy.decide = hold_writes
        assert other.lock_holder(b"use.lock") is not None
        proxy.decide = always_pass
        cut(proxy)
        wait_until(lambda: other.lock_holder(b"use.lock") is None, poll_seconds=0)


@pytest.mark.gate
def test_a_release_that_times_out_completes_while_another_thread_uses_the_client(
    server: ServerProcess, proxy: Proxy
) -> None:
    with BlockingClient(proxy.address) as client, BlockingClient(server.address) as other:
        with ThreadPoolExecutor(1) as thread:
            with client.lock(b"use.lock", seconds=60):
                proxy.decide = hold_requests
                waiting = thread.submit(client.get, b"use.none")
                assert proxy.holds.wait(20)
                client._timeout = SECONDS
            assert other.lock_holder(b"use.lock") is not None
            proxy.decide = always_pass
            cut(proxy)
            assert waiting.result(20) is None
        wait_until(lambda: other.lock_holder(b"use.lock") is None, poll_seconds=0)


def test_another_thread_gives_up_the_wait_for_a_lock(server: ServerProcess) -> None:
    """Nothing is left behind: the lock is free as soon as its holder has released it."""
    with BlockingClient(server.address) as client, ThreadPoolExecutor(1) as pool:
        waiting = client.lock(b"use.lock", seconds=60)
        with client.lock(b"use.lock"):
            entering = pool.submit(waiting.__enter__)
            while waiting._entering is None or not waiting._entering.is_running:
                assert not entering.done()
            waiting.__exit__()
            with pytest.raises(LockLost, match="released by another thread"):
                entering.result(20)
        with client.lock(b"use.lock", wait=0):
            pass


@pytest.mark.parametrize("is_from_outside", [False, True])
def test_an_error_does_not_stop_other_timers(is_from_outside: bool) -> None:
    """The renewal thread survives an error, such as one raised by the user's notice callback."""
    loop = event_loop.Loop(plain)
    waiter = loop.waiter()
    soon = background.Waker(loop).submit if is_from_outside else loop.soon

    def fail() -> None:
        raise ZeroDivisionError

    soon(fail)
    soon(lambda: loop.succeed(waiter, "done"))
    with closing(loop):
        with pytest.raises(ZeroDivisionError):
            loop.wait(waiter)
        loop.deadline = time.monotonic() + 10
        assert loop.wait(waiter) == "done"


def test_closing_does_not_wait_for_a_released_lock(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "RELEASE_SECONDS_MAX", 60.0)
    began = time.monotonic()
    with BlockingClient(server.address) as client, client.lock(b"use.lock"):
        pass
    assert time.monotonic() - began < background.RELEASE_SECONDS_MAX


def test_threads_can_use_a_client_one_after_another(server: ServerProcess) -> None:
    with BlockingClient(server.address) as client:
        for number in range(5):
            with ThreadPoolExecutor(1) as pool:
                old = pool.submit(client.swap, b"use.turns", b"%d" % number).result(20)
                assert old == (b"%d" % (number - 1) if number else None)


def test_concurrent_threads_get_their_own_responses(server: ServerProcess) -> None:
    """Each call receives its own response."""
    answers: list[tuple[bytes, bytes | None]] = []

    def call(number: int) -> None:
        for _ in range(200):
            answers.append((key := b"use.many.%d" % number, client.get(key)))

    with BlockingClient(server.address) as client:
        for number in range(4):
            client.put(b"use.many.%d" % number, b"use.many.%d" % number)
        threads = [threading.Thread(target=call, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert len(answers) == 800 and all(key == value for key, value in answers)


def test_a_signal_handler_cannot_make_a_call_during_another(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals: list[InUse] = []

    def handle(number: int, frame: FrameType | None) -> None:
        with pytest.raises(InUse) as raised:
            client.put(b"use.signal", b"handler")
        refusals.append(raised.value)

    def wait(*arguments: Any) -> bool:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return event_loop.Loop.is_readable(*arguments)

    before = signal.signal(signal.SIGUSR1, handle)
    try:
        with BlockingClient(server.address) as client:
            client.put(b"use.signal", b"1")
            monkeypatch.setattr(event_loop.Loop, "is_readable", wait)
            assert client.swap(b"use.signal", b"2") == b"1"
            assert len(refusals) == 1
            assert client.get(b"use.signal") == b"2"
    finally:
        signal.signal(signal.SIGUSR1, before)


# --- Copies -----------------------------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:.*fork")  # forking is safe with these threads
@pytest.mark.parametrize("has_own_pid", [True, False], ids=["fork", "same pid"])
def test_forked_workers_elect_one_leader(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch, has_own_pid: bool
) -> None:
    """In a new PID namespace, a child can have the same PID as its parent."""
    key = b"use.fork.%d" % has_own_pid
    if not has_own_pid:
        monkeypatch.setattr(os, "getpid", lambda: 1)
    with BlockingClient(server.address) as client:
        client.put(b"use.fork", b"before")
        calls = [lambda name=b"%d" % number: client.swap(key, name) for number in range(4)]
        assert in_children(calls).count("None") == 1
        assert client.delete(key) is True


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_child_forked_in_a_transaction_cannot_commit_it(server: ServerProcess) -> None:
    """Only the parent can commit the transaction."""
    with BlockingClient(server.address, timeout=20) as client:
        children: list[int] = []

        def write(txn: BlockingTransaction) -> None:
            children.append(os.fork())
            txn.put(b"use.forked", b"child" if children == [0] else b"parent")

        try:
            client.transact(write)
        except Abandoned:
            assert children == [0], "the parent gets its answer"
            os._exit(0)
        finally:
            if children == [0]:
                os._exit(1)
        assert os.waitpid(children[0], 0)[1] == 0
        assert client.get(b"use.forked") == b"parent"


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:.*fork")
def test_clones_of_a_process_image_act_as_separate_clients(
    server: ServerProcess, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restored image can detect that it is a copy only from its idle connection being closed."""
    for module in (blocking.base, process_state):
        monkeypatch.setattr(module, "process_mark", lambda: (1, 0))
    monkeypatch.setattr(event_loop.Loop, "process_mark", lambda _: (1, 0))
    with BlockingClient(proxy.address) as client:
        client.put(b"use.image", b"before")
        cut(proxy)
        calls = [lambda name=b"%d" % number: client.swap(b"use.image.leader", name) for number in range(4)]
        assert in_children(calls).count("None") == 1
        assert client.delete(b"use.image.leader") is True


@pytest.mark.parametrize(
    "copied",
    [copy.copy, copy.deepcopy, lambda client: pickle.loads(pickle.dumps(client))],
    ids=["copy", "deep", "pickle"],
)
def test_a_copy_is_a_new_client(server: ServerProcess, copied: Callable[[BlockingClient], BlockingClient]) -> None:
    with BlockingClient(server.address, timeout=20) as client:
        client.put(b"use.copy", b"0")
        with copied(client) as other:
            assert other._timeout == 20
            assert client.swap(b"use.copy", b"1") == b"0"
            assert other.swap(b"use.copy", b"2") == b"1"
            assert client.swap(b"use.copy", b"3") == b"2"


# --- Open files -------------------------------------------------------------------------------------------------------


@contextmanager
def no_open_files() -> Iterator[None]:
    """Exhaust this process's file descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 256), hard))
        with suppress(OSError):
            while True:
                stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


@pytest.mark.usefixtures("clock_without_stalls")
def test_a_call_fails_without_a_free_descriptor(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client retries in case descriptors are freed soon, and eventually fails."""
    notices: list[str] = []
    with BlockingClient(server.address, notice=notices.append) as client:
        with no_open_files():
            monkeypatch.setattr(retry, "OUT_OF_FILES_SECONDS", 0.05)
            for call in (lambda: client.put(b"use.files", b"1"), lambda: client.scan(b"a", b"z")):
                with pytest.raises(OutOfFiles, match="Too many open files"):
                    call()
        assert notices and "Too many open files" in notices[0]
        assert client.put(b"use.files", b"2") is False


def test_the_first_lock_fails_without_a_free_descriptor(server: ServerProcess) -> None:
    with BlockingClient(server.address) as client, no_open_files(), pytest.raises(OutOfFiles):
        client.lock(b"use.files.lock").acquire()


def test_the_line_client_waits_for_a_free_descriptor(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """The line client retries indefinitely, so this test gives it a timeout."""
    monkeypatch.setattr(retry, "OUT_OF_FILES_SECONDS", 0.0)
    with closing(_Client(server.address, None)) as client:
        client.path.loop.deadline = time.monotonic() + 2 * SECONDS
        with no_open_files(), pytest.raises(TimedOut, match="Too many open files"):
            client.get(b"use.files")
        client.path.loop.deadline = None
        client.get(b"use.files")


def test_waits_are_logged_without_a_notice(caplog: pytest.LogCaptureFixture) -> None:
    address = free_address()
    with BlockingClient(address, timeout=SECONDS) as client, pytest.raises(TimedOut):
        client.get(b"k")
    (record,) = caplog.records
    assert (record.name, record.levelname) == ("madkv", "WARNING")
    assert record.getMessage().startswith(f"waiting for {address}: ")


# --- Clients that are not closed --------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_a_client_that_is_not_closed_leaves_no_socket(server: ServerProcess, proxy: Proxy) -> None:
    """The client's sockets are closed immediately, without waiting for garbage collection, even after retries or
    timeouts.
    """
    client = BlockingClient(proxy.address, timeout=20)
    client.put(b"use.left", b"1")
    cut(proxy)
    assert client.scan(b"use.left", b"use.left") == [(b"use.left", b"1")]
    client._timeout = SECONDS
    proxy.refuse.set()
    cut(proxy)
    with suppress(TimedOut):
        client.scan(b"a", b"z")
    proxy.refuse.clear()
    proxy.decide = hold_writes
    with suppress(TimedOut):
        client.put(b"use.left", b"2")
    proxy.decide = always_pass
    client._timeout = None
    assert client.get(b"use.left") is not None
    (left,) = client._process_state.pool.idle[-1].loop.files.values()
    fd = left.socket.fileno()
    del left
    gc.disable()
    try:
        del client
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(fd)
    finally:
        gc.enable()
