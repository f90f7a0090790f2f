"""`follow` and FollowService: each change takes effect in the store exactly once."""

import contextlib
import os
import subprocess
import sys

import pytest
from pytest_twisted import ensureDeferred
from twisted.internet.defer import CancelledError, Deferred, fail, gatherResults
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent

from madkv import Abandoned, ElectionService, FollowService, InvalidArgument, OutOfSpace, TimedOut
from madkv.client.coordination.following import IDLE_POLLS
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.twisted import services
from madkv.limits import VALUE_BYTES_MAX, WATCH_SECONDS_MAX
from tests.client.any_client import KEYS
from tests.client.cluster_in_process import FACES, MANY, ONE, ClientOf, Cluster, failure_of, network
from tests.client.in_memory import OnAClock
from tests.waiting import wait_in_reactor


def log(txn, change):
    txn.put_next("zlog/", b"start" if change.is_start else b"%b=%b" % (change.key, change.value or b""))


class FollowTests(OnAClock):
    def follow(self, function=log, store=None):
        following = (store or self.store).follow("name", function, prefix="k")
        self.advance()
        return following

    def write(self, **values):
        for key, value in values.items():
            self.result(self.other.delete(key) if value is None else self.other.put(key, value))

    def logged(self):
        return b" ".join(value for _, value in self.result(self.other.scan(prefix="zlog/"))).decode()

    def cancel(self, following):
        following.cancel()
        self.error(following, CancelledError)

    def test_a_cancelled_follower_goes_on_where_it_stopped(self):
        self.write(ka="1")
        following = self.follow()
        self.write(kb="2", ka=None)
        self.cancel(following)
        self.write(kb="3", other="4")
        self.result(self.other.expire("kb", 600))
        self.assertEqual("start ka=1 kb=2 ka=", self.logged())
        self.cancel(self.follow())
        self.assertEqual("start ka=1 kb=2 ka= kb=3", self.logged())

    def test_cancelling_the_function_leaves_its_change_for_the_next_call(self):
        self.cancel(self.follow())
        self.write(ka="1", kb="2")
        self.cancel(self.follow(lambda txn, change: (log(txn, change), Deferred())[1]))
        self.assertEqual("start", self.logged())
        self.follow()
        self.assertEqual("start ka=1 kb=2", self.logged())

    def test_two_followers_handle_each_change_once(self):
        followers = [self.follow(), self.follow(store=self.server.client())]
        for number in range(10):
            self.other.put("k", str(number))
            self.advance(number % 2)
        self.advance(1)
        self.cancel(followers[0])
        self.write(k="10")
        self.advance(1)
        self.assertEqual("start " + " ".join(f"k={number}" for number in range(11)), self.logged())

    def test_a_failed_change_is_the_next_one(self):
        def fail_at_c(txn, change):
            log(txn, change)
            if change.key == b"kc":
                raise ValueError

        self.write(ka="1", kb="2", kc="3", kd="4")
        self.error(self.follow(fail_at_c), ValueError)
        self.assertEqual("start ka=1 kb=2", self.logged())
        self.follow()
        self.assertEqual("start ka=1 kb=2 kc=3 kd=4", self.logged())

    def test_changes_do_not_share_a_transaction_beyond_its_limits(self):
        def expand(txn, change):
            if not change.is_start:
                txn.put(b"large/" + change.key, bytes(VALUE_BYTES_MAX // 2))
                txn.put_next(b"own/" + change.key[:2], "")

        self.write(**{f"k{letter}{number}": "" for letter in "ab" for number in range(6)})
        self.assertPending(self.follow(expand))
        self.assertEqual([12, 12], [self.result(self.other.count(prefix=each)) for each in ("large/", "own/")])

    def test_a_backlog_is_handled_beside_a_writer_of_the_same_key(self):
        """The slow function fits into a turn once, but not for all changes together."""

        async def count(txn, change):
            txn.put("total", str(int(await txn.get("total") or 0) + 1))
            await deferLater(self.clock, 0.01)

        self.write(**{f"k{number}": "" for number in range(150)})
        self.follow(count)
        for _ in range(100):
            self.other.add("total", 1000)
            for _ in range(10):
                self.advance(0.01)
        self.assertEqual(151, int(self.result(self.other.get("total"))) % 1000)

    def test_the_function_sees_the_ordered_keys_and_versions_of_earlier_changes(self):
        async def count(txn, change):
            txn.put_next("zlog/", str(len(await txn.keys(prefix="zlog/"))))

        async def chain(txn, change):
            txn.put_next("versions/", str((await txn.get_versioned("last"))[1]))
            txn.put("last", "")

        self.write(ka="", kb="", kc="")
        self.cancel(self.follow(count))
        self.assertEqual("0 1 2 3", self.logged())
        self.write(name=None)
        self.follow(chain)
        self.assertEqual(4, len({value for _, value in self.result(self.other.scan(prefix="versions/"))}))

    def test_a_follower_outlasts_an_outage_and_reports_it_once(self):
        store = self.server.client(timeout=2, notice=self.notices.append)
        following = self.follow(store=store)
        self.server.disconnect(store)
        self.write(ka="1", kb="2")
        self.write(ka="3")
        self.server.force_gap()
        self.advance(30)
        self.server.reconnect(store)
        self.advance(3)
        self.assertNoResult(following)
        self.assertEqual("start ka=3 kb=2", self.logged())
        self.assertEqual(1, sum("the follower" in notice for notice in self.notices))

    def test_all_pairs_follow_a_start_marker(self):
        self.write(ka="1", kb="2")
        self.cancel(self.follow())
        self.write(ka=None)
        self.server.force_gap(forget_deletions=True)
        self.follow()
        self.assertEqual("start ka=1 kb=2 start kb=2", self.logged())

    def test_an_idle_follower_keeps_its_position_recent(self):
        following = self.follow()
        self.write(other="1")
        self.write(other=None)
        before = self.result(self.other.get("name"))
        self.advance((IDLE_POLLS + 1) * WATCH_SECONDS_MAX)
        self.cancel(following)
        self.assertNotEqual(before, self.result(self.other.get("name")))
        self.write(ka="1")
        self.follow()
        self.assertEqual("start ka=1", self.logged())

    def test_a_name_that_holds_no_position_of_the_range_is_refused(self):
        self.cancel(self.follow())
        self.assertIn("another range", str(self.error(self.store.follow("name", log, prefix="j"), InvalidArgument)))
        self.write(name="precious")
        self.assertIn("cannot follow under the name", str(self.error(self.follow(), InvalidArgument)))
        self.assertEqual(b"precious", self.result(self.other.get("name")))

    def test_the_service_logs_a_failure_once_and_tries_again(self):
        failures = [ValueError() for _ in range(3)]

        def flaky(txn, change):
            if change.key and failures:
                raise failures.pop()
            log(txn, change)

        service = FollowService(self.store, "name", flaky, prefix="k")
        service.startService()
        self.advance()
        self.write(ka="1")
        self.advance(5)
        self.assertEqual(1, len(self.flushLoggedErrors(ValueError)))
        self.result(service.stopService())
        self.write(kb="2")
        self.assertEqual("start ka=1", self.logged())

    def test_a_stuck_service_keeps_naming_its_change(self):
        self.patch(services, "REMINDER_SECONDS", 4)
        self.write(ka="bad", kb="worse")
        service = FollowService(self.store, "name", lambda txn, change: int(change.value or 0), prefix="k")
        with capturedLogs() as events:
            service.startService()
            for _ in range(5):
                self.other.add("unrelated")
                self.advance(2)
            lines = [formatEvent(event) for event in events if "log_failure" in event]
            self.assertEqual([True] * 3, ["of ka; to skip it" in line for line in lines])
            self.write(name=lines[0].split()[-1])
            self.advance(1)
        self.assertIn("of kb; to skip it", formatEvent(events[-1]))
        self.assertEqual(4, len(self.flushLoggedErrors(ValueError)))

    def test_a_failure_at_a_start_marker_cannot_be_skipped(self):
        error = ValueError()
        self.write(ka="1")
        for _ in range(2):
            self.error(self.follow(lambda txn, change: fail(error)), ValueError)
        self.assertEqual(["the follower name has failed at a start marker"], error.__notes__)

    def fill_disks(self):
        """Refuse all transactions. Return a function that makes space again."""

        async def refuse(*_):
            raise OutOfSpace("too few replicas have disk space")

        return self.patch(StoreOps, "write", refuse).restore

    def test_a_follower_waits_for_disk_space_and_merges_nothing_that_it_has_received(self):
        following = self.follow()
        make_space = self.fill_disks()
        self.write(ka="1")
        self.write(ka="2")
        self.server.force_gap()
        self.advance(30)
        make_space()
        self.advance(1)
        self.assertNoResult(following)
        self.assertEqual("start ka=1 ka=2", self.logged())
        self.assertEqual(1, sum("disk space" in notice for notice in self.notices))

    def test_an_idle_follower_keeps_watching_while_the_disks_are_full(self):
        following = self.follow()
        make_space = self.fill_disks()
        for _ in range(2):
            self.write(other="1")
            self.write(other=None)
            self.advance((IDLE_POLLS + 1) * WATCH_SECONDS_MAX)
        self.server.force_gap(forget_deletions=True)
        make_space()
        self.write(ka="1")
        self.advance(1)
        self.assertNoResult(following)
        self.assertEqual("start ka=1", self.logged())

    def test_an_outage_is_one_also_if_the_function_wraps_it(self):
        outages = [TimedOut(), OutOfSpace()]

        async def flaky(txn, change):
            if outages:
                await gatherResults([fail(outages.pop())], consumeErrors=True)
            log(txn, change)

        following = self.follow(flaky)
        self.advance(2)
        self.assertNoResult(following)
        self.assertEqual("start", self.logged())

    def test_the_position_is_stored_once_a_catch_up_is_complete(self):
        self.write(ka="1")
        self.cancel(self.follow())
        self.write(other="1")
        self.write(other=None)
        self.server.force_gap()
        before = self.result(self.other.get("name"))
        self.cancel(self.follow())
        after = self.result(self.other.get("name"))
        self.assertNotEqual(before, after)
        self.cancel(self.follow())
        self.assertEqual(after, self.result(self.other.get("name")))

    def stop_in_attempt(self, attempt, then_waits=False):
        """Let a service's function stop it at the first change of a batch. Check that nothing more is handled."""
        calls, stops = [], []

        async def handle(txn, change):
            calls.append(change.key)
            await txn.get("busy")
            log(txn, change)
            if change.key == b"kc" and calls.count(b"kc") < attempt:
                await self.other.add("busy")
            elif change.key == b"kc":
                stops.append(service.stopService())
                if then_waits:
                    with contextlib.suppress(CancelledError):
                        await Deferred()

        self.write(ka="1", kb="2", kc="3", kd="4", ke="5", kf="6")
        service = FollowService(self.store, "name", handle, prefix="k")
        service.startService()
        self.advance(10)
        self.result(*stops)
        self.assertEqual(b"kc", calls[-1])
        self.assertEqual("start ka=1 kb=2", self.logged())

    def test_the_function_can_stop_its_service(self):
        self.stop_in_attempt(1)

    def test_the_function_can_stop_its_service_after_a_conflict(self):
        self.stop_in_attempt(2)

    def test_a_function_that_has_stopped_its_service_is_cancelled(self):
        self.stop_in_attempt(2, then_waits=True)

    def test_a_function_that_catches_its_cancellation_gets_no_further_change(self):
        calls = []

        async def handle(txn, change):
            calls.append(change.key)
            if change.key == b"ka":
                with contextlib.suppress(CancelledError):
                    await Deferred()

        self.write(ka="1", kb="2")
        self.cancel(self.follow(handle))
        self.assertEqual([None, b"ka"], calls)

    def test_the_next_leader_goes_on_from_the_stored_position(self):
        elections = [ElectionService(store, "leader") for store in (self.store, self.other)]
        for election, store in zip(elections, (self.store, self.other), strict=True):
            FollowService(store, "name", log, prefix="k").setServiceParent(election)
            election.startService()
            self.advance()
        for number, election in enumerate(elections):
            self.write(k=str(number))
            self.advance(2)
            self.result(election.stopService())
        self.assertEqual("start k=0 k=1", self.logged())


@FACES
@ensureDeferred
async def test_competing_followers_of_several_partitions_handle_each_change_once(face):
    def log_until_end(txn, change):
        if change.value == b"end":
            raise EOFError
        log(txn, change)

    async with (
        Cluster(*MANY) as cluster,
        ClientOf(face, managers=cluster.managers_text) as one,
        ClientOf(face, managers=cluster.managers_text) as two,
        ClientOf("deferred", managers=cluster.managers_text) as store,
    ):
        await store.put_many(dict.fromkeys(KEYS[::2], "1"))
        followers = [each.follow("y", log_until_end, start="a", end="t") for each in (one, two)]
        for key in KEYS[1::2]:
            await store.put(key, "1")
        async with store.watch(prefix="zlog/") as watch:
            for _ in range(2 + len(KEYS)):
                await anext(watch)
        await store.put("a", "end")
        assert [type(await failure_of(each)) for each in followers] == [EOFError, EOFError]
        logged = [value for _, value in await store.scan(prefix="zlog/")]
        assert [logged[0], *sorted(logged[1:])] == [b"start", *[key + b"=1" for key in KEYS]]


@FACES
@ensureDeferred
async def test_closing_the_client_ends_a_waiting_follower(face):
    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        following = store.follow("name", log, prefix="k")
        [group] = cluster.groups
        await wait_in_reactor(network, lambda: group.watches.waiting and group.pairs.get(b"name"))
        await store.close()
        assert isinstance(await failure_of(following.addTimeout(10, network)), Abandoned)


@pytest.mark.parametrize("face", ["blocking", "asyncio"])
@ensureDeferred
async def test_closing_the_client_ends_a_follower_that_pauses_in_an_outage(face, monkeypatch):
    """A blocking client would reconnect at the follower's next call."""
    monkeypatch.setattr("madkv.client.coordination.following.RETRY_SECONDS_MAX", 0.2)
    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text, timeout=0.05) as store:
        await cluster.groups[0].servers[0].down()
        following = store.follow("name", log, prefix="k")
        await wait_in_reactor(network, lambda: any("the follower" in notice for notice in store.notices))
        await store.close()
        assert isinstance(await failure_of(following.addTimeout(10, network)), Abandoned)


@pytest.mark.slow
@pytest.mark.parametrize("name", [b"-it's a $name", b"caf\xc3\xa9\n\xff1"])
def test_the_command_in_the_error_skips_the_change_once(madkv_store, madkv_address, name):
    def add(txn, change):
        if change.value == b"end":
            raise EOFError
        txn.put("total", str(int(txn.get("total") or 0) + int(change.value or 0)))

    def run(command):
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        environment = {**os.environ, "MADKV_ADDRESS": madkv_address, "PATH": path}
        return subprocess.run(["bash", "-c", command], env=environment, timeout=60).returncode

    madkv_store.put_many({"k1": "1", "k2": "bad", "k3": "2", "k4": "end"})
    with pytest.raises(ValueError, match=r"has failed at version [0-9]+ of k2") as raised:
        madkv_store.follow(name, add, prefix="k")
    command = raised.value.__notes__[0].partition("its store: ")[2]
    assert run(command) == 0
    with pytest.raises(EOFError):
        madkv_store.follow(name, add, prefix="k")
    assert madkv_store.get("total") == b"3"
    assert run(command) == 1


def test_a_blocking_follower_refuses_a_coroutine_function(store):
    async def function(txn, change): ...

    with pytest.raises(InvalidArgument, match="plain function"):
        store.follow("shared.name", function, prefix="shared.k")
