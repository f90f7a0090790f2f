"""Many callers of one lock, semaphore or lease: their cost, and how a program sees them."""

import time
from unittest import mock

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater

from madkv import BlockingClient, InvalidArgument, TimedOut
from madkv.client.connector import connector
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.io.event_loop import Loop
from madkv.wire.pages import PageRange
from madkv.wire.writes import GRANT
from tests.client.in_memory import OnAClock


class BurstTests(OnAClock):
    def pairs_read_by_each(self, new_lock, count):
        pairs, take = 0, PageRange.take

        def counting(asked, response):
            nonlocal pairs
            page = take(asked, response)
            pairs += len(page[0])
            return page

        with mock.patch.object(PageRange, "take", counting):
            self.result(gatherResults([new_lock().run(int) for _ in range(count)]))
        return pairs / count

    @pytest.mark.gate
    def test_the_work_of_a_waiter_does_not_grow_with_the_burst(self):
        for new_lock in lambda: self.store.lock("lock"), lambda: self.store.semaphore("semaphore", 3):
            self.assertLess(self.pairs_read_by_each(new_lock, 300), 2 * self.pairs_read_by_each(new_lock, 50))

    def test_concurrent_puts_share_one_grant(self):
        lease = self.result(self.store.lease().acquire())
        with mock.patch.object(StoreOps, "write", autospec=True, side_effect=StoreOps.write) as write:
            self.result(gatherResults([lease.put(f"k{number}", "") for number in range(1100)]))
        self.assertEqual(1, [call.args[1] for call in write.call_args_list].count(GRANT))
        self.assertEqual(1100, self.result(self.other.count()))


class WaitersTests(OnAClock):
    def values(self, name):
        return [[each.value for each in them] for them in self.result(self.other.lock_waiters(name))]

    def join(self, new_lock, values):
        """Let clients ask one after the other. Return the Deferreds that make them release."""
        releases = []
        for value in values:
            new_lock(value).run(lambda release: release, release := Deferred()).addErrback(lambda failure: None)
            releases.append(release)
            self.advance()
        return releases

    def test_a_lock_shows_its_holder_and_its_waiters_in_order(self):
        self.assertEqual([[], []], self.values("job"))
        first, *_ = self.join(lambda value: self.store.lock("job", value=value), "abc")
        self.assertEqual([[b"a"], [b"b", b"c"]], self.values("job"))
        first.callback(None)
        self.advance()
        self.assertEqual([[b"b"], [b"c"]], self.values("job"))

    def test_a_semaphore_tells_holders_from_waiters(self):
        self.result(self.other.put_many({"pool": "plain", "pool/0": "", "pool/#": "x", f"pool/{1:016}": "some text"}))
        _, second, *_ = self.join(lambda value: self.store.semaphore("pool", 2, value=value), "abcd")
        self.assertEqual([[b"a", b"b"], [b"c", b"d"]], self.values("pool"))
        second.callback(None)
        self.advance()
        self.assertEqual([[b"a", b"c"], [b"d"]], self.values("pool"))

    def test_a_plain_key_is_refused(self):
        self.result(self.other.put("plain", "a value"))
        self.error(self.store.lock_waiters("plain"), InvalidArgument)

    def test_a_transaction_that_times_out_from_conflicts_names_the_key(self):
        async def report(txn):
            await txn.scan(prefix="stock")
            txn.put("report", "")
            await self.other.add("stock")
            await deferLater(self.clock, 0.3)

        running = self.server.client(timeout=3).transact(report)
        self.advance(4)
        self.assertRegex(
            str(self.error(running, TimedOut)), r"timed out after \d+ conflicts?, the last on the key stock"
        )


def test_a_blocking_transaction_that_times_out_from_conflicts_names_the_key(server, other, monkeypatch):
    def report(txn):
        attempts.append(txn.get("shared.stock"))
        txn.put("shared.report", "")
        if len(attempts) == 1:
            other.add("shared.stock")
        else:
            monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 600)

    attempts = []
    with (
        BlockingClient(server.address, timeout=600) as store,
        pytest.raises(TimedOut, match=r"1 conflict.*shared.stock"),
    ):
        store.transact(report)
    monkeypatch.undo()


def test_the_loop_runs_timers_in_order_and_keeps_few_cancelled_ones():
    loop, ran = Loop(connector(None)), []
    for seconds in -1, -3, -2:
        loop.call_later(seconds, lambda seconds=seconds: ran.append(seconds))
    for _ in range(1000):
        loop.call_later(600, print)()
    loop.call_later(0, lambda: loop.succeed(done, None))
    loop.wait(done := loop.waiter())
    assert ran == [-3, -2, -1] and len(loop._due_times) < 200
