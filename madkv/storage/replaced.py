"""Finds the checksums of the records that a flush replaces, which it subtracts from their table's sum.

py-lmdb returns only whole records. With a cold cache, a commit that deletes a thousand long values would thus wait for
a gigabyte from the disk. So where records are long, only their first pages are read, without LMDB. That costs more CPU
time than a lookup, which is why short records do not go this way too.
"""

from contextlib import suppress
from typing import Any

from madkv.storage.checked_table import LONG_RECORD_BYTES
from madkv.storage.data_file import DataFile
from madkv.storage.trees import PageFile, Tree


class ReplacedRecords:
    """Looks up the records of one table before a write transaction changes them. Close it afterwards."""

    def __init__(self, file: DataFile, txn: Any, table: Any, name: bytes) -> None:
        self._file = file
        self._txn = txn
        self._table = table
        self._tree = Tree.decode(txn.get(name))
        self._pages: PageFile | None = None
        self._cache: dict[int, bytes] = {}
        if file.is_random_access and txn.stat(table)["overflow_pages"]:  # Even one long value takes hundreds of reads.
            self._bypass_lmdb()

    def close(self) -> None:
        """Close the file."""
        if self._pages is not None:
            self._pages.close()

    def get(self, key: bytes) -> bytes | None:
        """Return a key's record, or at least its checksum; None if it has none. Raises Damaged or lmdb.Error."""
        if self._pages is not None:
            return self._pages.checksum_of(self._tree, key, self._cache)
        record: bytes | None = self._txn.get(key, None, self._table)
        if record is not None and len(record) >= LONG_RECORD_BYTES:
            self._bypass_lmdb()
        return record

    def _bypass_lmdb(self) -> None:
        with suppress(OSError):  # The process may have no file descriptor left.
            self._pages = PageFile(self._file.path, self._file.page_bytes)
