"""Every call of the Twisted client starts at once, returns a Deferred, and stops when it is cancelled."""

import contextlib
import gc
import inspect
import traceback

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred, gatherResults, inlineCallbacks
from twisted.internet.task import deferLater

from madkv import Abandoned, DeferredTransaction, InvalidArgument, LeaseLost, LockLost, TimedOut, TwistedClient
from tests.client.in_memory import OnAClock

ARGUMENTS = {"name": "name", "key": "key", "value": "value", "count": 1}


def public_methods(thing):
    return {
        name: getattr(thing, name)
        for name, each in inspect.getmembers(type(thing), inspect.isfunction)
        if name[0] != "_"
    }


def parts_of(thing):
    """Yield an object, and all objects that its methods create without calling the store."""
    yield thing
    for method in public_methods(thing).values():
        signature = inspect.signature(method)
        is_factory = "Twisted" in str(signature.return_annotation) and "Deferred" not in str(
            signature.return_annotation
        )
        if is_factory or method.__name__ == "together":
            required = [name for name, each in signature.parameters.items() if each.default is each.empty]
            part = method(*(ARGUMENTS[name] for name in required))
            yield from [part] if type(part) is type(thing) else parts_of(part)


class InterfaceTests(OnAClock):
    def test_no_public_method_returns_a_plain_coroutine(self):
        for kind in DeferredTransaction, *map(type, parts_of(self.store)):
            names = [name for name, _ in inspect.getmembers(kind, inspect.iscoroutinefunction) if name[0] != "_"]
            self.assertEqual([], names, kind)

    def test_each_method_of_the_client_returns_a_deferred_or_an_object_of_the_walk(self):
        walked = {type(part).__name__ for part in parts_of(self.store)}
        self.assertEqual(10, len(walked))
        for name, method in public_methods(self.store).items():
            returned = inspect.signature(method).return_annotation
            self.assertIn(returned.__name__, {"Deferred", *walked} - {TwistedClient.__name__}, name)

    def test_calls_run_although_nobody_awaits_them(self):
        lock, lease = self.result(self.store.lock("lock").acquire()), self.result(self.store.lease().acquire())
        lock.release()
        lease.put("worker", "v")
        self.store.queue("jobs").put("job")
        self.advance()
        self.assertIsNone(self.result(self.other.get("lock")))
        self.assertEqual(b"v", self.result(self.other.get("worker")))
        self.assertEqual(1, self.result(self.other.queue("jobs").counts()).ready)

    def test_a_call_can_be_consumed_like_a_deferred_or_a_coroutine(self):
        async def awaiting(call):
            return await call

        @inlineCallbacks
        def yielding(call):
            return (yield call)

        self.result(self.store.put("k", "v"))
        for consume in (
            Deferred.fromCoroutine,
            defer.ensureDeferred,
            lambda call: defer.maybeDeferred(lambda: call),
            lambda call: Deferred.fromCoroutine(awaiting(call)),
            yielding,
        ):
            self.assertEqual([b"k"], self.result(consume(self.store.keys().collect())))
            self.error(consume(self.store.lease().put("k", "v")), LeaseLost)
            waiting = consume(self.store.queue("empty").take())
            self.assertPending(waiting)
            waiting.cancel()
            self.error(waiting, CancelledError)
            self.result(self.store.delete_range(prefix="empty/"))

    def test_a_pending_call_does_not_count_as_called(self):
        self.assertFalse(self.store.lock("job").acquire().called)

    def test_collect_returns_one_page(self):
        self.result(self.store.put_many({"a": "1", "b": "2", "c": "3"}))
        self.assertEqual([(b"c", b"3"), (b"b", b"2")], self.result(self.store.pairs(limit=2, reverse=True).collect()))

    def test_the_refusal_to_cancel_a_block_names_the_remedy(self):
        with self.assertRaisesRegex(InvalidArgument, "`run` method"):
            self.store.lock("job", on_lost="cancel")


