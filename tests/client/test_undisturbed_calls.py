"""What continues when a blocking client's block, caller or process stops, and what must not."""

import select
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient, background, process_state
from madkv.client.core.write_queue import Write
from madkv.client.io.system import READABLE, SelectPoll
from madkv.errors import InvalidArgument, LockLost, TimedOut, WriteTimedOut
from madkv.wire.writes import PUT
from tests.client.proxy import Fate, LoseOnce, Proxy, always_pass, hold_writes
from tests.processes import ServerProcess


def test_leaving_a_block_spares_what_another_thread_began_during_it(
    store: BlockingClient, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_state, "CLOSE_SECONDS_MAX", 0)
    started, left = threading.Event(), threading.Event()

    def function(txn: Any) -> None:
        started.set()
        assert left.wait(30)
        txn.put(b"shared.spared", b"1")

    store.get(b"shared.used")
    with store:
        watch = store.watch(prefix=b"shared.spared")
        assert pool.submit(next, watch).result(30).is_start
        reading, call = pool.submit(next, watch), pool.submit(store.transact, function)
        lock = pool.submit(store.lock(b"shared.lock", 600).acquire).result(30)
        assert started.wait(30)
    left.set()
    call.result(30)
    assert reading.result(30) == (b"shared.spared", b"1")
    assert lock.is_held


def test_a_live_copy_starts_although_a_block_has_just_stopped_the_background_thread(store: BlockingClient) -> None:
    with store:
        stopped = store._in_background()
    live = store.live_copy(prefix=b"shared.none")
    live._new_background = [store._in_background(), stopped].pop
    with live:
        assert live.pairs == {}


def interrupt_the_next_wait(monkeypatch: pytest.MonkeyPatch, proxy: Proxy) -> None:
    """Interrupt the next caller of `Background.run` once the proxy is holding its write."""

    def interrupt(_: object) -> None:
        monkeypatch.undo()
        assert proxy.holds.wait(30)
        raise KeyboardInterrupt

    proxy.decide = hold_writes
    monkeypatch.setattr(background.Background, "is_gone", interrupt)


