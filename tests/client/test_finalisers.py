"""Finalisers that call the blocking client, and what the client leaves to the garbage collector."""

import gc
import inspect
import signal
import socket
import sys
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from madkv import tls
from madkv.client.blocking import BlockingClient
from madkv.client.coordination import watches
from madkv.client.io import event_loop, system
from madkv.client.io.connection import Connection
from madkv.errors import InUse
from tests.certified import Certificates
from tests.client.test_shared_client import other, run_program, store, time_out, until
from tests.processes import ServerProcess

__all__ = ["other", "store"]


def in_background(lock: Any, call: Callable[[], object]) -> object:
    """Make a call on the thread that renews a lock, as a finaliser might. Return the result or the exception."""
    outcome: Future[object] = Future()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:
            outcome.set_result(error)

    lock._background.soon(run)
    return outcome.result(20)


def test_the_background_thread_releases_without_waiting_for_itself(
    store: BlockingClient, other: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("madkv.client.coordination.blocking.RELEASE_SECONDS_MAX", 600)
    lock, live = store.lock(b"shared.final", 600).acquire(), store.live_copy(prefix=b"shared.none").start()
    assert in_background(lock, lambda: (lock.release(), live.close())) == (None, None)
    until(lambda: other.lock_holder(lock.name) is None and live._watch is None)


def test_the_background_thread_refuses_to_wait_for_itself(store: BlockingClient) -> None:
    with store.lock(b"shared.final", 600) as lock:
        calls = (lambda: lock.set_value(b"x"), lock.wait_until_lost, store.lease().acquire, store.live_copy().start)
        assert [type(in_background(lock, call)) for call in calls] == [InUse] * 4
        lock.set_value(b"still works")


@pytest.mark.ci
def test_a_finaliser_does_not_wait_for_the_thread_at_interpreter_shutdown(server: ServerProcess) -> None:
    program = """
import os
class Job:
    def __del__(self, write=os.write, Abandoned=Abandoned):
        try:
            self.lock.acquire()
        except Abandoned:
            write(1, b"refused")
job = Job(); job.lock = store.lock(b"shared.shutdown")
"""
    assert run_program(server, program) == "refused"


def test_a_dropped_live_copy_does_not_keep_its_client(server: ServerProcess) -> None:
    live = BlockingClient(server.address).live_copy(prefix=b"shared.none").start()
    thread = live._background._thread
    del live
    assert thread is not None
    until(lambda: (gc.collect(), thread.join(0.1)) and not thread.is_alive())


def test_a_dropped_live_copy_stops_polling(store: BlockingClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "WATCH_SECONDS_MAX", 0)
    live = store.live_copy(prefix=b"shared.none").start()
    watch = weakref.ref(live._watch)
    del live
    until(lambda: (each := watch()) is None or (each._reader is None and not each._in_flight))


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def test_an_interrupted_call_leaves_no_code_for_the_collector_to_run(
    store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exception raised by a signal handler would be lost inside a Python finaliser."""
    gc.collect()
    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt) as raised:
        patched.setattr(Connection, "on_events", interrupt)
        store.get(b"shared.none")
    ran: list[str] = []
    sys.setprofile(lambda frame, event, _: event == "call" and ran.append(frame.f_globals.get("__name__", "")))
    try:
        del raised
        gc.collect()
    finally:
        sys.setprofile(None)
    assert [module for module in ran if module.startswith("madkv.client")] == []


def test_an_interrupted_call_closes_the_socket_that_it_has_just_connected(
    store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    sockets: list[socket.socket] = []
    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(Connection, "__init__", lambda _, loop, sock, seconds: (sockets.append(sock), interrupt()))
        store.get(b"shared.none")
    assert [each.fileno() for each in sockets] == [-1]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_the_exception_of_an_interrupted_call_keeps_no_unstarted_coroutine(
    store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its finaliser issues a warning, in Python code."""
    coroutines: list[weakref.ref[object]] = []

    def track(loop: object, work: object) -> None:
        coroutines.append(weakref.ref(work))
        del work
        interrupt()

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt) as raised:
        patched.setattr(event_loop.Loop, "_track", track)
        store.get(b"shared.none")
    assert raised.tb is not None and [each() for each in coroutines] == [None]


def test_a_discarded_loop_closes_its_coroutines_even_if_one_fails() -> None:
    async def wait() -> None:
        try:
            await loop.waiter()
        finally:
            raise KeyError

    loop, coroutines = event_loop.Loop(Any), [wait(), wait()]
    for each in coroutines:
        loop.start(each, print)
    loop.discard()
    assert [inspect.getcoroutinestate(each) for each in coroutines] == [inspect.CORO_CLOSED] * 2


@pytest.mark.parametrize("where", ["check_files", "read_pem"])
def test_a_signal_handlers_os_error_is_not_taken_for_a_file_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    def send_signal(*_: object) -> None:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)

    files = Certificates(tmp_path, []).of("client")
    before = signal.signal(signal.SIGUSR1, time_out)
    try:
        with pytest.raises(TimeoutError):
            if where == "check_files":
                monkeypatch.setattr(system.os, "open", send_signal)
                system.check_files()
            else:
                monkeypatch.setattr(tls, "open", send_signal, raising=False)
                BlockingClient("127.0.0.1:1", tls=files)
    finally:
        signal.signal(signal.SIGUSR1, before)