class CancellationTests(OnAClock):
    def test_a_cancelled_acquisition_never_takes_the_lock(self):
        for new in (lambda store: store.lock("job"), lambda store: store.semaphore("job", 1)):
            held = self.result(new(self.other).acquire())
            waiting = new(self.store).acquire().addTimeout(1, self.clock)
            self.advance(1)
            self.error(waiting, defer.TimeoutError)
            self.result(held.release())
            self.assertEqual([], self.result(self.other.scan()))

    def test_a_cancelled_take_loses_no_job(self):
        queue = self.store.queue("jobs")
        taking = queue.take()
        self.assertPending(taking)
        taking.cancel()
        self.error(taking, CancelledError)
        self.result(self.other.queue("jobs").put("job"))
        self.assertEqual([b"job"], [job.value for job in self.result(self.other.queue("jobs").take(wait=0))])

    def test_a_cancelled_transaction_neither_retries_nor_commits(self):
        async def wraps(txn):
            attempts.append(await txn.get("read"))
            await gatherResults([deferLater(self.clock, 2)], consumeErrors=True)

        async def catches(txn):
            attempts.append(await txn.get("read"))
            with contextlib.suppress(CancelledError):
                await deferLater(self.clock, 2)

        async def pay(txn, wait):
            await wait(txn)
            txn.put("paid", "yes")

        for wait in wraps, catches:
            for has_conflict in False, True:
                attempts = []
                paying = self.store.transact(pay, wait=wait)
                self.advance(1)
                if has_conflict:
                    self.result(self.other.add("read"))
                paying.cancel()
                self.failureResultOf(paying, CancelledError)
                self.advance(10)
                self.assertEqual((1, None), (len(attempts), self.result(self.other.get("paid"))))

    def test_a_transaction_that_exceeds_the_clients_timeout_does_not_commit(self):
        async def stubborn(txn):
            for _ in range(3):
                with contextlib.suppress(CancelledError):
                    await deferLater(self.clock, 60)
            txn.put("paid", "yes")

        paying = self.server.client(timeout=1).transact(stubborn)
        self.advance(2)
        self.error(paying, TimedOut)
        self.assertIsNone(self.result(self.other.get("paid")))

    def test_a_functions_error_keeps_its_traceback(self):
        async def divide(txn):
            return 1 / 0

        async def frames():
            try:
                await self.store.lock("job").run(divide, None)
            except ZeroDivisionError:
                return traceback.format_exc()

        failure = Deferred.fromCoroutine(frames())
        self.assertIn("in divide", self.result(failure))


class TimeoutTests(OnAClock):
    def test_concurrent_calls_share_a_timer_and_each_times_out_in_its_own_time(self):
        store = self.server.client(timeout=0.5, notice=len)
        self.result(store.put("key", ""))
        timers = len(self.clock.getDelayedCalls())
        calls = gatherResults([call for _ in range(100) for call in (store.get("key"), store.put("key", ""))])
        self.assertLessEqual(len(self.clock.getDelayedCalls()), timers + 3)
        self.result(calls)
        self.server.disconnect(store)
        calls = []
        for _ in range(3):
            calls.append((store.get("key"), store.put("key", "")))
            self.advance(0.1)
        self.advance(0.15)
        for pair in calls:
            for call in pair:
                self.assertNoResult(call)
            self.advance(0.1)
            for call in pair:
                self.error(call, TimedOut)

    def test_a_cancelled_call_has_not_timed_out(self):
        store = self.server.client(timeout=5)
        self.result(store.put("key", ""))
        for call in store.get("key"), store.put("key", ""), store.add("count"):
            call.cancel()
            self.failureResultOf(call, CancelledError)


