"""The `timeout` of the asyncio and Twisted clients, and a blocking watch's limited wait."""

import asyncio
import copy
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.internet.task import deferLater

from madkv import Abandoned, AsyncClient, BlockingClient, InvalidArgument, TimedOut, TwistedClient, WriteTimedOut
from madkv.client.core.inflight import CallsInFlight
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box
from tests.client.cluster_in_process import (
    FACES,
    IN_FLIGHT,
    THREE,
    ClientOf,
    Cluster,
    failure_of,
    network,
    proxy_before,
    result_of,
    run_program,
)
from tests.client.proxy import Fate, Proxy
from tests.processes import ServerProcess, free_address

SECONDS = 0.05


def calls_of(store: Any) -> Any:
    return vars(store).get("_client", store)._calls


async def write_twice(txn: Any) -> None:
    txn.put("a", "1")
    txn.put("z", "1")


WRITES: dict[str, Callable[[Any], Any]] = {
    "put": lambda store: store.put("a", "1"),
    "put with a TTL": lambda store: store.put("a", "1", 60),
    "swap": lambda store: store.swap("a", "1"),
    "delete": lambda store: store.delete("a"),
    "add": lambda store: store.add("a"),
    "compare_and_swap": lambda store: store.compare_and_swap("a", None, "1"),
    "expire": lambda store: store.expire("a", 60),
    "put_many": lambda store: store.put_many({"a": "1", "b": "1"}),
    "delete_range": lambda store: store.delete_range(prefix="a"),
    "transact": lambda store: store.transact(write_twice),
}
OTHERS: dict[str, Callable[[Any], Any]] = {
    "get": lambda store: store.get("a"),
    "get_many": lambda store: store.get_many(["a"]),
    "scan": lambda store: store.scan(),
    "count": lambda store: store.count(),
    "seconds_left": lambda store: store.seconds_left("a"),
    "key_info": lambda store: store.key_info("a"),
    "lock_holder": lambda store: store.lock_holder("a"),
    "pairs": lambda store: anext(store.pairs()),
    "keys": lambda store: anext(store.keys()),
    "watch": lambda store: anext(store.watch()),
    "live_copy": lambda store: store.live_copy().start(),
    "lock": lambda store: store.lock("a").acquire(),
    "semaphore": lambda store: store.semaphore("a", 1).acquire(),
}


@pytest.mark.gate
@IN_FLIGHT
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_every_call_times_out_without_a_store_and_says_that_it_had_no_effect(face: str) -> None:
    address = free_address()

    async def program(store: Any) -> None:
        for name, call in (WRITES | OTHERS).items():
            with pytest.raises(TimedOut, match="no answer in time") as raised:
                await call(store)
            assert raised.type is TimedOut, name
        with pytest.raises(TimedOut, match=f"from {address}: .*(refused|Connect call failed)"):
            await store.get("a")

    async with ClientOf(face, server=address, timeout=timedelta(seconds=SECONDS)) as store:
        await run_program(store, program)


@IN_FLIGHT
@pytest.mark.parametrize("name", WRITES)
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_only_the_write_that_was_sent_has_an_unknown_outcome(face: str, name: str) -> None:
    """The other calls time out at the same moment, on the same client."""
    is_silent = False

    def decide(direction: str, box: Box) -> Fate:
        return Fate.LOSE if is_silent and direction == "reply" else Fate.PASS

    async with Cluster(*THREE) as cluster:
        with proxy_before(cluster, 0, 0, decide):
            cluster.cut(*THREE)
            await cluster.groups[1].servers[0].down()
            async with ClientOf(face, managers=cluster.managers_text, timeout=60) as store:
                await store.transact(write_twice)
                await store.delete("a")
                is_silent = True
                calls_of(store).set_timeout(0.3)
                calls = [store.get("a"), WRITES[name](store), store.put("k", "unsent"), store.get("a")]
                errors = [failure.value for _, failure in await DeferredList(calls, consumeErrors=True)]
                is_silent = False
                cluster.groups[0].servers[0].break_connections()
    assert list(map(type, errors)) == [TimedOut, WriteTimedOut, TimedOut, TimedOut]
    assert str(errors[1]).endswith("the write may have taken effect, or may still do so")


