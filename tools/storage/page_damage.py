"""Damages one page of a stopped node's data file, in the ways that real disks do.

`live_pages` walks LMDB's trees (data format of version 0.9), so that damage can be aimed at pages that are in use.
"""

import mmap
import struct
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

from madkv.storage.records import INDEX_START
from madkv.storage.trees import used_bytes

PAGE_BYTES = mmap.PAGESIZE
_PAGE = struct.Struct("=10xHHH")  # flags, and the start and end of the unused space
_NODE = struct.Struct("=IHH")  # size of the value, flags, size of the key; in a branch, the first two are the child
_HEADER = struct.Struct("=80xQ40xQ8xQ")  # root of the free list, root of the catalogue, transaction id
_NUMBER, _ROOT, _OVERFLOW_PAGES = struct.Struct("=Q"), struct.Struct("=40xQ"), struct.Struct("=12xI")
_BRANCH_PAGE, _LEAF_PAGE = 1, 2
_OVERFLOW_NODE, _TABLE_NODE = 1, 2
_NO_PAGE = 2**64 - 1


def image_of(file: Path) -> bytes:
    """Return the used part of a data file. If its node is running, the pages may belong to different commits."""
    with file.open("rb") as opened:
        return opened.read(used_bytes(file))


def page_of(image: bytes, number: int) -> bytes:
    """Return a page of an image. Beyond the image's end, that is zeros."""
    return image[number * PAGE_BYTES : (number + 1) * PAGE_BYTES].ljust(PAGE_BYTES, b"\0")


def live_pages(image: bytes) -> dict[str, list[int]]:
    """Return the numbers of the pages that an intact file uses, by content.

    The leaves and long values of a table are under its name: `pairs`, `sessions`, `log`, `meta` or `pieces`. `TTLs`
    are the leaves with the expiry index. LMDB's own pages are `header`, `catalogue`, `free list` and `branch`.
    """
    headers = [_HEADER.unpack_from(page_of(image, number)) for number in (0, 1)]
    free_list, catalogue, _ = max(headers, key=lambda header: header[-1])
    found = defaultdict(list, header=[0, 1])
    for content, number in (*_walk(image, "free list", free_list), *_walk(image, "catalogue", catalogue)):
        found[content].append(number)
    return dict(found)


def _walk(image: bytes, table: str, number: int) -> Iterator[tuple[str, int]]:
    if number == _NO_PAGE:
        return
    page, key = page_of(image, number), b""
    page_flags, unused_start, _ = _PAGE.unpack_from(page)
    for (node,) in struct.iter_unpack("=H", page[_PAGE.size : unused_start]):
        size, flags, key_bytes = _NODE.unpack_from(page, node)
        value_at = node + _NODE.size + key_bytes
        key = page[node + _NODE.size : value_at]
        if page_flags & _BRANCH_PAGE:
            yield from _walk(image, table, flags << 32 | size)
        elif flags & _TABLE_NODE:
            yield from _walk(image, key.decode().partition(".")[0], *_ROOT.unpack_from(page, value_at))
        elif flags & _OVERFLOW_NODE:
            (first,) = _NUMBER.unpack_from(page, value_at)
            (count,) = _OVERFLOW_PAGES.unpack_from(page_of(image, first))
            yield from ((table, each) for each in range(first, first + count))
    content = "TTLs" if table == "sessions" and key >= INDEX_START else table
    yield "branch" if page_flags & _BRANCH_PAGE else content, number


def flip_bit(file: Path, number: int, rng: Random) -> None:
    """Flip one bit of a page, outside its unused space."""
    page = bytearray(page_of(image_of(file), number))
    flags, unused_start, unused_end = _PAGE.unpack_from(page)
    if number < 2:
        unused_start, unused_end = _HEADER.size, PAGE_BYTES
    elif flags not in (_BRANCH_PAGE, _LEAF_PAGE):
        unused_start = unused_end = PAGE_BYTES
    page[rng.choice([at for at in range(PAGE_BYTES) if not unused_start <= at < unused_end])] ^= 1 << rng.randrange(8)
    _write(file, number, bytes(page))


def zero_page(file: Path, number: int) -> None:
    """Overwrite a page with zeros."""
    _write(file, number, bytes(PAGE_BYTES))


def earlier_content(image: bytes, number: int, earlier: Sequence[bytes]) -> bytes:
    """Return a page's last different content in the `earlier` images, oldest first. A page begins as zeros."""
    contents = (page_of(each, number) for each in reversed(earlier))
    return next((each for each in contents if each != page_of(image, number)), bytes(PAGE_BYTES))


def lose_write(file: Path, number: int, earlier: Sequence[bytes]) -> None:
    """Give a page its `earlier_content`."""
    _write(file, number, earlier_content(image_of(file), number, earlier))


def misdirect(file: Path, number: int, source: int) -> None:
    """Overwrite a page with the page `source`."""
    _write(file, number, page_of(image_of(file), source))


def _write(file: Path, number: int, page: bytes) -> None:
    with file.open("r+b") as opened:
        opened.seek(number * PAGE_BYTES)
        opened.write(page)
