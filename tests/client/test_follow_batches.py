"""The function of `follow` cannot tell which changes have shared a transaction."""

import contextlib
import random
import re

import pytest
from twisted.internet.defer import CancelledError, gatherResults
from twisted.internet.task import LoopingCall, deferLater

from madkv import InvalidArgument, LeaseLost, LockLost
from madkv.client.coordination import following, transactions
from tests import SEED
from tests.client.in_memory import OnAClock

WRITE_BYTES_MAX = 4000
READ_BYTES_MAX = 30_000


class BacklogTestCase(OnAClock):
    def setUp(self):
        super().setUp()
        self.patch(transactions, "TRANSACTION_BYTES_MAX", WRITE_BYTES_MAX)
        self.patch(transactions, "TRANSACTION_READ_BYTES_MAX", READ_BYTES_MAX)

    def add_backlog(self, values):
        """Store the position of a follower that has had its start marker, and then write the keys k000, k001..."""
        self.result(self.other.put("k", ""))
        following = self.store.follow("name", lambda txn, change: None, prefix="k")
        self.advance()
        following.cancel()
        self.error(following, CancelledError)
        for number, value in enumerate(values):
            self.other.put(f"k{number:03}", value)
        self.advance()

    def values(self, prefix):
        return [value for _, value in self.result(self.other.scan(prefix=prefix))]


