"""LMDB's reader slots: closing a reader frees its slot, and a store without a free slot keeps working."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from madkv.errors import Busy
from madkv.state.state_machine import StateMachine
from madkv.storage.batch import Batch
from madkv.storage.data_file import READERS_MAX
from madkv.storage.durable import DurableStorage
from madkv.storage.overlay import OverlaidPairs
from tools.fixtures.stores import commit, entries, install, opened, pieces_of

PAIRS = {b"a": b"1", b"b": b"2"}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[DurableStorage]:
    with closing(opened(str(tmp_path / "store"))) as store:
        commit(store, Batch(entries=entries(1, 2), applied_index=2, pairs=dict(PAIRS), sessions={b"s": b"3"}))
        yield store


def take_free_slots(store: DurableStorage, stack: ExitStack) -> int:
    """Open readers until there is no slot for another, and return their number."""
    for count in range(READERS_MAX):
        try:
            stack.callback(store.open_view().close)
        except Busy:
            return count
    raise AssertionError("no slot is reserved for the store's own reader")


def test_a_closed_reader_frees_its_slot_although_it_is_still_referenced(store: DurableStorage) -> None:
    kept: list[object] = []
    for _ in range(READERS_MAX):
        (pairs, close_pairs), (get_row, close_rows) = store.open_pairs(), store.open_rows()
        snapshot, walk, rows = store.open_snapshot(1), store.walk(), store.rows(b"")
        assert (next(pairs), next(walk), next(rows), get_row(b"~k")) == ((b"a", b"1"), (b"a", b"1"), (b"s", b"3"), None)
        for close in (close_pairs, close_rows, snapshot.close, store.release_reader):
            close()
        kept += pairs, close_pairs, get_row, close_rows, snapshot, walk, rows
    with ExitStack() as stack:
        assert take_free_slots(store, stack) == READERS_MAX - 1


def test_without_a_free_slot_only_backups_and_snapshots_are_refused(store: DurableStorage, tmp_path: Path) -> None:
    with closing(opened(str(tmp_path / "leader"))) as leader:
        commit(leader, Batch(entries=entries(1, 9), applied_index=9, pairs={b"z": b"9"}))
        snapshot = leader.open_snapshot()
        pieces = pieces_of(snapshot)
    with ExitStack() as stack:
        take_free_slots(store, stack)
        for index in (3, 4):
            commit(store, Batch(entries=entries(index, index), applied_index=index, pairs={b"c": b"%d" % index}))
            for open_reader in (store.open_pairs, store.open_rows, store.open_snapshot):
                with pytest.raises(Busy, match="reader slots"):
                    open_reader()
            assert dict(store.walk()) == PAIRS | {b"c": b"%d" % index}
            assert store.room() is not None and store.sessions() == [(b"s", b"3")]
        install(store, snapshot.head, pieces)
        commit(store, Batch(entries=entries(10, 10), applied_index=10))
        assert dict(store.walk()) == {b"z": b"9"}


def test_an_idle_store_keeps_one_slot_for_itself(store: DurableStorage) -> None:
    """Another process, such as `mdb_stat`, takes its slots from the same table."""
    store.release_reader()
    assert len(store.file.environment.readers().splitlines()[1:]) == 1


def test_a_view_holds_no_slot_between_its_steps(store: DurableStorage) -> None:
    fsm = StateMachine(OverlaidPairs(store))
    fsm._executor.expiry.count = 1  # a view then also reads the expiry index
    with closing(fsm.read_view()) as view, closing(store.open_snapshot(1)), ExitStack() as stack:
        assert next(iter(view)) == (b"a", b"1") and not view.deadline_of(b"a")
        assert take_free_slots(store, stack) == READERS_MAX - 1
