"""Reads through the three layers behave like a single mapping, at every stage of a flush."""

from contextlib import closing
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from madkv.storage.batch import Table
from madkv.storage.overlay import PAIR_OVERHEAD_BYTES, TOMBSTONE_RUN, Changed, OverlaidPairs, OverlayReadView, Run, Walk

KEYS = st.sampled_from([b"a", b"b", b"ba", b"c", b"d"])
BOUNDS = KEYS | st.sampled_from([b"", b"bb", b"\xff"])
VALUES = st.binary(max_size=3)


class DictStore:
    def __init__(self) -> None:
        self.held: dict[bytes, bytes] = {}
        self.walked = 0
        self.stored_pairs = 0, 0
        self.journal = None

    def get(self, key: bytes) -> bytes | None:
        return self.held.get(key)

    def exists(self, key: bytes) -> bool:
        return key in self.held

    def walk(self, start: bytes, before: bytes | None, reverse: bool, changed: Changed) -> Walk:
        for key in sorted(self.held, reverse=reverse):
            if start <= key and (before is None or key < before):
                self.walked += 1
                yield key, None if any(key in each for each in changed) else self.held[key]

    def run(self, start: bytes, before: bytes | None, count: int) -> Run:
        keys = [key for key in sorted(self.held) if start <= key and (before is None or key < before)][:count]
        return keys, [self.held[key] for key in keys]

    def open_pairs(self, start: bytes) -> Any:
        return iter(sorted(self.held.items())), lambda: None


@pytest.mark.parametrize("flushed", ["nothing", "empty values", "the same values", "other pairs"])
def test_the_size_follows_unflushed_rewrites_and_deletes(flushed: str) -> None:
    """A quiet store may not flush for days, and reports this estimate meanwhile."""
    store, keys, value = DictStore(), [b"key%02d" % number for number in range(50)], b"x" * 995
    others = [b"old%02d" % number for number in range(50)]
    store.held = {
        "nothing": {},
        "empty values": dict.fromkeys(keys, b""),
        "the same values": dict.fromkeys(keys, value),
        "other pairs": dict.fromkeys(others, value * 10),
    }[flushed]
    store.stored_pairs = len(store.held), sum(len(key + each) for key, each in store.held.items())
    applied = OverlaidPairs(store)
    for key, other in zip(keys, others, strict=True):
        applied.delete(other)
        applied.put(key, b"")
        applied.put(key, value)
    assert applied.totals == (50, pytest.approx(50_000, rel=0.01))
    for key in keys:
        applied.delete(key)
        applied.put(key, value)
    assert applied.totals == (50, pytest.approx(50_000, rel=0.01))


def test_a_scan_sees_all_three_layers() -> None:
    """This holds even if nothing has been applied since the flush started."""
    store = DictStore()
    store.held = {b"a": b"1", b"c": b"1", b"d": b"1"}
    applied = OverlaidPairs(store)
    applied.put(b"b", b"2")
    applied.delete(b"c")
    applied.freeze()
    assert list(applied.pairs(b"a", b"d")) == [(b"a", b"1"), (b"b", b"2")]
    applied.put(b"a", b"3")
    assert list(applied.pairs(b"a")) == [(b"a", b"3"), (b"b", b"2"), (b"d", b"1")]


def test_a_range_delete_looks_up_no_key_again(monkeypatch: pytest.MonkeyPatch) -> None:
    store = DictStore()
    store.held = {b"%03d" % number: b"" for number in range(500)}
    applied = OverlaidPairs(store)
    assert list(applied.pairs()) == list(store.held.items())
    monkeypatch.delattr(DictStore, "exists")
    assert all(map(applied.delete, store.held))
    assert not any(map(applied.delete, store.held))


def test_a_key_that_was_read_before_a_snapshot_may_be_gone() -> None:
    store = DictStore()
    store.held = {b"a": b""}
    applied = OverlaidPairs(store)
    assert list(applied.pairs()) == [(b"a", b"")]
    store.held = {}
    applied.forget()
    assert not applied.delete(b"a")