class SharingTests(BacklogTestCase):
    def follow_pair(self, first, second):
        """Follow two changes that are offered the same transaction, and call one function for each."""
        self.add_backlog(["alone", "first", "second"])
        functions = {b"first": first, b"second": second}
        return self.store.follow("name", lambda txn, change: functions.get(change.value, id)(txn), prefix="k")

    def errors_seen(self, function):
        """Return the errors that a function has caught in a backlog, also in attempts that were not committed."""
        errors = []

        async def handle(txn, change):
            try:
                await function(txn, change.key)
            except BaseException as error:
                errors.append(error)
            txn.put(b"done/" + change.key, "")

        self.add_backlog([""] * 12)
        self.assertPending(self.store.follow("name", handle, prefix="k"))
        self.assertEqual(12, len(self.values("done/")))
        return errors

    def test_each_change_may_append_to_a_prefix_of_its_own(self):
        async def append(txn, key):
            txn.put_next(b"log/" + key, "")
            txn.put_next(b"log/" + key, "")

        self.assertEqual([], self.errors_seen(append))
        self.assertEqual(24, len(self.values("log/")))

    def test_one_change_may_not_append_to_two_prefixes(self):
        async def append(txn, key):
            txn.put_next("log/a", "")
            txn.put_next("log/b", "")

        self.assertEqual({InvalidArgument}, set(map(type, self.errors_seen(append))))
        self.assertEqual((12, 0), (len(self.values("log/a")), len(self.values("log/b"))))

    def test_each_change_may_write_up_to_the_limit(self):
        async def write(txn, key):
            txn.put(b"large/" + key, bytes(WRITE_BYTES_MAX // 3))
            txn.put_next("large/", bytes(WRITE_BYTES_MAX // 3))

        self.assertEqual([], self.errors_seen(write))
        self.assertEqual(24, len(self.values("large/")))

    def test_each_change_may_read_up_to_the_limit(self):
        async def read(txn, key):
            value, pairs = await gatherResults([txn.get(b"a/" + key), txn.scan(prefix=b"b/" + key)], consumeErrors=True)
            assert pairs == [(b"b/" + key, value)]

        for number in range(12):
            self.other.put_many({f"{kind}/k{number:03}": bytes(READ_BYTES_MAX // 3) for kind in "ab"})
        self.assertEqual([], self.errors_seen(read))

    def test_the_ttl_of_an_earlier_change_has_a_deadline(self):
        async def read(txn):
            txn.put("result", str((await txn.key_info("session")).deadline is not None))

        self.assertPending(self.follow_pair(lambda txn: txn.put("session", "", seconds=60), read))
        self.assertEqual([b"True"], self.values("result"))

    def test_a_key_that_an_earlier_change_has_deleted_has_no_lease_to_keep(self):
        self.result(self.other.put("session", "", seconds=60))
        following = self.follow_pair(lambda txn: txn.delete("session"), lambda txn: txn.put("session", "", None, True))
        self.error(following, LeaseLost)
        self.assertEqual([], self.values("session"))

    def test_a_later_write_does_not_hide_a_lost_lease(self):
        following = self.follow_pair(lambda txn: txn.put("gone", "", keep_lease=True), lambda txn: txn.delete("gone"))
        self.error(following, LeaseLost)

    def test_a_lock_that_an_earlier_change_has_deleted_fails_its_check(self):
        lock = self.result(self.store.lock("lock").acquire())
        self.error(self.follow_pair(lambda txn: txn.delete("lock"), lambda txn: txn.check(lock)), LockLost)

    def test_each_holder_of_a_lock_is_checked(self):
        old = self.result(self.store.lock("lock").acquire())
        self.result(self.other.delete("lock"))
        new = self.result(self.other.lock("lock").acquire())
        self.error(self.follow_pair(lambda txn: txn.check(new), lambda txn: txn.check(old)), LockLost)

    def test_the_function_gets_its_own_writes_to_the_range_one_by_one_and_in_order(self):
        def handle(txn, change):
            if change.value in (b"1", b"2", b"3"):
                txn.put("kecho", b"put" + change.value)
            elif change.value == b"4":
                txn.put_next("knext/", "next")
            elif change.value:
                txn.put(b"seen/%019d" % change.version, change.value)

        self.add_backlog(["", "1", "2", "", "3", "4"])
        self.assertPending(self.store.follow("name", handle, prefix="k"))
        self.assertEqual([b"put1", b"put2", b"put3", b"next"], self.values("seen/"))


class BatchSizeTests(BacklogTestCase):
    def follow_slowly(self, seconds, store=None):
        """Follow with a function that reads a price, and takes time. Return the transaction of each call."""
        calls = []

        async def handle(txn, change):
            calls.append(txn)
            await txn.get("price")
            await deferLater(self.clock, seconds(change))
            txn.put("last", change.key)

        (store or self.store).follow("name", handle, prefix="k")
        return calls

    def keep_price_busy(self):
        writer = LoopingCall(self.other.add, "price")
        writer.clock = self.clock
        writer.start(0.1)

    def test_batches_double_and_a_backlog_needs_no_second_call(self):
        self.add_backlog([""] * 63)
        calls = self.follow_slowly(lambda change: 0)
        self.advance()
        self.assertEqual([1, 2, 4, 8, 16, 32], [calls.count(txn) for txn in dict.fromkeys(calls)])

    def test_a_busy_key_does_not_delay_the_first_commit(self):
        self.add_backlog([""] * 100)
        self.keep_price_busy()
        self.follow_slowly(lambda change: 0.2)
        self.advance(1)
        self.assertNotEqual([], self.values("last"))

    def test_a_busy_key_does_not_stall_batches_that_have_grown(self):
        self.add_backlog([""] * 63 + ["slow"] * 64)
        self.follow_slowly(lambda change: 0.2 if change.value else 0)
        self.advance()
        self.keep_price_busy()
        self.advance(2)
        self.assertGreater(self.values("last"), [b"k062"])

    def test_batches_grow_although_each_first_attempt_has_a_conflict(self):
        attempts = []

        async def handle(txn, change):
            await txn.get("price")
            if txn not in attempts:
                attempts.append(txn)
                if len(attempts) % 2:
                    await self.other.add("price")

        self.add_backlog([""] * 63)
        self.store.follow("name", handle, prefix="k")
        self.advance(2)
        self.assertEqual(2 * 6, len(attempts))

    def test_a_batch_stays_within_the_timeout(self):
        self.add_backlog([""] * 30)
        calls = self.follow_slowly(lambda change: 0.1, self.server.client(timeout=0.5, notice=self.notices.append))
        self.advance(4)
        self.assertEqual((30, []), (len(calls), self.notices))


KEYS = [b"state/a", b"state/b", b"state/c"]
LOGS = [b"log/a/", b"log/b/"]


async def run_operation(txn, choose, lease):
    """Call one method of the transaction, and return its result without the numbers that differ between stores."""
    key = choose(KEYS)
    value = choose([b"x", b"y", bytes(WRITE_BYTES_MAX // 6)])
    bounds = {"prefix": choose([b"state/", *LOGS]), "limit": choose([None, 1, 2]), "reverse": choose([False, True])}
    match choose(["put", "put", "delete", "put_next", "expire", "get", "exists", "version", "info", "scan", "keys"]):
        case "put":
            txn.put(key, value, **choose([{}, {}, {"seconds": 3600}, {"lease": lease}, {"keep_lease": True}]))
        case "delete":
            txn.delete(key)
        case "put_next":
            txn.put_next(choose(LOGS), value[:1])
        case "expire":
            return await txn.expire(key, choose([None, 3600]))
        case "get":
            return [len(found or b"") for found in (await txn.get_many(KEYS)).values()]
        case "exists":
            return await txn.exists(key)
        case "version":
            version = b"%d" % (await txn.get_versioned(key))[1]
            is_unchanged = await txn.get(b"version/" + key) == version
            txn.put(b"version/" + key, version)
            return is_unchanged
        case "info":
            info = await txn.key_info(key)
            return info.exists, info.is_leased, info.deadline is None, await txn.seconds_left(key) is None
        case "scan":
            return [found[:1] for _, found in await txn.scan(**bounds)]
        case "keys":
            return len(await txn.keys(**bounds))
    return None


class HistoryTests(BacklogTestCase):
    def outcome(self, history, batch_changes_max, traffic_chance):
        """Follow a history in a new store. Return what each change has seen or failed with, and the final state."""
        self.setUp()
        self.patch(following, "BATCH_CHANGES_MAX", batch_changes_max)
        lease = self.result(self.store.lease(600).acquire())
        traffic = random.Random(SEED)

        async def handle(txn, change):
            await txn.get("busy")
            if traffic.random() < traffic_chance:
                self.other.add(traffic.choice(["busy", "unrelated"]))
            choose = random.Random(change.value).choice
            seen = []
            for _ in range(3):
                with contextlib.suppress(InvalidArgument):
                    seen.append(await run_operation(txn, choose, lease))
            txn.put(b"seen/" + change.key, repr(seen))

        self.add_backlog(history)
        skipped = []
        while True:
            follower = self.store.follow("name", handle, prefix="k")
            self.advance(3)
            if not follower.called:
                break
            [note] = self.error(follower, LeaseLost).__notes__
            skipped.append(re.search(r" of (k\d+)", note)[1])
            self.result(self.other.put("name", note.split()[-1]))
        seen = self.values("seen/")
        self.assertEqual(len(history), len(seen) + len(skipped))
        return seen, skipped, [self.values(prefix) for prefix in ("state/", *LOGS)]

    @pytest.mark.gate
    def test_a_history_gives_the_same_results_with_any_batch_size_and_traffic(self):
        history = [f"{SEED} {number}" for number in range(80)]
        alone = self.outcome(history, batch_changes_max=1, traffic_chance=0)
        self.assertEqual(alone, self.outcome(history, batch_changes_max=100, traffic_chance=0))
        self.assertEqual(alone, self.outcome(history, batch_changes_max=3, traffic_chance=0.2))