@IN_FLIGHT
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_writes_of_a_lock_time_out_and_the_client_goes_on(face: str) -> None:
    is_silent = False

    def decide(direction: str, box: Box) -> Fate:
        return Fate.LOSE if is_silent and box.get(COMMAND) == codec.WRITE else Fate.PASS

    async def program(store: Any) -> None:
        nonlocal is_silent
        await store.put("a", "1")
        async with store.lock("b") as lock:
            is_silent = True
            store._calls.set_timeout(0.3)
            store._calls.for_locks.set_timeout(0.3)
            lock._ops.timeout = 0.3
            for call in lambda: lock.put("a", "2"), lambda: lock.set_value("2"):
                with pytest.raises(WriteTimedOut):
                    await call()
            is_silent = False
            store._calls.set_timeout(60)
        assert await store.get("a") == b"1"
        network.callFromThread(cluster.groups[0].servers[0].break_connections)

    async with Cluster(*THREE) as cluster:
        with proxy_before(cluster, 0, 0, decide):
            cluster.cut(*THREE)
            async with ClientOf(face, managers=cluster.managers_text, timeout=60) as store:
                await run_program(store, program)


def test_a_write_whose_response_arrives_with_the_timeout_is_not_called_unexecuted(server: ServerProcess) -> None:
    """asyncio cancels the task although its Future has a result, if the task has not been resumed yet."""

    async def main() -> None:
        async with AsyncClient(server.address, timeout=60) as store:
            await store.put("late", "0")
            store._calls.set_timeout(0.3)
            # The write is sent in the next iteration. The loop then stalls until the response and the timer are due.
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, stall)
            server.signal(signal.SIGSTOP)  # Otherwise the response could arrive before the stall.
            with pytest.raises(WriteTimedOut):
                await store.add("late")

    def stall() -> None:
        server.signal(signal.SIGCONT)
        with BlockingClient(server.address) as other:
            assert any(change.value == b"1" for change in other.watch(key="late"))
        time.sleep(0.3)

    asyncio.run(main())


@pytest_twisted.ensureDeferred
async def test_a_twisted_transaction_that_wraps_the_cancellation_still_times_out() -> None:
    async def function(txn: Any) -> None:
        await txn.get("a")
        await txn.get("k")
        await cluster.groups[1].servers[0].down()
        await gatherResults([txn.get("l")], consumeErrors=True)

    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text, timeout=60) as store:
        await store.put_many({"a": "", "k": ""})
        store._calls.set_timeout(0.3)
        assert isinstance(await failure_of(store.transact(function)), TimedOut)


def test_an_asyncio_transaction_keeps_its_own_timeout_error(server: ServerProcess) -> None:
    async def function(txn: Any) -> None:
        raise TimeoutError("of another service")

    with pytest.raises(TimeoutError, match="of another service"):
        asyncio.run(AsyncClient(server.address, timeout=60).transact(function))


@IN_FLIGHT
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_the_timeout_does_not_limit_the_wait_for_a_lock_or_a_change(face: str) -> None:
    async def wait(store: Any) -> None:
        async with store.lock("a"):
            pass

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text, timeout=0.2) as store:
        async with ClientOf("deferred", managers=cluster.managers_text) as other, other.lock("a"):
            waits = [run_program(store, wait), run_program(store, lambda it: anext_of(it.watch(key="z"), 2))]
            running = gatherResults(list(map(Deferred.fromCoroutine, waits)), consumeErrors=True)
            await deferLater(network, 0.5)
            await other.put("z", "1")
        assert (await running)[1] == (b"z", b"1")


async def anext_of(items: Any, count: int) -> Any:
    return [await anext(items) for _ in range(count)][-1]


