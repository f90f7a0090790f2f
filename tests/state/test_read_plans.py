"""A plan visits what its read will visit, not much more, and in few consecutive steps."""

from bisect import bisect_left
from random import Random

import pytest

from madkv.state.operations import Ingest, WriteBatch
from madkv.state.read_plans import MANY_KEYS, Accesses, Span, read_rows
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore
from madkv.storage.snapshot import PAIRS, SESSIONS
from madkv.wire.handover import PAIR, Record
from madkv.wire.transactions import encode_range_delete
from madkv.wire.writes import DELETE_RANGE, PUT, SWAP, single
from tests import SEED

VALUE = bytes(800)
KEY_SETS = {
    "random": lambda random: {b"k/%016x" % random.getrandbits(64) for _ in range(20_000)},
    "numbered": lambda random: {b"user%06d" % number for number in range(20_000)},
    "clustered": lambda random: {b"%d/%d" % (random.randrange(9) ** 7, random.getrandbits(40)) for _ in range(20_000)},
}


class RecordingView:
    """A view of sorted keys. It counts each visit of a key as one read of the disk."""

    def __init__(self, keys=()):
        self.keys, self.visited, self.rows_visited, self.reads = sorted(keys), set(), set(), 0

    def exists(self, key):
        self.visited.add(key)
        self.reads += 1

    def row(self, key):
        self.rows_visited.add(key)

    def walk(self, start, before, reverse):
        keys = self.keys[bisect_left(self.keys, start) : None if before is None else bisect_left(self.keys, before)]
        for key in reversed(keys) if reverse else keys:
            self.exists(key)
            yield key, VALUE

    def run(self, plan):
        """Run a plan. Return how many reads it would have waited for in turn, with enough threads."""
        serial, results = 0, None
        while True:
            try:
                jobs = plan.send(results)
            except StopIteration:
                return serial
            results, reads = [], []
            for job in jobs:
                self.reads = 0
                results.append(job(self))
                reads.append(self.reads)
            serial += max(reads)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("kind", KEY_SETS)
def test_a_range_is_read_completely_and_in_parallel(kind, reverse):
    view, count = RecordingView(KEY_SETS[kind](Random(SEED))), 2500
    (plan,) = Accesses(spans=[Span(view.keys[5], view.keys[-5], count, 1 << 30, reverse)]).plans(has_deadlines=False)
    serial = view.run(plan)
    assert view.visited >= set(view.keys[-5 - count : -5] if reverse else view.keys[5 : 5 + count])
    assert view.visited <= set(view.keys[5:-5]) and len(view.visited) < 3 * count
    assert serial < count / (1.5 if kind == "clustered" else 2.5)


@pytest.mark.parametrize("count", [0, 1, 3, 700])
def test_a_plan_ends_with_its_range(count):
    view = RecordingView(b"%04d" % number for number in range(1000))
    (plan,) = Accesses(spans=[Span(b"", b"%04d" % count, 10_000, 1 << 30)]).plans(has_deadlines=False)
    view.run(plan)
    assert view.visited == set(view.keys[:count])


@pytest.mark.parametrize("reverse", [False, True])
def test_a_step_that_cannot_be_prefetched_is_walked(reverse):
    view = RecordingView(b"%04d" % number for number in range(1000))
    view.prefetch = lambda *_, has_deadlines: False
    (plan,) = Accesses(steps=[Span(b"", None, 10_000, 1 << 30, reverse)]).plans(has_deadlines=False)
    view.run(plan)
    assert view.visited == set(view.keys)


def test_expired_keys_are_read_as_soon_as_they_are_listed():
    view = RecordingView(b"%04d" % number for number in range(1000))
    view.get = view.exists
    (plan,) = Accesses(sweep=(b"", 1, 1000)).plans(has_deadlines=True)
    next(plan)
    for job in plan.send([view.keys]):
        job(view)
    assert view.visited == set(view.keys)


def test_only_writes_that_return_a_value_read_it():
    accesses = Accesses()
    writes = single(PUT, b"p", b"v"), single(SWAP, b"s", b"v"), single(DELETE_RANGE, b"a", encode_range_delete(b"b", 7))
    accesses.add_entry(StateMachine(MemoryStore()), 0, WriteBatch(writes))
    assert accesses.keys == {b"p": False, b"s": True}
    assert [span[:3] for span in accesses.spans] == [(b"a", b"b", 8)]


def test_the_rows_of_a_journal_are_looked_up_in_their_tables():
    view, keys = RecordingView(), [b"%d" % number for number in range(100)]
    assert view.run(read_rows([*((PAIRS, key, None) for key in keys), (SESSIONS, b"s", b"row")])) < 10
    assert (view.visited, view.rows_visited) == (set(keys), {b"s"})


def test_a_split_reads_ahead_for_each_changed_key_but_not_for_appended_ones():
    view = RecordingView([b"a", b"b", b"c", b"d"])
    keys = [b"a", b"c", *[b"new/%03d" % number for number in range(MANY_KEYS)]]
    records = b"".join(Record(PAIR, key, VALUE).encode() for key in keys)
    accesses = Accesses()
    accesses.add_entry(StateMachine(MemoryStore()), 0, Ingest(1, records))
    for plan in accesses.plans(has_deadlines=False):
        view.run(plan)
    assert view.visited == {b"a", b"c", b"d"}
