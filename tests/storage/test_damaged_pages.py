"""Whatever meets a damaged page raises Damaged, on which a replica is rebuilt."""

from contextlib import closing, suppress

import lmdb
import pytest

from madkv.storage.batch import Batch
from madkv.storage.directory.directory import CRASHED_FILE, record_damage
from madkv.storage.records import Damaged, index_key
from madkv.storage.trees import PageFile
from tests.storage.pages import spoil
from tools.fixtures.stores import commit, entries, entry, opened

PAIRS = {b"pair/%04d" % number: b"value/%04d" % number + bytes(100) for number in range(600)}


@pytest.fixture
def store(tmp_path):
    with closing(opened(str(tmp_path))) as store:
        commit(store, Batch(entries=entries(1, 600), pairs=PAIRS, applied_index=600))
        yield store


@pytest.mark.parametrize("number", [0, 300, 599])
def test_after_a_crash_no_read_steps_into_the_zeroed_page_again(tmp_path, number):
    """If one does, LMDB aborts this process."""
    with closing(opened(str(tmp_path))) as store:
        commit(store, Batch(entries=entries(1, 600), pairs=PAIRS, applied_index=600))
    spoil(tmp_path, b"value/%04d" % number, "zeroed")
    record_damage(tmp_path, "a zeroed page")
    (tmp_path / CRASHED_FILE).touch()
    with closing(opened(str(tmp_path))) as store, closing(store.open_view()) as view:
        assert store.run(b"", None, 1000) is None
        pairs, close = store.open_pairs()
        for walk in store.walk(), store.walk(reverse=True), view.walk(b"", None, False), pairs:
            with pytest.raises(Damaged):
                list(walk)
            store.release_reader()
        close()
        served = 0
        for key, value in PAIRS.items():
            for reverse in False, True:
                with suppress(Damaged):
                    assert list(store.walk(key, key + b"\0", reverse)) == [(key, value)]
                    served += 1
                store.release_reader()
            with suppress(Damaged):
                assert store.get(key + b"\0") is None
            store.release_reader()
        assert 1100 < served < 1200


def test_a_flush_into_a_zeroed_page_raises_damaged(store, tmp_path):
    spoil(tmp_path, b"value/0300", "zeroed")
    for _ in range(2):
        with pytest.raises(Damaged, match=r"data\.mdb"):
            store.write(Batch(pairs={b"pair/0300": b"new"}, applied_index=600))


@pytest.mark.parametrize("how", ["zeroed", "stale"])
def test_an_append_to_a_damaged_log_raises_damaged(store, tmp_path, how):
    spoil(tmp_path, b"e600.1", how, b"value/0300")
    with pytest.raises(Damaged, match=r"data\.mdb"):
        store.write(Batch(entries=(entry(601),)))


def test_compacting_a_log_with_a_damaged_key_raises_damaged(store, tmp_path):
    spoil(tmp_path, index_key(1), "flipped")
    commit(store, Batch(compact_to=10))
    with pytest.raises(Damaged, match=r"data\.mdb"):
        store.write(Batch())


@pytest.mark.parametrize("text", [b"e600.1", b"hard_state", b"sessions.1"])
def test_a_snapshot_of_a_damaged_store_raises_damaged(store, tmp_path, text):
    spoil(tmp_path, text, "zeroed")
    with pytest.raises(Damaged, match=r"data\.mdb"):
        store.open_snapshot()


def test_a_damaged_list_of_tables_raises_damaged(store, tmp_path):
    spoil(tmp_path, b"sessions.1", "zeroed")
    for call in lambda: store.data_bytes, store.room, lambda: store.write(Batch(applied_index=600)):
        with pytest.raises(Damaged, match=r"data\.mdb"):
            call()


def test_an_error_that_py_lmdb_has_wrapped_raises_damaged(store):
    with pytest.raises(Damaged), store.file.commit():
        raise SystemError from lmdb.CorruptedError("mdb_cursor_get")


def test_a_start_after_a_crash_does_not_walk_the_pairs(tmp_path, monkeypatch):
    with closing(opened(str(tmp_path))) as store:
        commit(store, Batch(entries=entries(1, 1), pairs=PAIRS, applied_index=1))
    record_damage(tmp_path, "a zeroed page")
    (tmp_path / CRASHED_FILE).touch()
    pages = []
    read = PageFile.read
    monkeypatch.setattr(PageFile, "read", lambda *arguments: pages.append(read(*arguments)) or pages[-1])
    opened(str(tmp_path)).close()
    assert not any(b"value/0300" in page for page in pages)