class RunTests(OnAClock):
    def test_a_loss_cancels_the_function_and_raises_even_if_it_catches_that(self):
        async def work():
            with contextlib.suppress(CancelledError):
                await Deferred()
            return "finished"

        running = self.store.lock("job", seconds=3).run(work)
        self.assertPending(running)
        self.server.disconnect(self.store)
        taking = self.other.lock("job").acquire()
        self.advance(2.999)
        self.assertNoResult(taking)
        self.advance(10)
        self.error(running, LockLost)
        self.result(taking)

    def test_a_function_that_goes_on_after_a_loss_is_reported(self):
        running = self.store.lock("job", seconds=3).run(lambda: Deferred().addErrback(lambda _: Deferred()))
        self.advance()
        self.other.delete("job")
        self.advance(60)
        self.assertIn("the lock job was lost 5 s ago, but its function is still running", self.notices[-1])
        self.error(running, LockLost)

    def test_a_function_that_notices_the_loss_itself_is_cancelled_too(self):
        async def work():
            await self.other.delete("job")
            with contextlib.suppress(LockLost):
                await lock.set_value("new")
            await Deferred()

        lock = self.store.lock("job")
        self.error(lock.run(work), LockLost)

    def test_the_release_waits_for_a_cancelled_function(self):
        async def work():
            try:
                await Deferred()
            finally:
                await deferLater(self.clock, 30)

        running = self.store.lock("job", seconds=3).run(work)
        self.assertPending(running)
        running.cancel()
        self.advance(29)
        self.assertIsNotNone(self.result(self.other.lock_holder("job")))
        self.advance(1)
        self.error(running, CancelledError)
        self.assertIsNone(self.result(self.other.lock_holder("job")))

    def test_closing_the_client_does_not_release_a_lock_under_its_function(self):
        async def work(seconds):
            try:
                await Deferred()
            finally:
                await deferLater(self.clock, seconds)
                holders.append(await self.other.lock_holder("job"))

        for seconds, is_left_to_expire in (0.2, False), (3, True):
            holders, store = [], self.server.client()
            running = store.lock("job", seconds=10).run(work, seconds)
            self.advance()
            closing = store.close()
            self.advance(4)
            self.result(closing)
            self.error(running, Abandoned)
            self.assertIsNotNone(*holders)
            self.assertEqual(is_left_to_expire, self.result(self.other.lock_holder("job")) is not None)

    def test_a_loss_does_not_interrupt_the_cleanup_after_a_cancellation(self):
        async def work():
            try:
                await Deferred()
            finally:
                await deferLater(self.clock, 5, cleaned.append, True)

        cleaned, running = [], self.store.lock("job", seconds=3).run(work)
        self.assertPending(running)
        running.cancel()
        self.other.delete("job")
        self.advance(30)
        self.error(running, CancelledError)
        self.assertTrue(cleaned)

    def test_a_call_that_nobody_references_keeps_its_lock(self):
        self.server.client(notice=self.notices.append).lead("leader", lambda lock: Deferred(), seconds=3)
        self.advance()
        gc.collect()
        self.advance(10)
        self.assertIsNotNone(self.result(self.other.lock_holder("leader")))
        self.assertEqual([], self.notices)

    def test_lead_survives_outages_that_exceed_the_clients_timeout(self):
        async def serve(lock):
            tokens.append(lock.token)
            while len(tokens) < 2:
                await store.get("work")
                await deferLater(self.clock, 0.5)
            return "done"

        tokens, store = [], self.server.client(timeout=1, notice=len)
        self.server.disconnect(store)
        leading = store.lead("leader", serve)
        for _ in range(2):
            self.advance(20)
            self.server.reconnect(store)
            self.advance(3)
            self.server.disconnect(store)
        self.assertEqual("done", self.result(leading))
        self.assertLess(*tokens)


class EachTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.result(self.other.put_many(dict.fromkeys("abc", "")))
        self.watch = self.store.watch()
        self.seen = []

    def test_the_next_item_waits_for_the_functions_result(self):
        self.watch.each(lambda change: deferLater(self.clock, 1, self.seen.append, change.key))
        self.advance(2)
        self.assertEqual([None, b"a"], self.seen)

    def test_another_call_resumes_after_a_failure_without_a_gap(self):
        def fail_at_a(change):
            self.seen.append(change.key)
            assert change.key != b"a"

        self.error(self.watch.each(fail_at_a), AssertionError)
        self.result(self.other.put("d", ""))
        self.assertPending(self.watch.each(fail_at_a))
        self.assertEqual([None, b"a", b"b", b"c", b"d"], self.seen)

    def test_a_function_can_cancel_its_own_call(self):
        running = self.watch.each(lambda change: self.seen.append(change.key) or (change.key and running.cancel()))
        self.error(running, CancelledError)
        self.assertEqual([None, b"a"], self.seen)

    def test_a_function_cannot_swallow_a_cancellation(self):
        def wait(change):
            self.seen.append(change.key)
            return Deferred().addErrback(lambda _: None)

        running = self.watch.each(wait)
        self.assertPending(running)
        running.cancel()
        self.error(running, CancelledError)
        self.assertEqual([None], self.seen)

    def test_closing_the_watch_ends_it(self):
        self.error(self.watch.each(lambda change: self.watch.close()), Abandoned)