@pytest.mark.gate
@pytest.mark.parametrize(
    "method", ["put", *(pytest.param(each, marks=pytest.mark.slow) for each in ("swap", "transact", "put_many"))]
)
def test_an_interrupted_lease_put_has_no_effect_after_the_next_write(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client, client.lease(600) as lease:
        lease.put(b"shared.late", b"0")
        interrupt_the_next_wait(monkeypatch, proxy)
        with pytest.raises(KeyboardInterrupt):
            lease.put("shared.late", b"interrupted")
        proxy.decide = always_pass
        assert not client._process_state._abandoned_sessions  # closing the session would fail other threads' puts
        if method == "transact":
            client.transact(lambda txn: txn.put(b"shared.late", b"later"))
        elif method == "put_many":
            client.put_many({"shared.late": b"later"})
        else:  # the two types of key must match
            getattr(client, method)("shared.late" if method == "put" else b"shared.late", b"later")
        assert not lease._background.calls.writer(0).has_writes
        assert client.get(b"shared.late") == b"later" and client.delete(b"shared.late")


@pytest.mark.gate
def test_a_write_waits_for_a_running_lease_put_of_its_key(server: ServerProcess, pool: ThreadPoolExecutor) -> None:
    """A signal handler may write the key before it interrupts the `lease.put`."""
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client, client.lease(600) as lease:
        lease.put(b"shared.running", b"0")
        proxy.decide = hold_writes
        putting = pool.submit(lease.put, b"shared.running", b"alive")
        assert proxy.holds.wait(30)
        proxy.decide = always_pass
        assert client.swap(b"shared.running", b"stopped") == b"alive"
        putting.result(30)
        assert client.delete(b"shared.running")


def test_an_error_does_not_format_the_signal_handlers(store: BlockingClient) -> None:
    class Service:
        def __repr__(self) -> str:
            raise AssertionError("formatted")

        def stop(self, *_: object) -> None:
            pass

    store.put(b"shared.text", b"text")
    before = signal.signal(signal.SIGUSR1, Service().stop)
    try:
        with pytest.raises(InvalidArgument):
            store.add(b"shared.text")
    finally:
        with suppress(AssertionError):  # `signal.signal` formats the handler that it has replaced
            signal.signal(signal.SIGUSR1, before)


def test_a_signal_handler_may_raise_an_error_of_the_client(store: BlockingClient) -> None:
    def handler(*_: object) -> None:
        raise LockLost("raised by a watchdog")

    store.get(b"shared.watchdog")
    (path,) = store._process_state.pool.idle
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(LockLost):
            store._call(lambda _: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert path not in store._process_state.pool.idle  # a response might still arrive on its connection


@pytest.mark.gate
def test_an_interrupted_set_value_completes_before_the_next(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client:
        lock = client.lock(b"shared.value", 1000).acquire()
        interrupt_the_next_wait(monkeypatch, proxy)
        with pytest.raises(KeyboardInterrupt):
            lock.set_value(b"interrupted")
        assert lock._background.calls.for_locks.writer(0).has_writes  # otherwise `entry` could become stale
        proxy.decide = always_pass
        lock.set_value(b"later")
        assert client.get(lock.name) == lock.entry and lock.entry.endswith(b"later")


@pytest.mark.gate
def test_leaving_a_block_spares_another_threads_release(server: ServerProcess, pool: ThreadPoolExecutor) -> None:
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client:
        lock = pool.submit(client.lock(b"shared.releasing", 600).acquire).result(30)
        thread = lock._background
        proxy.decide = hold_writes
        release = pool.submit(thread.run, lock._shut_down())  # `release`, without its time limit
        assert proxy.holds.wait(30)
        thread.close_since(0)
        assert not thread.is_closed
        proxy.decide = always_pass
        release.result(30)
    with BlockingClient(server.address) as client:
        client.delete(lock.name)


def test_the_response_to_an_earlier_write_leaves_the_session_abandoned(store: BlockingClient) -> None:
    store.put(b"shared.floor", b"")
    calls = store._process_state.pool.idle[0].calls
    writer, (earlier, later) = calls.writer(0), [Write(PUT, b"shared.floor", b"") for _ in range(2)]
    assert writer.session.index is not None
    for write in (earlier, later):
        write.waiter = calls.driver.waiter()
        writer.session.next_fast_sequence()
        writer.adopt(write)
    calls.give_up(later)
    writer._dispatch_outcomes(writer.session.index, earlier.sequence, [earlier], [True])
    assert calls.abandoned_sessions


def test_an_exit_sends_nothing_for_a_released_lock(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client:
        client.lock(b"shared.released", 600).acquire().release()
        monkeypatch.setattr(background, "_running", {client._in_background()})
        before = len(proxy.requests)
        background.close_all()
        assert proxy.requests[before:] == []


def test_a_poll_ignores_a_file_that_it_did_not_ask_about(monkeypatch: pytest.MonkeyPatch) -> None:
    poll = SelectPoll()
    poll.register(3, READABLE)
    monkeypatch.setattr(select, "select", lambda *_: ([3, 5], [], []))
    assert poll.poll(0) == [(3, READABLE)]


@pytest.mark.parametrize("method", ["put", "set_value"])
def test_the_timeout_limits_a_locks_write_to_a_silent_server(server: ServerProcess, method: str) -> None:
    key = b"shared.silent." + method.encode()
    with Proxy(server.host, server.port) as proxy, BlockingClient(proxy.address) as client:
        lock = client.lock(key + b".lock", 1000).acquire()
        write = partial(lock.put, key) if method == "put" else lock.set_value
        write(b"first")
        lock._background.calls.wait_timeout = 0.05  # a client with this timeout might fail to acquire the lock
        # Without the timeout, the write would succeed when it is resent after 5 s.
        proxy.decide = LoseOnce(b"Write", "request", Fate.LOSE)
        with pytest.raises(WriteTimedOut):
            write(b"sent")
        with pytest.raises(TimedOut) as queued:
            write(b"never sent")
        assert not isinstance(queued.value, WriteTimedOut)
        lock._background.calls.wait_timeout = None
