"""In a file with many free pages, a commit must not make LMDB search for adjacent ones."""

import random

import pytest

from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.state.operations import RaiseLevel, encode
from madkv.storage import durable
from madkv.storage.batch import Batch
from madkv.storage.log_table import PIECE_BYTES, PIECES_LEVEL
from madkv.storage.records import Damaged, encode_entry, index_key
from tests.storage.test_check import change_table
from tests.storage.test_journal import report_of
from tools.fixtures.stores import commit, entry, log_of, opened

KEYS = [b"%06d" % number for number in range(8000)]
OVERHEAD = len(encode_entry(entry(1, payload=b"")))


def fragmented(path, level=PIECES_LEVEL):
    """Return a store with three entries, in which free pages alternate with used ones."""
    store = opened(str(path))
    raised = Entry(1, 1, EntryKind.LEVEL, encode(0, RaiseLevel(level)))
    commit(store, Batch(entries=(raised, entry(2)), pairs=dict.fromkeys(KEYS, bytes(3000)), applied_index=1))
    commit(store, Batch(pairs=dict.fromkeys(KEYS[::2]), applied_index=2))
    commit(store, Batch(entries=(entry(3),)))
    store.room()
    return store


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch):
    monkeypatch.setattr(durable, "FRAGMENTED_BYTES", 8 << 20)


def long_entries(first, term=1):
    sizes = [PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 2 * PIECE_BYTES, OVERHEAD, 1_000_000]
    rng = random.Random(term)
    return tuple(entry(first + at, term, rng.randbytes(size - OVERHEAD)) for at, size in enumerate(sizes))


@pytest.mark.parametrize(("level", "grows"), [(PIECES_LEVEL, False), (PIECES_LEVEL - 1, True)])
def test_long_entries_use_scattered_pages_once_the_format_level_allows_it(tmp_path, level, grows):
    store = fragmented(tmp_path, level)
    used = store.file.used_bytes
    commit(store, Batch(entries=long_entries(4)))
    assert (store.file.used_bytes > used + 500_000) is grows
    store.close()


def test_a_journal_uses_scattered_pages(tmp_path):
    store, pairs = fragmented(tmp_path), dict.fromkeys(KEYS[:1000], bytes(900))
    used = store.file.used_bytes
    commit(store, Batch(pairs=pairs, applied_index=3, totals=(0, 0)))
    assert store.file.used_bytes == used
    store.close()
    store = opened(str(tmp_path))
    assert store.journal.tables[0] == pairs
    store.close()


def test_entries_in_pieces_are_read_replaced_and_compacted(tmp_path):
    store = fragmented(tmp_path)
    commit(store, Batch(entries=long_entries(4)))
    commit(store, Batch(HardState(2), long_entries(8, term=2), applied_index=13))
    expected = [*long_entries(4)[:4], *long_entries(8, term=2)]
    assert [store.entries(each.index, 13, 0)[0] for each in expected] == expected
    snapshot = store.open_snapshot()
    assert snapshot.head.last_term == 2
    snapshot.close()
    commit(store, Batch(compact_to=7))
    for _ in range(2):  # before and after the compacted entries are deleted
        store.close()
        assert not report_of(tmp_path).damage
        store = opened(str(tmp_path))
        assert log_of(store) == expected[4:]
        commit(store, Batch())
    store.close()


@pytest.mark.parametrize("number", [0, 1, 246])
@pytest.mark.parametrize("piece", [None, bytes(PIECE_BYTES)])
def test_a_lost_or_damaged_piece_stops_the_start_and_fails_the_check(tmp_path, number, piece):
    store = fragmented(tmp_path)
    commit(store, Batch(entries=long_entries(4)))
    store.close()
    change_table(tmp_path, b"log.0", {index_key(9) + (number.to_bytes(2) if number else b""): piece})
    with pytest.raises(Damaged):
        opened(str(tmp_path))
    assert [each for each in report_of(tmp_path).damage if each.startswith("log.0: ")]
