"""A watch goes on after any change's position, over several partitions and pages."""

from contextlib import asynccontextmanager

import pytest
from pytest_twisted import ensureDeferred
from twisted.internet.defer import Deferred

from madkv import InvalidArgument
from tests.client.any_client import KEYS, entered, first, of
from tests.client.cluster_in_process import FACES, MANY, ClientOf, Cluster, run_program
from tests.client.in_memory import OnAClock

START = None, None
ENDS = [b"a~", b"d~", b"m~"]
"""A key in each partition."""


@asynccontextmanager
async def filled(face="deferred"):
    async with Cluster(*MANY) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        for group in cluster.groups:
            group.servers[0].factory.scan_page_pairs = 2
        await store.put_many(dict.fromkeys(KEYS, "old"))
        yield cluster, store


def forget_history(cluster):
    for group in cluster.groups:
        group.fsm.history.clear(group.fsm.last_applied, group.fsm.leases.token)


async def read(watch, count):
    async with entered(watch):
        return await first(count, watch)


async def assert_resumes_after_each(store, changes):
    """Exactly the later changes follow each one. Partitions are not ordered among each other."""
    for at, change in enumerate(changes, 1):
        async with entered(store.watch(after=change.position)) as watch:
            rest = await first(len(changes) - at, watch)
            assert {(*each, each.version) for each in rest} == {(*each, each.version) for each in changes[at:]}
            assert not watch._watched.changes
    async with entered(store.watch(after=changes[-1].position)) as watch:
        await of(store.put_many(dict.fromkeys(ENDS, "")))
        assert sorted(await first(len(ENDS), watch)) == [(key, b"") for key in ENDS]


@FACES
@pytest.mark.parametrize("has_history", [True, False])
@ensureDeferred
async def test_a_watch_resumes_within_its_first_listing(face, has_history):
    async def program(store):
        await assert_resumes_after_each(store, await read(store.watch(), 1 + len(KEYS)))

    async with filled(face) as (cluster, store):
        if not has_history:
            forget_history(cluster)
        await run_program(store, program)


@ensureDeferred
async def test_a_watch_resumes_within_the_first_list_of_together():
    async with filled() as (_, store):
        [listing] = await read(store.watch().together(), 1)
        assert listing == [START, *[(key, b"old") for key in KEYS]]
        await assert_resumes_after_each(store, listing)


def rewrite(txn):
    for key in KEYS[::3]:
        txn.delete(key)
    for key in reversed(KEYS[1::3]):
        txn.put(key, "new")


REWRITTEN = {(key, None) for key in KEYS[::3]} | {(key, b"new") for key in KEYS[1::3]}


async def last_position(store):
    return (await read(store.watch(), 1 + len(KEYS)))[-1].position


@pytest.mark.parametrize("gap", ["none", "before the first read", "after the first read"])
@ensureDeferred
async def test_a_watch_resumes_within_a_transaction_and_within_a_catch_up(gap):
    async with filled() as (cluster, store):
        position = await last_position(store)
        await store.transact(rewrite)
        await store.get_many(KEYS)  # All partitions have committed.
        if gap == "before the first read":
            forget_history(cluster)
        changes = await read(store.watch(after=position), len(REWRITTEN))
        assert set(changes) == REWRITTEN
        assert {change.is_merged for change in changes} == {gap == "before the first read"}
        if gap == "after the first read":
            forget_history(cluster)
            for at, change in enumerate(changes[:-1], 1):
                assert set(await read(store.watch(after=change.position), len(changes) - at)) == set(changes[at:])
        else:
            await assert_resumes_after_each(store, changes)


@ensureDeferred
async def test_a_resumed_listing_reports_changes_to_the_pairs_that_were_read():
    async with filled() as (cluster, store):
        _, *listing = await read(store.watch(), 1 + len(KEYS))
        await store.transact(rewrite)
        forget_history(cluster)
        expected = dict(await store.scan())
        for at, change in enumerate(listing, 1):
            pairs = dict(listing[:at])
            async with store.watch(after=change.position) as watch:
                while pairs != expected:
                    key, value = await anext(watch)
                    assert key is not None and (value is None or value != pairs.get(key))
                    pairs = {key: value for key, value in (pairs | {key: value}).items() if value is not None}


