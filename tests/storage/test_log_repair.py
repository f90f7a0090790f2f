"""Damage to flushed log entries blocks no start. Damage to any others does."""

import os
from contextlib import closing

import pytest

from madkv.operate.check import examine
from madkv.raft.messages import HardState
from madkv.storage import log_repair
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import COMPACTING_FILE
from madkv.storage.records import Damaged, index_key
from tests.storage.pages import OVERFLOW, pages_with, read_pages, spoil, write_page
from tools.fixtures.stores import change, commit, configuration, entries, entry, log_of, opened

PAIRS = {b"pair/%03d" % number: b"value/%03d" % number * number for number in range(300)}
UNFLUSHED = (*entries(901, 1199, 2), entry(1200, 3))


@pytest.fixture
def path(tmp_path):
    with closing(opened(str(tmp_path))) as store:
        log = entry(1, payload=b"long" * 5000), change(2, 1, 1, 2), *entries(3, 800), *entries(801, 900, 2), *UNFLUSHED
        commit(store, Batch(HardState(3), log, PAIRS, {b"row": b"content"}, 900))
    return tmp_path


def assert_repaired(path):
    with closing(opened(str(path))) as store:
        assert (store.snapshot_index, store.snapshot_term, store.hard_state) == (900, 2, HardState(3))
        assert store.configuration_at(900) == configuration(1, 2) and log_of(store) == list(UNFLUSHED)
        assert dict(store.walk()) == PAIRS and store.sessions() == [(b"row", b"content")] and not store.damage
        commit(store, Batch(entries=(entry(1201, 3),)))


@pytest.mark.parametrize("how", ["flipped", "zeroed", "stale", "misdirected"])
@pytest.mark.parametrize("text", [b"e3.1", b"e400.1"])
def test_damaged_flushed_entries_are_dropped(path, caplog, text, how):
    spoil(path, text, how, b"e1000.2")
    assert_repaired(path)
    assert "dropped the log up to entry 900" in caplog.text


def test_the_repaired_file_is_sound(path):
    spoil(path, b"longlong", "zeroed", kind=OVERFLOW)
    assert_repaired(path)
    assert not examine(path, lambda *progress: None).damage


def test_the_last_flushed_entry_is_not_needed_between_two_of_one_term(path):
    spoil(path, b"e900.2", "flipped")
    assert_repaired(path)


def test_a_damaged_page_of_compacted_entries_is_dropped(path):
    with closing(opened(str(path))) as store:
        commit(store, Batch(compact_to=900))
    spoil(path, b"e400.1", "zeroed")
    assert_repaired(path)


def assert_refused(path):
    before = read_pages(path)
    with pytest.raises(Damaged, match=r"data\.mdb"):
        opened(str(path))
    assert read_pages(path) == before and COMPACTING_FILE not in os.listdir(path)


@pytest.mark.parametrize(
    ("text", "how"),
    [(b"e901.2", "flipped"), (index_key(1200), "flipped"), (b"e1050.2", "zeroed"), (b"e1200.3", "zeroed")],
)
def test_unflushed_entries_are_never_dropped(path, text, how):
    spoil(path, b"e400.1", "flipped")
    spoil(path, text, how)
    assert_refused(path)


def test_a_repair_does_not_hide_that_the_log_has_lost_its_end(path):
    spoil(path, b"e400.1", "zeroed")
    for number, page in pages_with(path, b"e1200.3").items():
        write_page(
            path, number, page[:12] + (int.from_bytes(page[12:14], "little") - 2).to_bytes(2, "little") + page[14:]
        )
    assert_refused(path)


def test_a_repair_does_not_hide_a_damaged_page_of_pairs(path):
    spoil(path, b"e400.1", "flipped")
    spoil(path, b"value/100", "zeroed")
    assert_refused(path)


def test_a_repair_does_not_fill_the_disk(path, monkeypatch):
    monkeypatch.setattr(log_repair, "free_bytes", lambda path: 4096)
    spoil(path, b"e400.1", "flipped")
    assert_refused(path)


def test_a_repair_does_not_go_back_to_the_previous_commit(path):
    with closing(opened(str(path))) as store:
        commit(store, Batch(entries=(entry(1201, 3),)))
        last_commit = store.file.environment.info()["last_txnid"]
    spoil(path, b"e400.1", "flipped")
    write_page(path, last_commit % 2, bytes(4096))
    with pytest.raises(Damaged):
        opened(str(path))
