"""A read view yields what a plain LMDB read transaction would, without holding one."""

import errno
import os
import tracemalloc
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from random import Random

import attrs
import lmdb
import pytest

from madkv.errors import Busy
from madkv.limits import MIB
from madkv.storage import read_views
from madkv.storage.batch import Batch
from madkv.storage.checked_table import CheckedTable
from madkv.storage.data_file import DataFile
from madkv.storage.overlay import with_changes
from madkv.storage.read_views import ReadView, ReadViews, SharedMemory
from madkv.storage.reader import Reader
from madkv.storage.records import INDEX_BY_KEY, SUM_DIFFERS, Damaged, DiskFull
from madkv.storage.saved_records import FREE_BYTES_MIN, SavedRecords
from madkv.storage.snapshot import PAIRS, records_of
from tests import SEED
from tests.storage.filled_store import KEYS as FILLED_KEYS
from tests.storage.filled_store import filled, flush_of, lose_a_write
from tools.fixtures.stores import commit, install, opened, pieces_of, raise_level

KEYS = sorted(INDEX_BY_KEY + b"%02d" % number + end for number in range(20) for end in (b"", b"\0", b"\xff" * 507))


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr("madkv.storage.checked_table.STEP_ROWS", 5)
    monkeypatch.setattr(read_views, "STEP_ROWS", 5)
    monkeypatch.setattr(read_views, "STEP_BYTES", 6000)
    monkeypatch.setattr(read_views, "MEMORY_BYTES_MAX", 60_000)


@pytest.fixture
def store(tmp_path):
    with closing(filled(tmp_path)) as store:
        yield store


def overwrite(store, value, keys=FILLED_KEYS[PAIRS]):
    commit(store, flush_of(store, dict.fromkeys(keys, value), {}))


def random_batch(store, random):
    def changes():
        if random.random() < 0.1:
            return dict.fromkeys(KEYS[random.randrange(len(KEYS)) :])
        keys = random.sample(KEYS, random.randrange(20))
        return {key: random.choice([None, b"", random.randbytes(9), random.randbytes(5000)]) for key in keys}

    store.is_fragmented = random.random() < 0.3
    if store.journal is not None:
        return Batch(merged_rows=min(random.randint(1, 30), store.journal.rows_left))
    return flush_of(store, changes(), changes(), random.choice([None, (1, 1)]))


def records_in(snapshot):
    yield from records_of(snapshot.chunk)
    while not snapshot.done:
        snapshot.next()
        yield from records_of(snapshot.chunk)


class Interleaving:
    """Opens and reads views in the middle of commits, and commits in the middle of their steps."""

    def __init__(self, store, monkeypatch):
        self.store, self.random, self.seen = store, Random(SEED), Counter()
        self.views = []
        self.is_nested = False
        end, step, change, spill = DataFile.__exit__, CheckedTable.step, CheckedTable.change, SavedRecords.spill
        no_space = lmdb.DiskError("No space left on device")
        no_space.code = errno.ENOSPC

        def end_commit(file, kind, error, traceback):
            self.nest(self.read)
            end(file, kind, error or (no_space if self.random.random() < 0.15 else None), traceback)
            self.nest(self.read)

        monkeypatch.setattr(DataFile, "__exit__", end_commit)
        monkeypatch.setattr(CheckedTable, "change", lambda *given: self.nest(self.read) or change(*given))
        monkeypatch.setattr(CheckedTable, "step", lambda *given: self.nest(self.write) or step(*given))
        monkeypatch.setattr(read_views, "Reader", lambda environment: self.nest(self.write) or Reader(environment))
        monkeypatch.setattr(SavedRecords, "spill", lambda saved: self.seen.update(["spills"]) or spill(saved))

    def nest(self, action):
        if not self.is_nested and self.random.random() < 0.3:
            self.is_nested = True
            action()
            self.is_nested = False

    def write(self):
        batch = random_batch(self.store, self.random)
        try:
            commit(self.store, batch)
            self.seen["merges" if batch.merged_rows else "flushes"] += 1
        except DiskFull:
            self.seen["failed commits"] += 1

    def open(self):
        """Return the items of a new view, its `close`, and the items according to a plain transaction."""
        store, kind = self.store, self.random.choice(["pairs", "rows", "snapshot"])
        self.seen[kind + " during a commit" * self.is_nested] += 1
        with closing(Reader(store.file.environment)) as txn:
            tables = [dict(table.records(txn)) for table in (store._pairs, store._sessions)]
            journal = store._meta_table.journal(txn)
        if kind == "pairs":
            start = self.random.choice([b"", self.random.choice(KEYS)])
            return *store.open_pairs(start), [pair for pair in tables[0].items() if pair[0] >= start]
        if kind == "rows":
            get, close = store.open_rows()
            keys = KEYS + self.random.sample(KEYS, 5)
            return map(get, keys), close, list(map(tables[1].get, keys))
        changes = ({}, {}) if journal is None else journal.tables
        expected = [(at, *row) for at in (0, 1) for row in with_changes(tables[at].items(), changes[at])]
        snapshot = store.open_snapshot(100)
        return records_in(snapshot), snapshot.close, expected

    def read(self):
        if len(self.views) < self.random.randint(1, 5):
            self.views.append(self.open())
        items, close, expected = view = self.random.choice(self.views)
        count = self.random.randrange(25)
        assert list(islice(items, count)) == expected[:count]
        if count > len(expected):
            close()
            self.views.remove(view)
            self.seen["views"] += 1
        del expected[:count]


