"""The scrub and `madkv check` read the disk, even if the page cache has the whole file."""

import errno
import os
import resource
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from random import Random

import pytest

from madkv.replica.integrity.scrub import LOG, META, check_step
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.files import file_system
from madkv.storage.offline.check import Report, check_data
from madkv.storage.records import Damaged
from madkv.storage.snapshot import PAIRS, SESSIONS
from tests import SEED
from tests.storage.pages import pages_with, read_pages, write_page
from tools.fixtures.stores import commit, entries, opened
from tools.storage import page_damage

SHORT = {b"pair/%04d" % number: b"short/%04d" % number + bytes(200) for number in range(500)}


@pytest.fixture
def store(tmp_path):
    if file_system(tmp_path) not in ("ext4", "xfs"):
        pytest.skip("this file system may have no direct I/O")
    with closing(opened(str(tmp_path))) as store:
        pairs = SHORT | {b"long": bytes(9000) + b"end of long"}
        commit(store, Batch(entries=entries(1, 1), pairs=pairs, sessions={b"row": b"content"}, applied_index=1))
        store.is_fragmented = True
        commit(store, Batch(pairs={b"cut": bytes(9000) + b"last piece"}, applied_index=1))
        yield store


def scrub(view):
    for table in PAIRS, SESSIONS, META, LOG:
        start = b""
        while start is not None:
            start, _ = check_step(view, table, start)


@pytest.mark.parametrize(
    "text", [b"short/0000", b"short/0499", b"end of long", b"last piece", b"content", b"identity", b"e1.1"]
)
def test_the_scrub_finds_a_write_that_reached_only_the_cache(store, monkeypatch, text):
    def lossy_read(file, buffers, offset, read=os.preadv):
        count = read(file, buffers, offset)
        buffers[0][:] = buffers[0][:].replace(text, bytes(len(text)))
        return count

    monkeypatch.setattr(os, "preadv", lossy_read)
    with closing(store.open_view()) as view, pytest.raises(Damaged, match="on the disk differs"):
        scrub(view)


@pytest.mark.parametrize("kind", ["zeroed", "out of range"])
def test_the_scrub_checks_the_free_list(store, tmp_path, kind):
    file = tmp_path / DATA_FILE
    (number,) = page_damage.live_pages(page_damage.image_of(file))["free list"]
    with file.open("r+b") as data:  # The page ends with the number of a free page.
        data.seek((number + 1) * page_damage.PAGE_BYTES - 2)
        data.write(b"\1")
    if kind == "zeroed":
        page_damage.zero_page(file, number)
    with closing(store.open_view()) as view, pytest.raises(Damaged, match=r"free pages|page \d+ is damaged"):
        scrub(view)


@pytest.mark.parametrize("table", [b"pairs.0", b"pairs.1"], ids=["filled", "empty"])
@pytest.mark.parametrize("at", [6, 8, 16, 24, 32], ids=["depth", "branches", "leaves", "overflow pages", "records"])
def test_the_scrub_checks_the_counters_of_a_small_table(store, tmp_path, table, at):
    for number, page in pages_with(tmp_path, table).items():
        flipped = bytearray(page)
        flipped[page.rindex(table) + len(table) + at] ^= 8
        write_page(tmp_path, number, flipped)
    with closing(store.open_view()) as view, pytest.raises(Damaged, match="counters"):
        scrub(view)


@pytest.mark.parametrize(("code", "is_damage"), [(errno.EIO, True), (errno.EINVAL, False), (errno.ENOMEM, False)])
def test_only_an_unreadable_page_counts_as_damage(store, monkeypatch, code, is_damage):
    def refuse(*arguments):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "preadv", refuse)
    with closing(store.open_view()) as view, pytest.raises(Damaged) if is_damage else nullcontext():
        scrub(view)


def test_the_scrub_works_without_direct_io(store, monkeypatch):
    monkeypatch.delattr(os, "O_DIRECT")
    with closing(store.open_view()) as view:
        scrub(view)


def test_concurrent_commits_cause_no_finding(store):
    random = Random(SEED)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(20):
            with closing(store.open_view()) as view:
                scrubbing = pool.submit(scrub, view)
                for _ in range(3):
                    values = None, b"", random.randbytes(500), random.randbytes(5000)
                    pairs = {key: random.choice(values) for key in random.sample(list(SHORT), 50)}
                    commit(store, Batch(pairs=pairs, applied_index=1))
                scrubbing.result()


def test_check_reads_a_cached_file_from_the_disk(store, tmp_path):
    (copy := tmp_path / "copy").mkdir()
    with (copy / DATA_FILE).open("wb") as file:
        size = file.write(b"".join(read_pages(tmp_path)))
        file.flush()
        os.fsync(file.fileno())
    before = resource.getrusage(resource.RUSAGE_SELF).ru_inblock
    check_data(copy, Report(), lambda node: None, lambda *progress: None)
    assert 512 * (resource.getrusage(resource.RUSAGE_SELF).ru_inblock - before) > size / 2