@pytest.mark.parametrize("client", [AsyncClient, lambda *given, **named: TwistedClient(network, *given, **named)])
def test_the_timeout_is_checked_and_copied_and_none_by_default(client: Any) -> None:
    for timeout in 0, -1, "5", float("nan"):
        with pytest.raises(InvalidArgument, match="timeout must be"):
            client("kv0", timeout=timeout)
    assert copy.copy(client("kv0", timeout=5))._calls.timeout == 5
    assert client("kv0")._calls.timeout is client("kv0", timeout=float("inf"))._calls.timeout is None


# --- A blocking watch's `poll` ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("timeout", [0, timedelta(milliseconds=5)])
def test_short_polls_miss_nothing_and_share_one_long_poll(server: ServerProcess, timeout: Any) -> None:
    watches: list[Box] = []

    def decide(direction: str, box: Box) -> Fate:
        if box.get(COMMAND) in (codec.WATCH, codec.CANCEL_WATCH):
            watches.append(box)
        return Fate.PASS

    def polled() -> Any:
        return next(filter(None, (watch.poll(timeout) for _ in range(20_000))))

    with Proxy(server.host, server.port, decide) as proxy, BlockingClient(proxy.address, timeout=60) as store:
        store.delete("polled")
        watch = store.watch(key="polled")
        assert polled().is_start
        watches.clear()
        assert [watch.poll(timeout) for _ in range(20)] == [None] * 20
        assert len(watches) <= 1
        for value in b"1", b"2", b"3":
            store.put("polled", value)
        assert [polled().value, next(watch).value, polled().value] == [b"1", b"2", b"3"]
        assert watch.poll(timeout) is None
        watch.close()
        store.put("polled", "4")
        assert polled().value == b"4"


@pytest.mark.usefixtures("clock_without_stalls")
def test_polls_that_are_shorter_than_the_clients_timeout_report_an_outage() -> None:
    with BlockingClient(free_address(), timeout=0.3, notice=lambda line: None) as store:
        watch = store.watch()
        with pytest.raises(TimedOut, match="refused"):
            for _ in range(1000):
                assert watch.poll(0.01) is None
        with pytest.raises(InvalidArgument, match="timeout must be 0 or more"):
            watch.poll(-1)


def test_a_watch_proceeds_between_two_polls(server: ServerProcess) -> None:
    """Otherwise a pause that is longer than the client's timeout would look like an outage."""
    is_watching = threading.Event()

    def decide(direction: str, box: Box) -> Fate:
        if box.get(COMMAND) == codec.WATCH and box.get(b"seconds", b"0") != b"0":
            is_watching.set()
        return Fate.PASS

    with Proxy(server.host, server.port, decide) as proxy, BlockingClient(proxy.address, timeout=60) as store:
        store.delete("paused")
        watch = store.watch(key="paused")
        assert next(watch).is_start
        watch.close()
        assert watch.poll(0) is None
        assert is_watching.wait(10)
        store.put("paused", "1")
        assert next(watch).value == b"1"


@pytest.mark.parametrize("closed", ["watch", "client"])
def test_closing_ends_a_poll_of_another_thread(server: ServerProcess, closed: str) -> None:
    with BlockingClient(server.address, timeout=60) as store, ThreadPoolExecutor(1) as thread:
        watch = store.watch(key="polled/never written")
        assert next(watch).is_start
        polling = thread.submit(watch.poll, 60)
        while not wait([polling], 0.05).done:
            (watch if closed == "watch" else store).close()
        assert isinstance(polling.exception(), Abandoned)


@pytest.mark.gate
@FACES
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_the_timeout_of_a_count_applies_to_each_page(face: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pairs, page = dict.fromkeys((b"a", b"i", b"q"), b""), CallsInFlight.page

    async def slow_page(calls: Any, rest: Any) -> Any:
        waiter = calls.driver.waiter()
        calls.driver.call_later(1, lambda: calls.driver.succeed(waiter, None))
        await waiter
        return await page(calls, rest)

    async def program(store: Any) -> None:
        await result_of(store.put_many(pairs))
        monkeypatch.setattr(CallsInFlight, "page", slow_page)
        assert await result_of(store.count()) == len(pairs)

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text, timeout=2.9) as store:
        await run_program(store, program)
