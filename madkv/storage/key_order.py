"""Compares a key with its neighbours, without reading their values.

An LMDB cursor reads the first page of each long value that it steps on. With a cold cache, stepping to both neighbours
would triple the disk reads of a Put. So their keys are taken from the leaf page, which the lookup has just read.

A Put or a Delete does not read the value that it replaces. So if a flipped key is still in order, and is itself written
before a scrub comes by, only a comparison of the replicas finds that.
"""

from typing import Any

import attrs

from madkv.storage.records import Damaged
from madkv.storage.trees import PageFile, Tree

LEAVES_PER_OVERFLOW_PAGE_MAX = 10
"""In a table with fewer overflow pages, a cursor hardly ever steps on a long value."""


@attrs.frozen
class KeyOrder:
    """The order of the keys in the table `name`. Threads may share it."""

    _file: PageFile
    _name: bytes

    @staticmethod
    def pays_off(stat: dict[str, int], is_large: bool) -> bool:
        """Return whether a table with these statistics should use it. It costs more CPU time than a cursor does.

        It saves only disk reads, so it is of no use in a file that stays cached.
        """
        return is_large and stat["leaf_pages"] <= LEAVES_PER_OVERFLOW_PAGE_MAX * stat["overflow_pages"]

    def confirms(self, txn: Any, key: bytes) -> bool:
        """Return whether a key exists and is in order, as of a read transaction. If not, a cursor must decide."""
        try:
            return self._file.is_in_order(Tree.decode(txn.get(self._name)), key)
        except Damaged, OSError:
            return False