def test_short_lived_keys_leave_no_tombstones() -> None:
    """A transaction that polls an empty queue scans its range on every replica."""
    applied = OverlaidPairs(DictStore())
    for number in range(100):
        applied.put(b"%d" % number, b"work")
        assert len(list(applied.walk())) == 1
        applied.delete(b"%d" % number)
    assert list(applied.walk()) == []


def test_tombstones_are_traversed_only_once() -> None:
    """Otherwise each worker that takes the head of a queue would traverse all earlier workers' tombstones."""
    store = DictStore()
    store.held = {b"%03d" % number: b"work" for number in range(100)}
    applied = OverlaidPairs(store)
    for key in list(store.held):
        with closing(applied.pairs(b"0", b"1")) as pairs:
            assert next(pairs) == (key, b"work")
        applied.delete(key)
    assert list(applied.pairs(b"0", b"1")) == []
    assert store.walked < 300
    applied.put(b"050", b"more")
    assert list(applied.pairs(b"0", b"1")) == [(b"050", b"more")]


@pytest.mark.parametrize("reverse", [False, True])
def test_many_tombstone_runs_are_traversed_only_once(reverse: bool) -> None:
    """One entry may hold a thousand writes that read such ranges in any order, while keys are recreated."""
    store = DictStore()
    store.held = {b"%d/%04d" % (prefix, number): b"" for prefix in range(3) for number in range(1000)}
    applied = OverlaidPairs(store)
    for key in list(store.held):
        if not key.endswith(b"/0500"):
            applied.delete(key)
    applied.freeze()
    for number in range(100):
        for prefix in range(3):
            found = applied.walk(b"%d/" % prefix, b"%d0" % prefix, reverse)
            assert [key for key, value in found if value is not None] == [b"%d/0500" % prefix]
        applied.put(b"1/%04d" % (2 * number), b"")
        applied.delete(b"1/%04d" % (2 * number))
    assert store.walked < 3000 + 300 * 10 * TOMBSTONE_RUN, "all keys once, and then the ends of each run"
    store.walked = 0
    for _ in range(100):
        assert list(applied.pairs(b"2/0501", b"20")) == []
    assert store.walked < 100 * TOMBSTONE_RUN


@pytest.mark.parametrize("seed", range(5))
def test_skipping_tombstones_hides_no_pair(seed: int) -> None:
    """Long runs of keys are deleted, walked in both directions, partly refilled, and flushed."""
    random = Random(seed)
    store = DictStore()
    keys = [b"%03d" % number for number in range(400)]
    model = dict.fromkeys(keys, b"old")
    store.held = dict(model)
    applied = OverlaidPairs(store)
    frozen: Table | None = None
    for _ in range(600):
        low, high = sorted(random.sample(range(400), 2))
        start, before, reverse = keys[low], random.choice((keys[high], None)), random.random() < 0.5
        act = random.choice(("remove", "put", "walk", "walk", "walk", "walk", "part", "commit"))
        if act == "remove":
            for key in keys[low:high]:
                assert applied.delete(key) == (model.pop(key, None) is not None)
        elif act == "put":
            for key in random.sample(keys[low : high + 1], min(high - low, random.choice((1, 3, 100)))):
                applied.put(key, b"new")
                model[key] = b"new"
        elif act == "commit" and frozen is None:
            frozen = applied.freeze()
        elif act == "commit":
            store.held = {key: value for key, value in {**store.held, **frozen}.items() if value is not None}
            applied.thaw()
            frozen = None
        else:
            expected = [key for key in sorted(model, reverse=reverse) if start <= key and (not before or key < before)]
            walk = applied.walk(start, before, reverse)
            if act == "part":
                expected = expected[:1]
                walk = iter([next((pair for pair in walk if pair[1] is not None), (b"", None))])
            assert [key for key, value in walk if value is not None] == expected


