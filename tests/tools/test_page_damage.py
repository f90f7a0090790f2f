"""The functions that damage pages find the pages in use, and change only the one that they aim at."""

from pathlib import Path
from random import Random

import lmdb
import pytest

from tools.storage import page_damage
from tools.storage.page_damage import PAGE_BYTES, image_of, live_pages, page_of


def write(directory: Path, value: bytes) -> dict[str, int]:
    """Write a table of pairs with one long value, and return LMDB's statistics of it."""
    with lmdb.open(str(directory), max_dbs=1, sync=False) as environment:
        table = environment.open_db(b"pairs.0")
        with environment.begin(table, write=True) as txn:
            for number in range(1000):
                txn.put(b"%d" % number, value * (20 if number else 3 * PAGE_BYTES))
            return dict(txn.stat(table))


def test_the_live_pages_are_those_that_lmdb_counts(tmp_path: Path) -> None:
    write(tmp_path, b"1")
    stat = write(tmp_path, b"2")
    assert {content: len(set(pages)) for content, pages in live_pages(image_of(tmp_path / "data.mdb")).items()} == {
        "header": 2,
        "catalogue": 1,
        "free list": 1,
        "branch": stat["branch_pages"],
        "pairs": stat["leaf_pages"] + stat["overflow_pages"],
    }


@pytest.mark.parametrize("kind", ["flipped", "zeroed", "lost", "misdirected"])
def test_only_the_chosen_page_is_damaged(kind: str, tmp_path: Path) -> None:
    file, images = tmp_path / "data.mdb", []
    for value in (b"1", b"2", b"3", b"4"):
        write(tmp_path, value)
        images.append(image_of(file))
    *_, source, number = live_pages(images[-1])["pairs"]
    if kind == "flipped":
        page_damage.flip_bit(file, number, Random(0))
    elif kind == "zeroed":
        page_damage.zero_page(file, number)
    elif kind == "lost":
        page_damage.lose_write(file, number, images)
    else:
        page_damage.misdirect(file, number, source)
    before, after = images[-1], image_of(file)
    pages = range(len(before) // PAGE_BYTES)
    assert [each for each in pages if page_of(before, each) != page_of(after, each)] == [number]
