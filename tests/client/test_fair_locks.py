"""The waiters for a lock are served in order, and each hand-over costs the same, however many wait."""

from unittest import mock

import pytest
import pytest_twisted
from twisted.internet.defer import CancelledError, gatherResults
from twisted.internet.task import deferLater

from madkv import LockTaken
from madkv.limits import KEY_BYTES_MAX
from madkv.wire.pending_calls import Caller
from tests.client.cluster_in_process import ClientOf, Cluster
from tests.client.in_memory import OnAClock


class QueueTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.holder = self.result(self.other.lock("job", value="first").acquire())
        self.order = []

    def wait(self, number, store=None, hold_seconds=0, **options):
        def work():
            self.order.append(number)
            return deferLater(self.clock, hold_seconds)

        waiting = (store or self.server.client(notice=self.notices.append)).lock("job", **options).run(work)
        self.advance()
        return waiting

    def test_waiters_are_served_in_order_and_leave_nothing_behind(self):
        waiting = [self.wait(number, hold_seconds=1) for number in range(10)]
        self.advance(30)
        self.holder.release()
        self.advance(0.5)
        waiting.append(self.wait(10, self.other))
        self.advance(10)
        self.result(gatherResults(waiting))
        self.assertEqual((list(range(11)), [], []), (self.order, self.result(self.other.scan()), self.notices))

    def test_a_holder_that_asks_again_goes_to_the_back(self):
        self.wait("patient")
        self.holder.release().addCallback(lambda _: self.other.lock("job").run(self.order.append, "greedy"))
        self.advance()
        self.assertEqual(["patient", "greedy"], self.order)

    def test_a_hand_over_takes_as_many_requests_in_a_long_queue_as_in_a_short_one(self):
        def requests_of_a_hand_over():
            with mock.patch.object(Caller, "sent", autospec=True, side_effect=Caller.sent) as sent:
                self.advance(0.01)
            return sent.call_count

        for number in range(60):
            self.wait(number, self.store, hold_seconds=0.01, seconds=3600)
        self.result(self.holder.release())
        self.advance(0.005)
        (requests,) = {requests_of_a_hand_over() for _ in range(50)}
        self.assertIn(requests, range(1, 8))

    def test_a_waiter_that_gives_up_or_closes_leaves_at_once(self):
        timed, cancelled, closed = self.wait(0, wait=0.25), self.wait(1), self.wait(2, self.store)
        last = self.wait(3)
        self.advance(0.25)
        self.assertEqual("the lock job is taken: first", str(self.error(timed, LockTaken)))
        cancelled.cancel()
        self.error(cancelled, CancelledError)
        self.store.close()
        self.error(closed, Exception)
        self.holder.release()
        self.result(last)

    def test_a_waiter_far_back_names_the_holder(self):
        self.wait(0), self.wait(1)
        late = self.wait(2, wait=1.5)
        self.advance(1.5)
        self.assertEqual("the lock job is taken: first", str(self.error(late, LockTaken)))

    def test_a_short_wait_gets_the_lock_as_soon_as_it_is_free(self):
        waiting = self.wait(0, wait=0.9)
        self.advance(0.1)
        self.holder.release()
        self.result(waiting)

    def test_a_waiter_that_is_cut_off_delays_the_others_by_its_ttl_and_then_queues_again(self):
        lost, second = self.wait(0, self.store, seconds=3), self.wait(1, hold_seconds=20)
        self.server.disconnect(self.store)
        self.holder.release()
        self.advance(3.5)
        self.assertEqual([1], self.order)
        self.server.reconnect(self.store)
        self.advance(21)
        self.result(gatherResults([lost, second]))
        self.assertEqual([], [line for line in self.notices if "job was lost" in line])

    def test_a_refusal_behind_a_dead_waiter_does_not_claim_a_holder(self):
        self.wait(0, self.store)
        self.server.disconnect(self.store)
        self.holder.release()
        late = self.wait(1, wait=1)
        self.advance(1)
        self.assertIn("the lock job is free, but an earlier waiter", str(self.error(late, LockTaken)))

    def test_deleting_the_key_of_a_holder_that_has_waited_breaks_its_lock(self):
        self.wait(0, hold_seconds=1000, seconds=3600).addErrback(lambda _: None)
        self.wait(1)
        self.result(self.holder.release())
        self.result(self.other.delete("job"))
        self.assertEqual([0, 1], self.order)

    def test_a_waiter_whose_ticket_was_deleted_goes_to_the_back(self):
        waiting = [self.wait(number) for number in range(3)]
        self.result(self.other.delete(self.result(self.other.keys().collect())[2]))
        self.holder.release()
        self.result(gatherResults(waiting))
        self.assertEqual([0, 2, 1], self.order)

    def test_the_first_waiter_keeps_its_place_if_a_client_without_a_ticket_overtakes(self):
        async def overtake(txn):
            txn.put("job", "overtaken")

        waiting = [self.wait(number) for number in range(2)]
        self.other.delete("job")
        self.other.transact(overtake)
        self.advance()
        self.assertEqual([], self.order)
        self.other.delete("job")
        self.result(gatherResults(waiting))
        self.assertEqual([0, 1], self.order)

    def test_other_keys_between_a_lock_and_its_tickets_do_not_matter(self):
        others = [b"job\0", b"job\0a", b"job\0b", b"job\0waiter/0000000000000000x", b"job\0waiter/00000000000000000"]
        self.result(self.other.put_many(dict.fromkeys(others, "")))
        waiting = [self.wait(number) for number in range(4)]
        self.holder.release()
        self.result(gatherResults(waiting))
        self.assertEqual([0, 1, 2, 3], self.order)

    def test_a_name_without_room_for_a_ticket_is_a_lock_too(self):
        name = "n" * KEY_BYTES_MAX
        holder = self.result(self.other.lock(name).acquire())
        waiting = self.store.lock(name).acquire()
        self.assertPending(waiting)
        holder.release()
        self.assertGreater(self.result(waiting).token, holder.token)


@pytest.mark.parametrize("split", [b"job\0", b"job\0waiter/1"])
@pytest_twisted.ensureDeferred
async def test_a_lock_whose_tickets_would_be_in_another_partition_takes_none(split):
    async with Cluster([b"", split], [0, 1]) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        tokens = []

        async def work(lock):
            assert await store.keys().collect() == [b"job"]
            tokens.append(lock.token)

        await gatherResults([lock.run(work, lock) for lock in [store.lock("job") for _ in range(4)]])
        assert tokens == sorted(set(tokens))