class Layers(RuleBasedStateMachine):
    """`model` is the applied state. `frozen` is being flushed, and reaches the store at some point before `thaw`."""

    def __init__(self) -> None:
        super().__init__()
        self.store = DictStore()
        self.applied = OverlaidPairs(self.store)
        self.model: dict[bytes, bytes] = {}
        self.frozen: Table | None = None
        self.view: OverlayReadView | None = None
        self.expected: list[tuple[bytes, bytes]] = []

    @initialize(held=st.dictionaries(KEYS, VALUES))
    def begin(self, held: dict[bytes, bytes]) -> None:
        self.store.held, self.model = dict(held), dict(held)
        self.measure()

    def measure(self) -> None:
        self.store.stored_pairs = len(self.store.held), 100 * len(self.store.held)

    @rule(key=KEYS, value=VALUES)
    def put(self, key: bytes, value: bytes) -> None:
        self.applied.put(key, value)
        self.model[key] = value

    @rule(key=KEYS)
    def delete(self, key: bytes) -> None:
        assert self.applied.delete(key) == (self.model.pop(key, None) is not None)

    @rule(start=BOUNDS, before=BOUNDS | st.none(), reverse=st.booleans())
    def scan(self, start: bytes, before: bytes | None, reverse: bool) -> None:
        expected = sorted(
            (pair for pair in self.model.items() if start <= pair[0] and (before is None or pair[0] < before)),
            reverse=reverse,
        )
        walked = list(self.applied.walk(start, before, reverse))
        assert [pair for pair in walked if pair[1] is not None] == expected
        if not reverse:
            assert list(self.applied.pairs(start, before)) == expected

    # The preconditions have names, because Hypothesis 6.100 parses this file each time that a lambda returns False.

    def has_view(self) -> bool:
        return self.view is not None

    def has_no_view(self) -> bool:
        return self.view is None

    def is_flushing(self) -> bool:
        return self.frozen is not None

    def is_not_flushing(self) -> bool:
        return self.frozen is None

    @precondition(has_no_view)
    @rule()
    def open_view(self) -> None:
        self.view, self.expected = self.applied.read_view(), sorted(self.model.items())

    @precondition(has_view)
    @rule()
    def read_view(self) -> None:
        """The view is unaffected by later writes and flushes."""
        view, self.view = self.view, None
        assert view is not None and list(view) == self.expected
        view.close()

    @precondition(is_not_flushing)
    @rule()
    def freeze(self) -> None:
        self.frozen = self.applied.freeze()
        assert self.applied.waiting_bytes == 0

    @precondition(is_flushing)
    @rule(done=st.booleans())
    def commit(self, done: bool) -> None:
        """The flush becomes visible in the store either before `thaw` or at that moment."""
        for key, value in self.frozen.items():
            if value is None:
                self.store.held.pop(key, None)
            else:
                self.store.held[key] = value
        if done:
            self.measure()
            self.applied.thaw()
            self.frozen = None

    @rule(held=st.dictionaries(KEYS, VALUES))
    def snapshot(self, held: dict[bytes, bytes]) -> None:
        self.store.held, self.model, self.frozen = dict(held), dict(held), None
        self.measure()
        self.applied.forget()

    @rule(read=KEYS, key=KEYS, value=VALUES)
    def read_and_put(self, read: bytes, key: bytes, value: bytes) -> None:
        """A put may reuse the result of the last lookup."""
        self.applied.exists(read)
        self.put(key, value)

    @invariant()
    def pairs_are_counted(self) -> None:
        count, size_bytes = self.applied.totals
        assert count == len(self.model) and size_bytes >= 0 and (count or not size_bytes)

    @invariant()
    def every_key_reads_as_applied(self) -> None:
        for key in (b"a", b"b", b"ba", b"c", b"d"):
            assert self.applied.get(key) == self.model.get(key)
            assert self.applied.exists(key) == (key in self.model)
        found = [key for key, _ in self.applied.walk()]
        assert all(one < other for one, other in pairwise(found))

    @invariant()
    def waiting_bytes_match_the_overlay(self) -> None:
        held = self.applied._filling.values.items()
        assert self.applied.waiting_bytes == sum(
            PAIR_OVERHEAD_BYTES + len(key) + len(value or b"") for key, value in held
        )


TestLayers = Layers.TestCase
TestLayers.settings = settings(max_examples=100, stateful_step_count=30)
