"""An elected process that watches keys misses no change, and does no work without its lock."""

import asyncio
import contextlib
import gc
import time

import pytest
from twisted.application.service import MultiService
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent

from madkv import (
    AsyncClient,
    ElectionService,
    InUse,
    InvalidArgument,
    LeaseLost,
    LockLost,
    RegistrationService,
    TimedOut,
    WatchService,
)
from madkv.client.asyncio import leases
from tests.client.in_memory import OnAClock


class EachTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.result(self.other.put_many({"a": "", "b": ""}))
        self.watch = self.store.watch()

    def resumes_with(self, function, stop=lambda each: None):
        """Run `each` with a function for the key `a`. Return the keys that a later call delivers."""
        each = self.watch.each(lambda change: change.key == b"a" and function())
        self.advance()
        stop(each)
        self.error(each, Exception)
        return [change.key for change in self.result(self.watch.news())]

    def test_a_cancelled_function_gets_its_item_again(self):
        self.assertEqual([b"a", b"b"], self.resumes_with(Deferred, lambda each: each.cancel()))

    def test_so_does_one_that_catches_the_cancellation(self):
        def function():
            return Deferred().addErrback(lambda failure: None)

        self.assertEqual([b"a", b"b"], self.resumes_with(function, lambda each: each.cancel()))

    def test_so_does_one_whose_outage_is_wrapped(self):
        call = Deferred()
        keys = self.resumes_with(lambda: gatherResults([call], consumeErrors=True), lambda _: call.errback(TimedOut()))
        self.assertEqual([b"a", b"b"], keys)

    def test_its_own_error_skips_the_item(self):
        self.assertEqual([b"b"], self.resumes_with(lambda: 1 / 0))

    def test_a_generator_function_is_refused(self):
        def steps(change):
            yield

        self.assertIn("generator", str(self.error(self.watch.each(steps), InvalidArgument)))
        self.assertRaises(InvalidArgument, WatchService, self.watch, steps)

    def test_no_item_is_delivered_again_before_a_start_marker(self):
        def restart_and_cancel(each):
            self.watch._watched.restart()
            each.cancel()

        self.assertEqual([None, b"a", b"b"], self.resumes_with(Deferred, restart_and_cancel))


class ServiceTests(OnAClock):
    def elected(self, store, function):
        election, group = ElectionService(store, "leader", 3), MultiService()
        WatchService(store.watch(prefix="jobs/"), function).setServiceParent(group)
        group.setServiceParent(election)
        election.startService()
        self.addCleanup(election.stopService)
        self.advance()
        return election

    def test_each_term_begins_with_the_current_pairs(self):
        seen = []
        self.elected(self.store, seen.append)
        self.server.disconnect(self.store)
        self.advance(10)
        for value in "run", "cancel":
            self.result(self.other.put("jobs/1", value))
        self.server.reconnect(self.store)
        self.advance(10)
        self.assertEqual([(None, None), (None, None), (b"jobs/1", b"cancel")], seen)

    def test_a_function_that_mistakes_its_cancellation_stops_with_the_term(self):
        async def stubborn(change):
            while True:
                await Deferred().addErrback(lambda failure: attempts.append(None))
                await deferLater(self.clock, 0.01)

        attempts = []
        election = self.elected(self.store, stubborn)
        self.server.disconnect(self.store)
        self.advance(3 + 5 + 1)
        self.assertIsNone(election.lock)
        self.assertEqual(2, len(attempts))

    def test_an_outage_of_the_function_is_logged_once_and_costs_no_change(self):
        store = self.server.client(timeout=2, notice=self.notices.append)

        def copy(change):
            return change.key and deferLater(self.clock, 1, store.put, b"done/" + change.key, "")

        service = WatchService(store.watch(prefix="jobs/"), copy)
        service.startService()
        self.addCleanup(service.stopService)
        self.result(self.other.put("jobs/1", ""))
        with capturedLogs() as events:
            self.server.disconnect(store)
            self.advance(60)
        self.server.reconnect(store)
        self.advance(10)
        self.assertEqual(b"", self.result(self.other.get("done/jobs/1")))
        self.assertEqual(1, sum("a watch continues after TimedOut" in formatEvent(each) for each in events))

    def test_a_started_service_needs_no_reference(self):
        RegistrationService(self.store, "workers/1", "up", 3).startService()
        self.advance()
        gc.collect()
        self.advance(10)
        self.assertEqual(b"up", self.result(self.other.get("workers/1")))