@pytest.mark.parametrize("views", [100, pytest.param(2000, marks=pytest.mark.slow)])
def test_a_view_equals_a_plain_transaction(tmp_path, monkeypatch, small_steps, views):
    with closing(opened(str(tmp_path))) as store:
        raise_level(store)
        run = Interleaving(store, monkeypatch)
        while run.seen["views"] < views:
            run.random.choice([run.read, run.read, run.write])()
            assert store.read_views.memory_bytes <= read_views.MEMORY_BYTES_MAX
    assert run.seen.keys() >= {"merges", "flushes", "failed commits", "spills"}
    assert any("during a commit" in each for each in run.seen)


@pytest.mark.parametrize("commits", [200, pytest.param(10_000, marks=pytest.mark.slow)])
def test_snapshots_beside_a_writer_thread_have_the_state_of_their_index(tmp_path, small_steps, commits):
    random, state, states, views = Random(SEED), {}, {0: []}, []
    with closing(opened(str(tmp_path))) as store, ThreadPoolExecutor(1) as writer, ThreadPoolExecutor(3) as readers:
        raise_level(store)
        for _ in range(commits):
            batch = random_batch(store, random)
            if batch.applied_index is not None:
                for table, changes in enumerate([batch.pairs, batch.sessions]):
                    state |= {(table, key): value for key, value in changes.items()}
                states = {store.applied_index: states[store.applied_index]}
                states[batch.applied_index] = sorted((*key, value) for key, value in state.items() if value is not None)
            writing = writer.submit(store.write, batch)
            if len(views) == 3:
                snapshot, reading, expected = views.pop(0)
                assert reading.result() == expected
                snapshot.close()
            if random.random() < 0.3:
                snapshot = store.open_snapshot(100)
                views.append((snapshot, readers.submit(list, records_in(snapshot)), states[snapshot.head.last_index]))
            writing.result()
            store.written(batch)


def test_a_commit_just_before_a_steps_transaction_is_undone(store, monkeypatch):
    pairs, _ = store.open_pairs()
    monkeypatch.setattr(read_views, "Reader", lambda environment: overwrite(store, b"newer") or Reader(environment))
    assert next(pairs) == (FILLED_KEYS[PAIRS][0], b"new")


def test_an_open_view_does_not_grow_the_file(store):
    used_bytes = store.file.used_bytes
    with closing(store.open_snapshot(100)):
        for number in range(200):
            overwrite(store, b"%d" % number, FILLED_KEYS[PAIRS][-1:])
    assert store.file.used_bytes - used_bytes < MIB // 4


@pytest.mark.parametrize("count", [12, pytest.param(200, marks=pytest.mark.slow)])
def test_deleting_everything_takes_bounded_memory_and_leaves_no_file(store, tmp_path, count):
    keys = FILLED_KEYS[PAIRS][:count]
    overwrite(store, bytes(MIB), keys)
    names, descriptors = set(tmp_path.iterdir()), len(os.listdir("/dev/fd"))
    (pairs, close), (_, close_unread) = store.open_pairs(), store.open_pairs()
    tracemalloc.start()
    overwrite(store, None)
    assert set(tmp_path.iterdir()) == names
    assert [key for key, value in pairs if len(value) == MIB] == keys
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    close()
    close_unread()
    assert peak_bytes < 8 * MIB
    assert len(os.listdir("/dev/fd")) <= descriptors and not store.read_views.views