@ensureDeferred
async def test_together_yields_a_catch_up_as_one_list():
    async with filled() as (cluster, store):
        position = await last_position(store)
        await store.transact(rewrite)
        await store.get_many(KEYS)
        forget_history(cluster)
        [changes] = await read(store.watch(after=position).together(), 1)
        assert sorted(changes) == sorted(REWRITTEN)
        await assert_resumes_after_each(store, changes)


class GapTests(OnAClock):
    def take(self, watch, count=1):
        reading = Deferred.fromCoroutine(first(count, watch))
        self.advance(2)
        return self.successResultOf(reading)

    def write_during_gap(self, **options):
        self.result(self.other.put_many({"k/a": "2", "k/same": "1"}))
        self.result(self.other.put("k/a", "3"))
        self.result(self.other.delete("k/b"))
        self.server.force_gap(**options)

    def setUp(self):
        super().setUp()
        self.result(self.other.put_many({"k/a": "1", "k/b": "1", "k/kept": "1", "k/same": "1"}))
        self.watch = self.store.watch(prefix="k/")
        self.position = self.take(self.watch, 5)[-1].position

    def resumed(self):
        return self.store.watch(prefix="k/", after=self.position)

    def test_every_change_has_its_version_and_says_whether_it_is_an_expiry(self):
        version = self.result(self.other.put_if("k/c", "1", version=0, seconds=5))
        self.result(self.other.expire("k/c", 1))
        self.result(self.other.delete("k/a"))
        self.advance(3)
        found = [(*each, each.version, each.is_expired, each.is_merged) for each in self.take(self.resumed(), 4)]
        written = b"k/c", b"1", version, False, False
        self.assertEqual([written, written, (b"k/a", None, 0, False, False), (b"k/c", None, 0, True, False)], found)

    def test_after_a_gap_only_a_watch_with_a_position_merges(self):
        self.write_during_gap()
        merged = self.take(self.resumed(), 3)
        self.assertEqual([(b"k/a", b"3"), (b"k/b", None), (b"k/same", b"1")], merged)
        self.assertTrue(all(change.is_merged for change in merged))
        self.assertEqual([START, (b"k/a", b"3")], self.take(self.watch, 2))

    def test_a_start_marker_follows_once_deletions_are_forgotten(self):
        self.write_during_gap(forget_deletions=True)
        [listing] = self.take(self.resumed().together())
        self.assertEqual([START, (b"k/a", b"3"), (b"k/kept", b"1"), (b"k/same", b"1")], listing)
        self.assertFalse(any(change.is_merged for change in listing))

    def test_a_start_marker_follows_the_position_of_another_store(self):
        position = self.position
        self.setUp()
        self.assertEqual([START, (b"k/a", b"1")], self.take(self.store.watch(prefix="k/", after=position), 2))

    def test_a_position_fits_only_its_range_and_no_diffs(self):
        self.assertRaises(InvalidArgument, self.store.watch, prefix="k", after=self.position)
        self.assertRaises(InvalidArgument, self.resumed().diffs)

    def assert_diffs_after_gap(self, **options):
        diffs = self.watch.diffs({"k/a": "0", "k/b": "1", "k/gone": "0", "k/kept": "1", "k/same": "1"})
        found = self.take(diffs, 2)
        self.write_during_gap(**options)
        found += sorted(self.take(diffs, 2))
        self.assertTrue(all(diff.is_merged for diff in found))
        self.result(self.other.put("k/same", "1"))
        self.result(self.other.put("k/b", ""))
        found += self.take(diffs)
        self.assertEqual(
            [(b"k/gone", b"0", None), (b"k/a", b"0", b"1"), (b"k/a", b"1", b"3"), (b"k/b", b"1", None)],
            [(diff.key, diff.previous, diff.value) for diff in found[:-1]],
        )
        self.assertEqual(((b"k/b", b""), None, False), (found[-1], found[-1].previous, found[-1].is_merged))

    def test_diffs_have_the_previous_values_after_a_catch_up(self):
        self.assert_diffs_after_gap()

    def test_diffs_have_the_previous_values_after_a_start_marker(self):
        self.assert_diffs_after_gap(forget_deletions=True)
