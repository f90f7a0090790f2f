"""Finds the damaged pages of a table just before a cursor would step into one, at which LMDB aborts the process."""

from bisect import bisect_left
from contextlib import closing
from pathlib import Path

from madkv.storage.records import Damaged
from madkv.storage.trees import DEPTH_MAX, END, PageFile, Tree

AHEAD_RECORDS = 16
"""This many further records are checked at once, so that a walk does not descend from the root for each."""


class Holes:
    """The keys that lie at a table's damaged pages. Any thread may use it, while it has a transaction open."""

    def __init__(self, path: Path, name: bytes) -> None:
        self._path = path
        self._name = name
        self._intact = b"", b""

    def __contains__(self, key: bytes) -> bool:
        """Return whether there is damage between the last record before a key and the first one from it on."""
        low, high = self._intact
        if not key or low < key <= high:
            return False
        try:
            with closing(PageFile(self._path)) as pages:
                # The caller's transaction keeps the pages of the latest commit from being reused.
                tree = pages.tables(pages.commits()[0])[self._name]
                low = _key_before(pages, tree, key)
                high = _intact_until(pages, tree, low)
        except Damaged, OSError:
            return True
        self._intact = low, high
        return key > high


def _key_before(pages: PageFile, tree: Tree, key: bytes) -> bytes:
    """Return the last stored key before this one; empty if there is none. Raises Damaged."""
    while key and tree.root is not None:
        low, high = b"", END
        number = tree.root
        for _ in range(DEPTH_MAX):
            page = pages.page_between(number, low, high)
            if not page.children:
                break
            child = bisect_left(page.keys, key, lo=1) - 1
            low, high = [low, *page.keys[1:], high][child : child + 2]
            number = page.children[child]
        if earlier := [each for each in page.keys if low <= each < min(key, high)]:
            return earlier[-1]
        key = low
    return b""


def _intact_until(pages: PageFile, tree: Tree, start: bytes) -> bytes:
    last = b""
    for count, found in enumerate(pages.walk(tree, start)):
        if isinstance(found, Damaged) or count > AHEAD_RECORDS:
            return last
        last = found[0]
    return END
