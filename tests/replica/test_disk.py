"""DiskThread: which jobs run on the reactor thread, and which on the disk thread."""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from madkv.replica import disk as disk_module
from madkv.replica.disk import DiskThread

HERE = threading.get_ident


class Reactor:
    """Queues calls from other threads, and runs them on demand."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[..., None], tuple[Any, ...]]] = queue.SimpleQueue()

    def call_from_thread(self, function: Callable[..., None], *arguments: Any) -> None:
        self._calls.put((function, arguments))

    def run_one_call(self) -> None:
        """Wait for a queued call, and run it."""
        function, arguments = self._calls.get(timeout=30)
        function(*arguments)

    @property
    def is_idle(self) -> bool:
        return self._calls.empty()


@pytest.fixture
def reactor() -> Reactor:
    return Reactor()


@pytest.fixture
def disk(reactor: Reactor) -> Iterator[DiskThread]:
    made = DiskThread(reactor.call_from_thread)
    yield made
    made.close()


def test_long_jobs_run_on_the_disk_thread(disk: DiskThread, reactor: Reactor) -> None:
    done: list[tuple[int, int]] = []
    disk.run(HERE, lambda result: done.append((result, HERE())))
    assert done == []
    reactor.run_one_call()
    ((worked_at, notified_at),) = done
    assert worked_at != notified_at == HERE()


def test_short_jobs_run_inline(disk: DiskThread, reactor: Reactor) -> None:
    done: list[int] = []
    disk.run(HERE, done.append, is_short=True)
    assert done == [HERE()] and reactor.is_idle


@pytest.mark.parametrize("is_short", [False, True])
def test_an_exception_is_passed_to_the_callback(disk: DiskThread, reactor: Reactor, is_short: bool) -> None:
    def fail() -> None:
        raise OSError("no space left")

    done: list[Any] = []
    disk.run(fail, done.append, is_short=is_short)
    if not is_short:
        reactor.run_one_call()
    assert str(done[0]) == "no space left"


class Stopwatch:
    """A fake clock for timing jobs: each job takes exactly as long as the test specifies."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, disk: DiskThread, reactor: Reactor) -> None:
        self._disk, self._reactor = disk, reactor
        self._now = 0.0
        monkeypatch.setattr(disk_module, "time", self)

    def monotonic(self) -> float:
        return self._now

    def is_done_by_the_reactor(self, seconds: float) -> bool:
        """Run a short job that takes this long. Return whether it ran on the reactor thread."""
        done: list[int] = []

        def work() -> int:
            self._now += seconds
            return HERE()

        self._disk.run(work, done.append, is_short=True)
        if not done:
            self._reactor.run_one_call()
        return done == [HERE()]


def test_a_stalling_disk_blocks_the_reactor_only_once(
    disk: DiskThread, reactor: Reactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Afterwards jobs stay on the disk thread for a long time, however fast they are and despite further stalls."""
    monkeypatch.setattr(disk_module, "OFFLOADED_JOBS_AFTER_STALL", 100)
    watch = Stopwatch(monkeypatch, disk, reactor)
    assert watch.is_done_by_the_reactor(0.0005)
    assert watch.is_done_by_the_reactor(3.0)
    assert [watch.is_done_by_the_reactor(each) for each in (0.0005, 3.0, *[0.0005] * 99)] == [False] * 101
    for _ in range(100):  # until the moving average has decayed
        watch.is_done_by_the_reactor(0.0005)
    assert watch.is_done_by_the_reactor(0.0005)


def test_a_consistently_slow_disk_does_not_block_the_reactor(
    disk: DiskThread, reactor: Reactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """15 ms per commit is not a stall, but heartbeat replies would wait for every commit."""
    watch = Stopwatch(monkeypatch, disk, reactor)
    by_the_reactor = [watch.is_done_by_the_reactor(0.015) for _ in range(100)]
    assert 1 <= sum(by_the_reactor) <= 5 and not any(by_the_reactor[5:])
    for _ in range(50):
        watch.is_done_by_the_reactor(0.0005)
    assert watch.is_done_by_the_reactor(0.0005), "the disk is fast again"


def test_close_waits_for_the_running_job(reactor: Reactor) -> None:
    made = DiskThread(reactor.call_from_thread)
    finished: list[bool] = []
    # Keep the job running until `close` is called. If it finished earlier, the test would merely be weaker.
    made.run(lambda: time.sleep(0.05) or finished.append(True), lambda result: None)  # type: ignore[func-returns-value]
    made.close()
    assert finished == [True]
