"""A write to a key with a long value reads one page of that value, and none of its neighbours' values."""

from contextlib import closing

import pytest

from madkv.storage.records import Damaged
from tests.storage.filled_store import flush_of
from tests.storage.page_cache import cached_pages, opened_as_large, opened_cold
from tests.storage.pages import PAGE_BYTES, pages_with, read_pages, write_page
from tools.fixtures.stores import commit

KEYS = [b"key/%03d" % number for number in range(0, 600, 2)]


def fill(path, value_bytes):
    """Return the pages that hold values."""
    pairs = dict.fromkeys(KEYS, b"v" * value_bytes)
    pairs[KEYS[0]] = b"v" * 500_000
    with closing(opened_as_large(path)) as store:
        commit(store, flush_of(store, pairs, {}))
    return {number for number, page in enumerate(read_pages(path)) if b"vvvv" in page}


@pytest.mark.parametrize("pages", [0.52, 0.95, 2, 3.5, 4])
def test_a_lookup_reads_one_page_of_values(tmp_path, pages):
    values = fill(tmp_path, int(pages * PAGE_BYTES))
    with closing(opened_cold(tmp_path)) as store, closing(store.open_view()) as view:
        unread = values - cached_pages(tmp_path)
        for key in KEYS[::3]:
            assert view.exists(key)
            assert store.exists(key)
        assert len(cached_pages(tmp_path) & unread) <= len(KEYS[::3])


@pytest.mark.parametrize("value", [b"new", None])
def test_a_flush_needs_no_values_that_the_lookups_have_not_read(tmp_path, value):
    values = fill(tmp_path, PAGE_BYTES - 200)
    keys = KEYS[::-10]
    with closing(opened_cold(tmp_path)) as store:
        assert all(store.exists(key) for key in keys)
        unread = values - cached_pages(tmp_path)
        commit(store, flush_of(store, dict.fromkeys(keys, value), {}))
        assert not cached_pages(tmp_path) & unread


@pytest.mark.parametrize("flipped", [b"key/000", b"key/110"])
def test_a_key_that_is_out_of_order_is_detected(tmp_path, flipped):
    fill(tmp_path, PAGE_BYTES)
    for number, page in pages_with(tmp_path, b"key/100").items():
        write_page(tmp_path, number, page.replace(b"key/100", flipped))
    neighbour = b"key/098" if flipped < b"key/100" else b"key/102"
    with closing(opened_as_large(tmp_path)) as store:
        for key in b"key/100", neighbour:
            with pytest.raises(Damaged):
                store.exists(key)
