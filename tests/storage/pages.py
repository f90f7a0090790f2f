"""Finds and damages the pages of a data file."""

import mmap
import os

from madkv.storage.directory import DATA_FILE
from madkv.storage.trees import used_bytes

PAGE_BYTES = mmap.PAGESIZE
BRANCH, LEAF, OVERFLOW = 1, 2, 4


def read_pages(directory):
    with (directory / DATA_FILE).open("rb") as file:
        return [file.read(PAGE_BYTES) for _ in range(used_bytes(directory / DATA_FILE) // PAGE_BYTES)]


def pages_with(directory, text, kind=LEAF):
    """Return the pages of this kind that contain `text`, by number. Free pages are included."""
    found = {number: page for number, page in enumerate(read_pages(directory)) if text in page and page[10] == kind}
    assert found
    return found


def write_page(directory, number, page):
    with (directory / DATA_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), page, number * PAGE_BYTES)


def spoil(directory, text, how, other=b"", kind=LEAF):
    """Damage the pages that contain `text`. A stale or a misdirected one gets the content of the leaf with `other`."""
    source = other and pages_with(directory, other).popitem()[1]
    for number, page in pages_with(directory, text, kind).items():
        contents = {
            "flipped": page.replace(text, text[:-1] + bytes([text[-1] ^ 0x40])) if text else page,
            "zeroed": bytes(PAGE_BYTES),
            "stale": page[:8] + source[8:],
            "misdirected": source,
        }
        write_page(directory, number, contents[how])
