"""`lock.run`, `lead`, `watch_holder`, `registration` and the arguments of `transact`, with all three clients."""

import asyncio
import contextlib
import threading

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

from madkv import Abandoned, AsyncClient, InvalidArgument, LockLost
from tests.client.any_client import entered, first
from tests.client.cluster_in_process import FACES, THREE, ClientOf, Cluster, result_of, run_program
from tests.client.in_memory import OnAClock
from tests.waiting import wait_until


async def play(face, program):
    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await run_program(store, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_run_and_transact_pass_their_arguments_on(face):
    async def program(store):
        for guard in store.lock("job"), store.semaphore("permits", 2), store.lease():
            running = guard.run(lambda own, function: (own.is_held, function), guard, function=2)
            assert await result_of(running) == (True, 2)
            with pytest.raises(ZeroDivisionError):
                await result_of(guard.run(divmod, 1, 0))
        assert await result_of(store.count()) == 0
        await result_of(store.transact(lambda txn, key, value: txn.put(key, value), "key", value="value"))
        assert await result_of(store.get("key")) == b"value"

    await play(face, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_lead_campaigns_again_after_a_loss_and_returns_the_first_finished_term(face):
    async def program(store):
        tokens = []

        def serve(lock):
            tokens.append(lock.token)
            return store.delete(lock.name) if len(tokens) < 3 else "finished"

        assert await result_of(store.lead("leader", serve)) == "finished"
        assert tokens == sorted(set(tokens))
        with pytest.raises(ZeroDivisionError):
            await result_of(store.lead("leader", lambda lock: 1 / 0))
        assert await result_of(store.lock_holder("leader")) is None

    await play(face, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_watch_holder_yields_what_lock_holder_would(face):
    async def program(store):
        holders = store.watch_holder("leader")
        assert await first(1, holders) == [None]
        async with entered(store.lock("leader", value="a")) as lock:
            await result_of(lock.set_value("b"))
            assert await first(1, store.watch_holder("leader")) == [await result_of(store.lock_holder("leader"))]
        assert await first(3, holders) == [(lock.token, b"a"), (lock.token, b"b"), None]
        for value in "", "a text that is no lock":
            await result_of(store.put("leader", value))
            with pytest.raises(InvalidArgument, match="is not a lock"):
                await first(1, holders)
        await result_of(store.delete("leader"))
        assert await first(1, holders) == [None]

    await play(face, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_deleted_or_overwritten_registration_returns_with_its_latest_value(face):
    async def program(store):
        changes = store.watch(key="workers/a")
        await first(1, changes)
        async with entered(store.registration("workers/a", "idle", seconds=1)) as registration:
            await result_of(registration.put("workers/a", "busy"))
            with pytest.raises(InvalidArgument, match="holds no other key"):
                await result_of(registration.put("other", ""))
            await result_of(store.delete("workers/a"))
            assert [change.value for change in await first(4, changes)] == [b"idle", b"busy", None, b"busy"]
            await result_of(store.put("workers/a", "permanent"))
            assert [change.value for change in await first(2, changes)] == [b"permanent", b"busy"]
        assert await result_of(store.get("workers/a")) is None

    await play(face, program)


class OutageTests(OnAClock):
    def test_a_registration_returns_after_it_has_expired_and_its_block_ends_without_an_error(self):
        async def register():
            async with registration:
                await leaving

        registration, leaving = self.store.registration("worker", "idle", seconds=3), Deferred()
        block = Deferred.fromCoroutine(register())
        for change, is_listed in (
            (self.server.disconnect, False),
            (self.server.reconnect, True),
            (self.server.disconnect, False),
        ):
            self.advance()
            change(self.store)
            self.advance(5)
            self.assertEqual((is_listed, is_listed), (registration.is_held, self.result(self.other.count()) == 1))
        leaving.callback(None)
        self.advance(10)
        self.result(block)

    def test_closing_the_client_ends_lead(self):
        leading = self.store.lead("leader", lambda lock: Deferred())
        self.assertPending(leading)
        self.result(self.store.close())
        self.error(leading, Abandoned)


def test_a_blocking_function_that_stopped_for_a_lapse_has_not_finished(store):
    def work():
        lock._grants[0].expires_at = 0.0  # as in an outage, after which the store confirms the lease
        wait_until(lambda: lock.is_held)

    lock = store.lock("shared.job", seconds=1)
    with pytest.raises(LockLost):
        lock.run(work)


def test_closing_a_blocking_client_ends_lead(store):
    def serve(lock):
        threading.Thread(target=store.close).start()
        lock.wait_until_lost()

    with pytest.raises(Abandoned):
        store.lead("shared.leader", serve)


def test_a_blocking_client_refuses_a_coroutine_function(store):
    with pytest.raises(InvalidArgument, match="plain function"):
        store.lock("shared.job").run(asyncio.sleep, 0)


def test_a_poll_can_tell_a_timeout_from_a_free_lock(store):
    holders = store.watch_holder("shared.leader")
    assert (holders.poll(30, "silent"), holders.poll(0, "silent")) == (None, "silent")


def test_an_asyncio_function_cannot_swallow_a_cancellation_or_a_loss(server, other):
    async def stubborn(is_waiting):
        is_waiting.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()

    async def pay(txn, is_waiting):
        await stubborn(is_waiting)
        txn.put("shared.paid", "yes")

    async def main():
        async with AsyncClient(server.address) as store:
            for call in (
                lambda event: store.transact(pay, event),
                lambda event: store.lock("shared.job").run(stubborn, event),
                lambda event: store.lead("shared.job", lambda lock: stubborn(event)),
                lambda event: store.watch(prefix="shared.").each(lambda change: stubborn(event)),
            ):
                task = asyncio.create_task(call(is_waiting := asyncio.Event()))
                await is_waiting.wait()
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
            assert await store.keys(prefix="shared.").collect() == []
            task = asyncio.create_task(store.lock("shared.job", 1).run(stubborn, is_waiting := asyncio.Event()))
            await is_waiting.wait()
            await store.delete("shared.job")
            with pytest.raises(LockLost):
                await task

    asyncio.run(main())
