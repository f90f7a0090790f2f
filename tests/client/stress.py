"""A stress test of one blocking client with threads, forks, signals and `close`.

    python -m tests.client.stress ADDRESS FIRST_SEED SEEDS

The seed determines the calls, and the operating system determines their interleaving. Every result is checked against a
model, and each seed is followed by a check for leaked threads, sockets and locks. The first failure exits with status
1.
"""

import faulthandler
import gc
import os
import random
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

import psutil

from madkv.client.blocking import BlockingClient, background, process_state
from madkv.client.blocking import leases as blocking_leases
from madkv.client.blocking import watches as blocking_watches
from madkv.client.coordination import leases
from madkv.client.core import inflight
from madkv.errors import Abandoned, InUse, LeaseLost, LockLost

THREADS, CALLS = 6, 20
PATIENCE_SECONDS = 30
"""Overrides the client's short close and release timeouts, which a loaded machine could exceed."""
TTL_SECONDS = 600


class Exit(SystemExit):
    """Raised by the signal handler to simulate `sys.exit`."""


class Alarm(Exception):
    """Raised by the signal handler to simulate a timeout."""


def fail(text: str) -> None:
    os.write(2, f"FAILED: {text}\n".encode())
    os._exit(1)


def in_threads(*jobs: Callable[[], object]) -> list[threading.Thread]:
    """Start one thread per job. A barrier makes the jobs start simultaneously."""
    barrier = threading.Barrier(len(jobs))
    threads = [threading.Thread(target=lambda job=job: (barrier.wait(), job()), daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    return threads


def join(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join(PATIENCE_SECONDS)
        assert not thread.is_alive(), f"{thread.name} does not stop"


def is_unsafe(frame: FrameType) -> bool:
    """Return whether the frame runs a part of the standard library that is not safe against asynchronous exceptions.

    `socketpair` detaches each descriptor from one object before it gives it to another, and leaks it in between.
    """
    return frame.f_globals is vars(threading) or frame.f_code is socket.socketpair.__code__


def background_threads() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if each.name == "madkv"]


class Run:
    """The client for one seed, and the state that its threads share."""

    def __init__(self, address: str, seed: int) -> None:
        self.store = BlockingClient(address, notice=lambda line: None)
        self.seed = seed
        self.prefix = b"stress/%d/%d/" % (os.getpid(), seed)
        self.closes_started = self.closes_done = 0
        self.adds_started: list[None] = []
        self.adds_done: list[int] = []
        self.holder: Any = None

    def close(self) -> None:
        self.closes_started += 1
        self.store.close()
        self.closes_done += 1


class Worker:
    """Issues one thread's calls, on its own keys and on the shared counter and lock."""

    def __init__(self, run: Run, name: str) -> None:
        self.run, self.store = run, run.store
        self.rng = random.Random(f"{run.seed} {name}")
        self.prefix = run.prefix + name.encode() + b"/"
        self.model: dict[bytes, bytes] = {}
        self.calls = [getattr(self, name) for name in dir(self) if name.startswith("call_")]

    def work(self, calls: int = CALLS) -> None:
        for _ in range(calls):
            if not self.attempt(self.rng.choice(self.calls)):
                self.reset()

    def attempt(self, call: Callable[[bytes, bytes], None]) -> bool:
        """Make a call, and return whether it completed. Only a concurrent `close` may abort it."""
        closes = self.run.closes_done
        try:
            call(self.prefix + b"%d" % self.rng.randrange(4), self.rng.randbytes(8))
        except Abandoned, LockLost, LeaseLost:
            if self.run.closes_started == closes:
                raise
            return False
        return True

    def reset(self) -> None:
        """Restore a known state. If an aborted write took effect later, the model check would detect it."""
        while not self.attempt(self.call_delete_range):
            pass

    def call_get(self, key: bytes, value: bytes) -> None:
        assert self.store.get(key) == self.model.get(key)
        assert self.store.get_many([key, self.prefix]) == {key: self.model.get(key), self.prefix: None}

    def call_put(self, key: bytes, value: bytes) -> None:
        assert self.store.put(key, value, self.rng.choice([None, TTL_SECONDS])) == (key in self.model)
        self.model[key] = value

    def call_swap(self, key: bytes, value: bytes) -> None:
        assert self.store.swap(key, value) == self.model.get(key)
        assert not self.store.compare_and_swap(key, None, b"")
        assert self.store.compare_and_swap(key, value, value[::-1])
        self.model[key] = value[::-1]

    def call_delete(self, key: bytes, value: bytes) -> None:
        assert self.store.delete(key) == (self.model.pop(key, None) is not None)

    def call_delete_range(self, key: bytes, value: bytes) -> None:
        self.store.delete_range(prefix=self.prefix)
        self.model.clear()

    def call_scan(self, key: bytes, value: bytes) -> None:
        assert self.store.scan(self.prefix, self.prefix + b"~") == sorted(self.model.items())
        assert dict(self.store.pairs(prefix=self.prefix)) == self.model

    def call_add(self, key: bytes, value: bytes) -> None:
        self.run.adds_started.append(None)
        self.run.adds_done.append(self.store.add(self.run.prefix + b"counter"))

    def call_transact(self, key: bytes, value: bytes) -> None:
        def swap(txn: Any) -> Any:
            txn.put(key + b"+", value)
            return txn.get(key), self.store.get(key)

        assert self.store.transact(swap) == (self.model.get(key),) * 2
        self.model[key + b"+"] = value
        with suppress(StopIteration):
            self.store.transact(lambda txn: next(iter(txn.scan(b"z", b"a"))))
            raise AssertionError("the function's exception was lost")

    def call_lock(self, key: bytes, value: bytes) -> None:
        with self.store.lock(self.run.prefix + b"locks/shared", TTL_SECONDS, value) as lock:
            last = self.run.holder
            if lock.is_held:
                assert last is None or last.token > lock.token or not last.is_held, "two holders"
                self.run.holder = lock
            holder = self.store.lock_holder(lock.name)
            lock.check()
            assert holder == (lock.token, value)

    def call_lease(self, key: bytes, value: bytes) -> None:
        key = self.run.prefix + b"locks/" + value
        with self.rng.choice([self.store.lease, partial(self.store.semaphore, key + b"s", 2)])(TTL_SECONDS) as lease:
            lease.put(key, value)
            found = self.store.get(key)
            lease.check()
            assert found == value

    def call_watch(self, key: bytes, value: bytes) -> None:
        assert dict(next(self.store.watch(prefix=self.prefix).together())[1:]) == self.model  # type: ignore[arg-type]

    def call_live_copy(self, key: bytes, value: bytes) -> None:
        with self.store.live_copy(prefix=self.prefix) as copy:
            assert copy.pairs == self.model


class Interrupted(Worker):
    """Issues the main thread's calls, which a signal handler interrupts at random points."""

    raised: BaseException | None = None
    is_armed = False

    def handle(self, number: int, frame: FrameType | None) -> None:
        if not self.is_armed or any(is_unsafe(each) for each, _ in traceback.walk_stack(frame)):
            return
        self.is_armed = False
        if self.rng.random() < 0.2:
            with suppress(InUse, Abandoned):
                assert self.store.get(self.prefix) is None
        else:
            self.raised = self.rng.choice([Exit, Alarm])()
            raise self.raised

    def unraisable(self, event: Any) -> None:
        if event.exc_value is not self.raised:
            fail("".join(traceback.format_exception(event.exc_value)))
        self.raised = None  # Python ignores exceptions in finalisers

    def interrupt(self, call: Callable[[bytes, bytes], None]) -> None:
        self.raised = None
        try:
            self.is_armed = True
            signal.setitimer(signal.ITIMER_REAL, 1e-5 * 1000 ** self.rng.random())
            is_done = self.attempt(call)
            self.is_armed = False
        except Exit, Alarm:
            is_done = False
        else:
            assert self.raised is None, f"{self.raised!r} was lost in {call.__name__}"
        self.raised = None
        if not is_done:
            self.reset()

    def exit_in_a_conflicting_transaction(self) -> None:
        def function(txn: Any) -> None:
            if txn.get(self.prefix) is None:
                self.store.put(self.prefix, b"")
                signal.raise_signal(signal.SIGUSR1)

        signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
        with suppress(SystemExit):
            self.store.transact(function)
            raise AssertionError("SystemExit was lost")
        self.reset()


def fork(run: Run) -> int:
    """Fork a child whose threads start using the client at the same moment."""
    if child := os.fork():
        return child
    try:
        faulthandler.dump_traceback_later(4 * PATIENCE_SECONDS, exit=True)
        run.prefix += b"child%d/" % os.getpid()
        run.holder, run.closes_started = None, run.closes_done
        held = acquire_together(run)
        join(in_threads(*(partial(Worker(run, str(number)).work, 3) for number in range(3))))
        run.store.close()
        assert not any(lock.is_held for lock in held), "a lock is left in the child"
    except BaseException:
        fail(traceback.format_exc())
    os._exit(0)


def acquire_together(run: Run) -> list[Any]:
    held = [run.store.lock(run.prefix + b"locks/%d" % number, TTL_SECONDS) for number in range(THREADS)]
    join(in_threads(*(lock.acquire for lock in held)))
    assert len(background_threads()) == 1, "several background threads"
    return held


def follow(run: Run, started: threading.Event) -> None:
    with suppress(Abandoned):
        for _ in run.store.watch(prefix=run.prefix + b"silent"):
            started.set()


def stress(address: str, seed: int, is_secure: bool) -> None:
    run, rng = Run(address, seed), random.Random(seed)
    main = Interrupted(run, "main")
    signal.signal(signal.SIGALRM, main.handle)
    sys.unraisablehook = main.unraisable
    process_state.CLOSE_SECONDS_MAX = rng.choice([0, PATIENCE_SECONDS])  # with 0, `close` aborts other threads' calls

    for _ in range(8):  # after each `close`, the threads race to start a new background thread
        acquire_together(run)
        run.close()
    held, started = acquire_together(run), threading.Event()
    watchers = in_threads(partial(follow, run, started))
    assert started.wait(PATIENCE_SECONDS)
    with run.store.lock(run.prefix + b"locks/outer", TTL_SECONDS) as outer:
        with run.store:
            main.work(3)
        assert outer.is_held and all(lock.is_held for lock in held), "an inner block has released a lock"
    main.exit_in_a_conflicting_transaction()
    children = [fork(run)]

    def close_now_and_then() -> None:
        closer = Worker(run, "closer")
        for _ in range(3):
            closer.work(CALLS // 4)
            run.close()

    workers = in_threads(close_now_and_then, *(Worker(run, str(number)).work for number in range(THREADS)))
    for number in range(2 * CALLS):
        main.interrupt(rng.choice(main.calls))
        if number == CALLS // 2 and not is_secure:  # OpenSSL's internal locks are not fork-safe
            children.append(fork(run))
    join(workers + watchers)
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children), "a child has failed"

    total = int(run.store.get(run.prefix + b"counter") or 0)
    assert len(set(run.adds_done)) == len(run.adds_done) <= total <= len(run.adds_started), "the counter is wrong"
    run.close()
    join(background_threads())
    gc.collect()  # A signal can interrupt the creation of a Background, whose socket pair is then garbage.
    assert not (left := psutil.Process().net_connections("all")), f"a socket is left: {left}"
    with BlockingClient(address) as other:
        assert list(other.pairs(prefix=run.prefix + b"locks/")) == [], "a lock is left"
        other.delete_range(prefix=run.prefix)


def main() -> None:
    address, first, seeds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    warnings.filterwarnings("ignore", "coroutine|.*fork")  # an interrupted call may not have started its coroutine
    threading.excepthook = lambda event: fail("".join(traceback.format_exception(event.exc_value)))
    inflight.CLOSE_SECONDS_MAX = PATIENCE_SECONDS
    for module in (background, blocking_leases, blocking_watches, leases):
        module.RELEASE_SECONDS_MAX = PATIENCE_SECONDS
    warm_up = Worker(Run(address, -1), "imports")  # a fork during another thread's import would hang the child
    for call in warm_up.calls:
        warm_up.attempt(call)
    warm_up.reset()
    warm_up.run.close()
    gc.freeze()
    sys.setswitchinterval(1e-6)
    for seed in range(first, first + seeds):
        began = time.monotonic()
        try:
            stress(address, seed, "MADKV_TLS_CA" in os.environ)
        except BaseException:
            faulthandler.dump_traceback()
            fail(f"seed {seed}: {traceback.format_exc()}")
        print(f"seed {seed}: ok in {time.monotonic() - began:.1f} s", flush=True)
    # Python restores the default handler as it exits, so an alarm that is still pending would kill the process.
    signal.setitimer(signal.ITIMER_REAL, 0)


if __name__ == "__main__":
    main()
