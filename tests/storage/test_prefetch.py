"""A prefetch requests the pages that a step of a long walk will read, and few others."""

import os
import struct
from contextlib import closing, suppress
from itertools import islice
from random import Random

import pytest

from madkv.limits import MIB
from madkv.storage.live_file import LiveFile
from madkv.storage.prefetch import READS_MAX
from madkv.storage.records import INDEX_BY_KEY, Damaged
from tests import SEED
from tests.needs import need_linux
from tests.storage.filled_store import flush_of
from tests.storage.page_cache import cached_pages, opened_as_large, opened_cold
from tests.storage.pages import BRANCH, PAGE_BYTES, pages_with, write_page
from tools.fixtures.stores import commit

KEYS = [b"key/%04d" % number for number in range(1000)]


@pytest.fixture
def requests(monkeypatch):
    """The pages of each request to the kernel."""
    need_linux("posix_fadvise")
    requests = []

    def advise(file, offset, size, advice, original=os.posix_fadvise):
        if advice == os.POSIX_FADV_WILLNEED:
            requests.append(range(offset // PAGE_BYTES, (offset + size) // PAGE_BYTES))
        original(file, offset, size, advice)

    monkeypatch.setattr(os, "posix_fadvise", advise)
    return requests


def filled(path, value_bytes, commits=1):
    """Return a store. Many commits scatter its pages."""
    store = opened_as_large(path)
    for first in range(commits):
        pairs = dict.fromkeys(KEYS[first::commits], bytes(value_bytes))
        commit(store, flush_of(store, pairs, {INDEX_BY_KEY + key: bytes(8) for key in pairs}))
    return store


def prefetch_all(store):
    with closing(store.open_view()) as view:
        return view.prefetch(b"", None, len(KEYS), 64 * MIB, has_deadlines=False)


@pytest.mark.parametrize("value_bytes", [900, 3900, 9000])
@pytest.mark.parametrize("limit", ["key", "count", "size"])
def test_the_walk_finds_its_pages_requested(tmp_path, requests, value_bytes, limit):
    filled(tmp_path, value_bytes, commits=5).close()
    before = KEYS[500] if limit == "key" else None
    count = 300 if limit == "count" else len(KEYS)
    size_bytes = 300 * (len(KEYS[0]) + value_bytes) if limit == "size" else 64 * MIB
    with closing(opened_cold(tmp_path)) as store, closing(store.open_view()) as view:
        next(view.walk(KEYS[200], None, False))  # The previous step has ended here.
        assert view.prefetch(KEYS[200], before, count, size_bytes, has_deadlines=True)
        expected = cached_pages(tmp_path).union(*requests)
        for key, _ in islice(view.walk(KEYS[200], None, False), 300):
            assert view.row(INDEX_BY_KEY + key)
        assert cached_pages(tmp_path) <= expected
        assert sum(map(len, requests)) < view.tree(b"pairs.0").pages / 3 + READS_MAX


def test_adjacent_pages_share_a_request(tmp_path, requests):
    with closing(filled(tmp_path, PAGE_BYTES - 200)) as store:
        assert prefetch_all(store)
    assert 0 < len(requests) < len(KEYS) / 5


def test_few_reads_are_in_flight(tmp_path, requests, monkeypatch):
    batches = []

    def read(file, number, original=LiveFile.read):
        batches.append(len(requests))
        requests.clear()
        return original(file, number)

    with closing(filled(tmp_path, PAGE_BYTES - 200)) as store:
        commit(store, flush_of(store, dict.fromkeys(KEYS[::2]), {}))
        monkeypatch.setattr(LiveFile, "read", read)
        assert prefetch_all(store)
    assert max(batches) == READS_MAX
    assert not requests


def test_a_system_without_posix_fadvise_declines(tmp_path, monkeypatch):
    with closing(filled(tmp_path, 10)) as store:
        monkeypatch.delattr(os, "posix_fadvise", raising=False)
        assert not prefetch_all(store)


def test_only_a_step_with_pieces_is_declined(tmp_path, requests):
    with closing(filled(tmp_path, 10)) as store:
        store.is_fragmented = True
        commit(store, flush_of(store, {KEYS[500]: bytes(50_000)}, {}))
        assert not prefetch_all(store)
        with closing(store.open_view()) as view:
            assert view.prefetch(b"", None, 100, MIB, has_deadlines=False)


def test_damaged_pages_cause_only_bounded_reads_or_damaged(tmp_path, requests):
    random = Random(SEED)
    with closing(filled(tmp_path, PAGE_BYTES)) as store:
        pages = pages_with(tmp_path, b"key/") | pages_with(tmp_path, b"key/", BRANCH)
        for number, page in random.choices(list(pages.items()), k=200):
            damaged = bytearray(page)
            at = random.choice([random.randrange(32), PAGE_BYTES - 8 - random.randrange(100)])
            struct.pack_into("=Q", damaged, at, random.choice([0, number, 2**64 - 1, random.getrandbits(64)]))
            write_page(tmp_path, number, damaged)
            requests.clear()
            with suppress(Damaged):
                prefetch_all(store)
            assert sum(map(len, requests)) < 3 * len(KEYS)
            write_page(tmp_path, number, page)