@pytest.mark.parametrize("has_spilled", [False, True])
def test_a_full_disk_ends_the_view_and_not_the_write(store, monkeypatch, small_steps, has_spilled):
    store.read_views = ReadViews(store.file, SharedMemory(60_000))
    pairs, _ = store.open_pairs()
    if has_spilled:
        overwrite(store, b"newer")
    monkeypatch.setattr(DataFile, "free_bytes", FREE_BYTES_MIN - 1)
    overwrite(store, b"newest")
    assert store.get(FILLED_KEYS[PAIRS][0]) == b"newest" and not store.read_views.views
    with pytest.raises(Busy, match="No space left"):
        next(pairs)


def test_a_view_with_few_changes_needs_no_disk_space(store, monkeypatch):
    monkeypatch.setattr(DataFile, "free_bytes", 0)
    pairs, _ = store.open_pairs()
    overwrite(store, None)
    assert dict(pairs) == dict.fromkeys(FILLED_KEYS[PAIRS], b"new")


def view_with_saved(store, mebibytes):
    """Return the pairs and the `close` of a view that needs this much of old values."""
    keys = FILLED_KEYS[PAIRS][:mebibytes]
    overwrite(store, bytes(MIB), keys)
    view = store.open_pairs()
    overwrite(store, None, keys)
    return view


def mebibytes_in(pairs):
    return sum(value == bytes(MIB) for _, value in pairs)


def test_on_a_full_disk_the_views_of_all_stores_share_32_mib(store, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(DataFile, "free_bytes", 0)
    with closing(filled(tmp_path_factory.mktemp("other"))) as other:
        first, close_first = view_with_saved(store, 28)
        too_much, _ = view_with_saved(other, 5)
        assert mebibytes_in(islice(first, 1)) == 1
        with pytest.raises(Busy, match=r"No space left.*free space on its disk.*write less"):
            next(too_much)
        close_first()
        later, _ = view_with_saved(other, 6)
        assert mebibytes_in(later) == 6


def test_a_view_returns_the_shared_memory_once_the_disk_has_room(store, monkeypatch):
    with monkeypatch.context() as full_disk:
        full_disk.setattr(DataFile, "free_bytes", 0)
        pairs, _ = view_with_saved(store, 4)
    overwrite(store, None)
    assert store.read_views.memory_bytes == 0
    assert mebibytes_in(pairs) == 4


def test_a_large_spill_stops_when_the_disk_runs_low(store, monkeypatch):
    saved = SavedRecords(store.file)
    saved.add([(key, bytes(MIB)) for key in KEYS[:4]])
    free_bytes = iter([FREE_BYTES_MIN])
    monkeypatch.setattr(DataFile, "free_bytes", property(lambda file: next(free_bytes, FREE_BYTES_MIN - MIB)))
    with pytest.raises(OSError, match="No space left"):
        saved.spill()
    saved.clear()


def test_installing_a_snapshot_ends_the_views(store):
    pairs, _ = store.open_pairs(b"pair/")
    next(pairs)
    snapshot = store.open_snapshot()
    install(store, attrs.evolve(snapshot.head, last_index=99), pieces_of(snapshot))
    with pytest.raises(Busy, match="a snapshot has replaced"):
        list(pairs)


@pytest.mark.parametrize("value", [b"newer", None])
def test_a_mistake_of_the_view_is_not_called_damage(store, monkeypatch, value):
    monkeypatch.setattr(ReadView, "_save_keys", lambda *given: None)
    pairs, _ = store.open_pairs()
    next(pairs)
    overwrite(store, value)
    with pytest.raises(Busy, match="do not match"):
        list(pairs)


def test_a_stale_page_is_called_damage_by_a_view_that_began_during_a_commit(store, tmp_path, monkeypatch):
    lose_a_write(tmp_path, PAIRS)
    end, snapshots = DataFile.__exit__, []
    monkeypatch.setattr(DataFile, "__exit__", lambda *given: snapshots.append(store.open_snapshot(8000)) or end(*given))
    overwrite(store, b"newer")
    with pytest.raises(Damaged, match=SUM_DIFFERS):
        pieces_of(snapshots[0])
