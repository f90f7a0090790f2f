"""Parses the two meta pages of an LMDB data file, which describe the last two commits, without using LMDB.

The layout is that of LMDB 0.9, whose data format is stable.
"""

import struct
from pathlib import Path

_META_BYTES = 152
_PAGE_BYTES, _PAGE_BYTES_AT = struct.Struct("=I"), 40
_LAST_PAGE_AND_COMMIT, _LAST_PAGE_AT = struct.Struct("=QQ"), 136


def commits(data_file: Path) -> list[int]:
    """Return the transaction ids of the last two commits."""
    return [commit for _, commit in _read(data_file)[1]]


def used_bytes(data_file: Path) -> int:
    """Return the file size that the last commit requires."""
    page_bytes, metas = _read(data_file)
    last_page, _ = max(metas, key=lambda meta: meta[1])
    return (last_page + 1) * page_bytes


def _read(data_file: Path) -> tuple[int, list[tuple[int, int]]]:
    """Return the page size, and each commit's last page and transaction id."""
    with open(data_file, "rb") as file:
        first = file.read(_META_BYTES)
        (page_bytes,) = _PAGE_BYTES.unpack_from(first, _PAGE_BYTES_AT)
        file.seek(page_bytes)
        metas = [_LAST_PAGE_AND_COMMIT.unpack_from(meta, _LAST_PAGE_AT) for meta in (first, file.read(_META_BYTES))]
    return page_bytes, metas
