"""Finds and damages the pages of a data file."""

import mmap
import os
import struct
from pathlib import Path

from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.trees import used_bytes

PAGE_BYTES = mmap.PAGESIZE
BRANCH, LEAF, OVERFLOW = 1, 2, 4
PAGE_HEAD = struct.Struct("=QHHH")  # page number, padding, flags, end of the record list
SEARCHED_BYTES = 1 << 20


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


def lose_last_record(data_file: Path, record: bytes) -> None:
    """Drop the last record from every leaf page that contains this record."""
    with open(data_file, "rb") as file:
        data = bytearray(file.read(SEARCHED_BYTES))
    for page in range(0, len(data), PAGE_BYTES):
        _, _, flags, lower = PAGE_HEAD.unpack_from(data, page)
        if flags & LEAF and record in data[page : page + PAGE_BYTES]:
            PAGE_HEAD.pack_into(data, page, *PAGE_HEAD.unpack_from(data, page)[:3], lower - 2)
    with open(data_file, "r+b") as file:
        file.write(data)
