"""InMemoryStore follows its clock, and leaves nothing behind."""

import gc
import sys

import pytest_twisted
from twisted.application.service import Service
from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults

from madkv import ElectionService, InvalidArgument, TwistedClient
from madkv.contrib.twisted_testing import InMemoryStore
from tests.client.in_memory import OnAClock


class ClockTests(OnAClock):
    def test_a_ttl_follows_the_clock(self):
        self.result(self.store.put("session", "ada", seconds=60))
        self.advance(59.9)
        self.assertEqual(b"ada", self.result(self.store.get("session")))
        self.advance(0.2)
        self.assertIsNone(self.result(self.store.get("session")))

    def test_a_lease_lasts_until_its_client_is_cut_off(self):
        lease = self.result(self.store.lease(10).acquire())
        self.result(lease.put("worker", ""))
        self.advance(100)
        self.server.disconnect(self.store)
        self.advance(6)
        self.assertEqual(1, self.result(self.other.count()))
        self.advance(6)
        self.assertEqual((0, False), (self.result(self.other.count()), lease.is_held))

    def test_a_lock_survives_a_short_outage(self):
        running = self.store.lock("job", seconds=30).run(Deferred)
        self.advance()
        self.server.disconnect(self.store)
        self.advance(15)
        self.server.reconnect(self.store)
        self.advance(60)
        self.assertNoResult(running)

    def test_jobs_keep_their_order_and_wait_for_their_delay(self):
        queue = self.store.queue("jobs")
        self.result(queue.put("late", delay=60))
        for number in range(20):
            self.result(queue.put(str(number)))
        self.assertEqual(list(range(20)), [int(self.result(queue.take())[0].value) for _ in range(20)])
        taking = queue.take()
        self.advance(59.9)
        self.assertNoResult(taking)
        self.advance(0.2)
        self.assertEqual(b"late", self.result(taking)[0].value)

    def test_many_large_calls_and_contended_transactions_complete_without_time_passing(self):
        async def increment(txn):
            txn.put("count", str(int(await txn.get("count") or 0) + 1))

        self.result(gatherResults([self.store.put(f"large/{n}", bytes(1_000_000)) for n in range(40)]))
        self.result(gatherResults([self.store.put(f"small/{n}", "") for n in range(5000)]))
        self.result(gatherResults([store.transact(increment) for store in (self.store, self.other) * 5]))
        self.assertEqual((5041, b"10"), (len(self.result(self.store.scan())), self.result(self.store.get("count"))))

    def test_closing_it_leaves_no_timer_and_pending_work_vanishes_silently(self):
        async def hold(store):
            async with store.lock("block"):
                await Deferred()

        errors = []
        self.patch(sys, "unraisablehook", errors.append)
        store = self.server.client()
        Deferred.fromCoroutine(hold(store))
        for _ in range(2):
            store.lead("leader", lambda lock: Deferred())
            election, child = ElectionService(store, "service"), Service()
            child.stopService = Deferred
            child.setServiceParent(election)
            election.startService()
            store.semaphore("permits", 1, wait=100).run(Deferred)
            store.queue("jobs").take()
            store.watch().each(lambda change: None)
            store.live_copy().start()
            store.transact(lambda txn: Deferred())
            self.advance(1)
        self.server.client().lock("connecting", wait=5).acquire()
        self.server.close()
        self.assertEqual([], self.clock.getDelayedCalls())
        self.doCleanups()
        del election, child, store, self.store, self.other, self.server, self.advance
        gc.collect()
        self.assertEqual(([], []), ([each.object for each in errors], self.clock.getDelayedCalls()))

    def test_only_its_own_clients_can_be_cut_off(self):
        self.assertRaises(InvalidArgument, self.server.disconnect, TwistedClient(self.clock, "127.0.0.1:1"))


@pytest_twisted.ensureDeferred
async def test_it_works_on_the_reactor():
    """A fixture of the suite fails any test that leaves a timer behind."""
    server = InMemoryStore(reactor)
    store = server.client()
    assert await store.lock("job").run(store.add, "count", seconds=60) == 1
    server.close()
