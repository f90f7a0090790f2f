"""Scans by simulated clients that read a replica directly, and so bypass the server's pagination."""

from contextlib import closing

from madkv.state.visible import VisiblePairs
from madkv.storage.memory import next_page
from madkv.storage.overlay import OverlaidPairs

PAGE_LIMITS = (1, 1000), (40, 1000), (10**6, 3), (10**6, 1000)
"""Bytes and pairs, chosen so that a page can end by its size, by its length, or with the range."""


def checked_scan(pairs: OverlaidPairs | VisiblePairs, start: bytes, before: bytes) -> list[tuple[bytes, bytes]]:
    """Return the pairs with start <= key < before. Check that a page built from runs equals the one of a walk."""
    if isinstance(pairs, OverlaidPairs) and start < before:
        for limits in PAGE_LIMITS:
            if (page := pairs.page(start, before, *limits)) is not None:
                with closing(pairs.walk(start, before)) as walk:
                    assert page == next_page(walk, *limits), "a page built from runs differs from that of a walk"
    return list(pairs.pairs(start, before))
