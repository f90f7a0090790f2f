"""The in-memory store and its read views, checked against a plain dict and copies of it."""

import attrs
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule
from sortedcontainers import SortedList

from madkv.errors import ScanExpired
from madkv.limits import SCAN_PAGE_BYTES, SCAN_PAGE_KEYS_WALKED, SCAN_PAGE_PAIRS
from madkv.storage.memory import UNDO_DROPPED_PER_WRITE, UNDO_OVERHEAD_BYTES, MemoryStore, Pair, ReadView

keys = st.binary(min_size=1, max_size=2) | st.sampled_from([b"a", b"b", b"c", b"ab", b"a\0", b"\xff"])
small_values = st.binary(max_size=3)
bounds = st.binary(max_size=2)


def between(pairs: dict[bytes, bytes], start: bytes, end: bytes) -> list[Pair]:
    return sorted((key, value) for key, value in pairs.items() if start <= key <= end)


def read_all(view: ReadView, pairs_max: int = SCAN_PAGE_PAIRS) -> list[Pair]:
    """Read all remaining pages, and check that nothing follows."""
    found: list[Pair] = []
    while not view.done:
        page = view.page(pairs_max=pairs_max)
        assert page or view.done, "an empty page is the last one"
        found += page
    assert view.page() == []
    return found


@attrs.define
class Expected:
    """A read view and the pairs that it has yet to return."""

    view: ReadView
    left: list[Pair]


class StoreMachine(RuleBasedStateMachine):
    """Writes and read views in any order. Each view must match the copy that was made when it was opened."""

    views = Bundle("views")

    def __init__(self) -> None:
        super().__init__()
        self.store = MemoryStore()
        self.pairs: dict[bytes, bytes] = {}
        self.open: list[Expected] = []
        self.taken = 0

    @rule(key=keys, value=small_values)
    def put(self, key: bytes, value: bytes) -> None:
        self.store.put(key, value)
        self.pairs[key] = value

    @rule(key=keys)
    def delete(self, key: bytes) -> None:
        assert self.store.delete(key) == (self.pairs.pop(key, None) is not None)

    @rule(key=keys)
    def get(self, key: bytes) -> None:
        assert self.store.get(key) == self.pairs.get(key)
        assert self.store.exists(key) == (key in self.pairs)

    @rule(target=views, start=bounds, end=bounds | st.just(b"\xff\xff\xff"))
    def take(self, start: bytes, end: bytes) -> Expected:
        expected = Expected(self.store.read_view(start, end), between(self.pairs, start, end))
        self.open.append(expected)
        self.taken += 1
        return expected

    @rule(target=views, expected=consumes(views), bytes_max=st.integers(1, 12), pairs_max=st.integers(1, 5))
    def page(self, expected: Expected, bytes_max: int, pairs_max: int) -> Expected:
        page = expected.view.page(bytes_max, pairs_max)
        assert page == expected.left[: len(page)]
        del expected.left[: len(page)]
        sizes = [len(key) + len(value) for key, value in page]
        assert len(page) <= pairs_max and sum(sizes[:-1]) < bytes_max
        if expected.view.done:
            assert expected.left == []
        else:
            assert len(page) == pairs_max or sum(sizes) >= bytes_max
        return expected

    @rule(target=views, expected=consumes(views))
    def close(self, expected: Expected) -> object:
        expected.view.close()
        expected.view.close()
        self.open = [each for each in self.open if each is not expected]
        with pytest.raises(ScanExpired):
            expected.view.page()
        return multiple()

    @rule(target=views, expected=consumes(views))
    def finish(self, expected: Expected) -> object:
        assert read_all(expected.view, pairs_max=2) == expected.left
        expected.left = []
        return self.close(expected)

    @invariant()
    def holds(self) -> None:
        store = self.store
        assert len(store) == len(self.pairs)
        assert list(store._keys) == sorted(self.pairs)
        assert (store._undo_bytes == 0) or self.open
        assert bool(store._undo_log) == bool(store._replaced) == bool(store._undo_bytes)
        records = sum(map(len, store._replaced.values()))
        assert records == len(store._undo_log)
        assert records <= len(store._replaced) * self.taken, "one undo record per key and view is enough"

    def teardown(self) -> None:
        for expected in self.open:
            assert read_all(expected.view) == expected.left
            expected.view.close()
        assert not self.store._views and not self.store._undo_log and not self.store._replaced
        assert self.store._undo_bytes == 0
        whole = self.store.read_view(b"", b"\xff" * 9)
        assert read_all(whole) == sorted(self.pairs.items())


StoreMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestStore = StoreMachine.TestCase


def filled(count: int) -> MemoryStore:
    store = MemoryStore()
    # Equivalent to a `put` per key, but ten times faster.
    store._live = {b"user%07d" % number: b"v" for number in range(count)}
    store._keys = SortedList(store._live)
    return store