class LeaderTests(OnAClock):
    def test_a_function_that_mistakes_its_cancellation_is_cancelled_repeatedly(self):
        async def poll():
            while True:
                await Deferred().addErrback(lambda failure: None)  # as Agent reports ResponseNeverReceived
                await deferLater(self.clock, 0.01)

        running = self.store.lock("job", 3).run(poll)
        self.advance()
        self.other.delete("job")
        self.advance(5)
        self.assertNoResult(running)
        self.advance(2)
        self.error(running, LockLost)
        self.assertEqual(1, sum("is now cancelled repeatedly" in line for line in self.notices))

    def lead_once_with(self, error):
        errors = [error]

        def serve(lock):
            if errors:
                raise errors.pop()
            return "again"

        return self.store.lead("leader", serve)

    def test_lead_outlasts_a_wrapped_outage_and_says_so_once(self):
        error = ExceptionGroup("", [TimedOut("first"), ExceptionGroup("", [LockLost("second")])])
        self.assertEqual("again", self.result(self.lead_once_with(error)))
        self.assertEqual(["campaigning for the lock leader again: first"], self.notices)

    def test_lead_outlasts_the_loss_of_its_functions_lease(self):
        self.assertEqual("again", self.result(self.lead_once_with(LeaseLost("the lease was lost"))))

    def test_lead_hides_no_other_error_of_a_group(self):
        self.error(self.lead_once_with(ExceptionGroup("", [TimedOut(), KeyError()])), ExceptionGroup)

    def test_the_loss_of_its_own_lock_is_reported_once(self):
        leading = self.store.lead("leader", lambda lock: Deferred(), 3)
        self.advance()
        self.other.delete("leader")
        self.advance(10)
        self.assertEqual(["the lock leader was lost"], self.notices)
        leading.cancel()
        self.error(leading, CancelledError)

    def test_a_generator_function_is_refused(self):
        def steps(lock):
            yield

        async def stream(lock):
            yield

        for function in steps, stream:
            self.assertIn("generator", str(self.error(self.store.lead("leader", function), InvalidArgument)))

    def test_an_outage_is_reported_once_for_all_connections(self):
        lock = self.result(self.store.lock("leader", 3).acquire())
        self.store.watch().each(lambda change: None).addErrback(lambda failure: None)
        self.advance()
        self.server.disconnect(self.store)
        self.store.get("key").addErrback(lambda failure: None)
        self.advance(30)
        self.assertFalse(lock.is_held)
        self.assertEqual(1, sum(line.startswith("waiting for") for line in self.notices), self.notices)

    def test_a_registration_that_is_written_again_is_reported(self):
        registration = self.result(self.store.registration("workers/1", "up", 3).acquire())
        self.other.delete("workers/1")
        self.advance(10)
        self.assertEqual(["the registration workers/1 was lost, and has been written again"], self.notices)
        self.assertTrue(registration.is_held)


def test_a_blocking_lock_refuses_a_generator_function(store):
    def steps():
        yield

    with pytest.raises(InvalidArgument, match="generator"):
        store.lock("shared.lock").run(steps)


@pytest.mark.gate
def test_a_loss_cancels_only_the_block_and_does_so_until_it_ends(server, monkeypatch):
    monkeypatch.setattr(leases, "CLEANUP_SECONDS", 0.01)

    async def main():
        async def hold():
            with pytest.raises(LockLost):
                async with lock:
                    entered.set()
                    with pytest.raises(asyncio.CancelledError):
                        await asyncio.Event().wait()
                    for _ in range(5):  # A library reports each cancellation as its own error, and is called again.
                        with contextlib.suppress(asyncio.CancelledError):
                            await asyncio.Event().wait()
                        await asyncio.sleep(0.1)
                    pytest.fail("no cancellation has found the block in its pause")
            return asyncio.current_task().cancelling()

        async with AsyncClient(server.address, notice=lambda line: None) as store:
            lock, entered = store.lock("shared.cancel", 3, on_lost="cancel"), asyncio.Event()
            holder = asyncio.create_task(hold())
            await entered.wait()
            with pytest.raises(InUse):
                await lock.__aenter__()
            await store.delete("shared.cancel")
            return await holder

    assert asyncio.run(main()) == 0


@pytest.mark.gate
@pytest.mark.parametrize("method", ["watch", "pairs"])
def test_a_backlog_leaves_the_event_loop_time_for_renewals(server, method):
    async def main():
        async with AsyncClient(server.address) as store:
            await store.put_many({f"backlog/{number:03}": "" for number in range(100)})
            items, turns = getattr(store, method)(prefix="backlog/"), []
            for _ in range(100):
                await anext(items)
                asyncio.get_running_loop().call_soon(turns.append, None)
                time.sleep(0.002)  # synchronous work
            return len(turns)

    assert asyncio.run(main()) > 90