def test_pages_respect_the_documented_limits() -> None:
    store = MemoryStore()
    for number in range(10):
        store.put(b"%d" % number, b"v" * (SCAN_PAGE_BYTES // 2 - 1))
    assert len(store.read_view(b"", b"9").page()) == 2
    store.put(b"", b"v" * SCAN_PAGE_BYTES)
    assert len(store.read_view(b"", b"9").page()) == 1
    assert len(filled(SCAN_PAGE_PAIRS + 1).read_view(b"", b"v").page()) == SCAN_PAGE_PAIRS


def test_bounds_are_inclusive_and_inverted_bounds_are_empty() -> None:
    store = filled(5)
    assert [key for key, _ in read_all(store.read_view(b"user0000001", b"user0000003"))] == [
        b"user0000001",
        b"user0000002",
        b"user0000003",
    ]
    assert read_all(store.read_view(b"user0000002", b"user0000002")) == [(b"user0000002", b"v")]
    crossed = store.read_view(b"user0000003", b"user0000001")
    assert crossed.done and crossed.page() == []


def test_exceeding_the_undo_limit_closes_the_oldest_view() -> None:
    room_for = 5
    store = MemoryStore(undo_bytes_max=room_for * (UNDO_OVERHEAD_BYTES + 11 + 1))
    store._live, store._keys = filled(20)._live, filled(20)._keys
    before = sorted(store._live.items())
    oldest, second = store.read_view(b"", b"v"), store.read_view(b"", b"v")
    for number in range(3):
        store.put(b"user%07d" % number, b"x")
    newest = store.read_view(b"", b"v")
    after_three = sorted(store._live.items())
    for number in range(3, 5):
        store.put(b"user%07d" % number, b"x")
    assert oldest.open and second.open
    store.put(b"user0000005", b"x")
    assert len(store._views) == 1, "both need the same records, so closing one would not help"
    for gone in (oldest, second):
        with pytest.raises(ScanExpired):
            gone.page()
        gone.close()
    assert newest.open and read_all(newest) == after_three != before
    newest.close()
    assert store._undo_bytes == 0 and not store._undo_log and not store._replaced


def test_a_value_above_the_undo_limit_closes_the_view() -> None:
    store = MemoryStore(undo_bytes_max=1000)
    store.put(b"k", b"v" * 2000)
    view = store.read_view(b"", b"z")
    store.put(b"k", b"w")
    assert store._undo_bytes == 0
    with pytest.raises(ScanExpired):
        view.page()
    assert store.get(b"k") == b"w"


def test_a_hot_key_costs_one_undo_record_per_view() -> None:
    """Otherwise a client that overwrites one key during a scan would fill memory and slow down every page."""
    store = filled(3)
    first = store.read_view(b"", b"v")
    for number in range(1000):
        store.put(b"user0000001", b"%d" % number)
    second = store.read_view(b"", b"v")
    for number in range(1000):
        store.put(b"user0000001", b"again %d" % number)
    assert len(store._undo_log) == 2
    assert dict(read_all(first))[b"user0000001"] == b"v"
    assert dict(read_all(second))[b"user0000001"] == b"999"
    first.close()
    store.put(b"user0000002", b"another")
    assert [key for _, key, _ in store._undo_log] == [b"user0000001", b"user0000002"], (
        "records that only the first view needed are dropped"
    )


def test_a_closed_views_undo_records_are_dropped_incrementally() -> None:
    """There may be hundreds of thousands of undo records, so each later write drops only a few."""
    store = filled(1000)
    old = store.read_view(b"", b"v")
    for number in range(1000):
        store.put(b"user%07d" % number, b"new")
    young = store.read_view(b"", b"v")
    old.close()
    assert len(store._undo_log) == 1000
    store.put(b"user0000000", b"newer")
    assert 1000 - len(store._undo_log) < 2 * UNDO_DROPPED_PER_WRITE
    for number in range(1000):
        store.put(b"user%07d" % number, b"newest")
    assert dict(read_all(young)) == {b"user%07d" % number: b"new" for number in range(1000)}
    assert len(store._undo_log) == 1000, "only the records that the newer view needs"


@pytest.mark.gate
def test_a_page_examines_a_bounded_number_of_keys() -> None:
    """Deleted keys that are kept for an older view cost as much to skip as live keys."""
    store = filled(3 * SCAN_PAGE_KEYS_WALKED)
    old = store.read_view(b"", b"v")
    for number in range(3 * SCAN_PAGE_KEYS_WALKED):
        store.delete(b"user%07d" % number)
    store.put(b"user9", b"the only one")
    young = store.read_view(b"", b"v")
    pages = []
    while not young.done:
        pages.append(young.page())
    assert [len(page) for page in pages] == [0, 0, 0, 1]
    assert len(read_all(old)) == 3 * SCAN_PAGE_KEYS_WALKED


def test_undo_records_are_counted_with_their_overhead() -> None:
    store = MemoryStore(undo_bytes_max=100_000)
    view = store.read_view(b"", b"\xff")
    written = 0
    while view.open:
        store.put(b"%d" % written, b"")
        written += 1
    assert written < 100_000 / 200, "without its overhead a record would count as five bytes"


class CountingList(SortedList):
    """Counts the keys that are visited."""

    steps = 0

    def irange(self, *arguments: object) -> object:
        for key in super().irange(*arguments):
            self.steps += 1
            yield key


@pytest.mark.gate
@pytest.mark.parametrize("with_undo_log", [False, True])
def test_a_scan_of_100_pairs_touches_no_others(with_undo_log: bool) -> None:
    store = filled(1_000_000)
    store._keys = CountingList(store._keys)
    older = store.read_view(b"", b"v")
    if with_undo_log:
        for number in range(0, 1_000_000, 1000):
            store.put(b"user%07d" % number, b"x")
    view = store.read_view(b"user0500000", b"user0500099")
    assert store._keys.steps == 0, "opening a view copies nothing"
    assert len(view.page()) == 100 and view.done
    assert store._keys.steps <= 101
    assert older.open


@pytest.mark.gate
def test_opening_a_view_copies_nothing() -> None:
    store = filled(1_000_000)
    store._keys = CountingList(store._keys)
    views = [store.read_view(b"", b"v") for _ in range(1000)]
    assert store._keys.steps == 0 and store._undo_bytes == 0 and not store._replaced
    assert views[-1].page(pairs_max=1) == [(b"user0000000", b"v")]
    assert store._keys.steps == 1
