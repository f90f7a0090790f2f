"""The prefetch: has the kernel read the pages of a range of keys, many at a time.

A cursor learns where a page is only when it gets there, so it waits for each one in turn. But a branch page lists many
leaves, and a leaf many overflow pages, so one thread can request them together. LMDB takes no part in this, and so a
damaged page cannot abort the process.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from madkv.limits import KIB, MIB, VALUE_BYTES_MAX
from madkv.storage.live_file import LiveFile
from madkv.storage.records import CHECKSUM_BYTES, Damaged
from madkv.storage.trees import DEPTH_MAX, END, Page, Tree

READS_MAX = 32
BATCH_BYTES = 1 * MIB
"""With READS_MAX, this bounds what is in flight. A client's read may wait for that: 10 ms on a cloud volume."""
READ_BYTES_MAX = 128 * KIB
"""The kernel may ignore the rest of a longer request."""


class Prefetched(NamedTuple):
    """What a prefetch has met."""

    last_key: bytes
    has_pieces: bool
    """Whether a record is in pieces. Those are in another table, and have not been read."""


def prefetch(file: LiveFile, tree: Tree, start: bytes, before: bytes, count: int, size_bytes: int) -> Prefetched:
    """Read the first records with start <= key < before, until either limit is reached. Raises Damaged or OSError."""
    last_key = start
    has_pieces = False
    overflow_pages: list[int] = []
    for key, stored in islice(_records(file, tree, start, before), count):
        if isinstance(stored, bytes):
            record_bytes = len(stored)
            has_pieces |= not stored
        else:
            record_bytes = min(stored[1], CHECKSUM_BYTES + VALUE_BYTES_MAX)  # The size may be damaged.
            overflow_pages += file.overflow_pages(stored[0], record_bytes)
        last_key = key
        size_bytes -= len(key) + record_bytes - CHECKSUM_BYTES
        if size_bytes <= 0:
            break
    _load(file, overflow_pages)
    return Prefetched(last_key, has_pieces)


def _records(
    file: LiveFile, tree: Tree, start: bytes, before: bytes
) -> Iterator[tuple[bytes, bytes | tuple[int, int]]]:
    for leaf in _leaves(file, tree, start, before):
        for key, stored in zip(leaf.keys, leaf.records, strict=True):
            if key >= before:
                return
            if key >= start:
                yield key, stored


def _leaves(file: LiveFile, tree: Tree, start: bytes, before: bytes) -> Iterator[Page]:
    """Yield a range's leaves, which are loaded in batches."""
    numbers = _leaf_numbers(file, tree, start, before)
    last_key = b""
    while batch := list(islice(numbers, READS_MAX)):
        _load(file, batch)
        for number in batch:
            leaf = file.page(number)
            if leaf.children or leaf.keys[-1] <= last_key:
                raise Damaged(f"page {number} belongs elsewhere")
            last_key = leaf.keys[-1]
            yield leaf


def _leaf_numbers(file: LiveFile, tree: Tree, start: bytes, before: bytes) -> Iterator[int]:
    """Yield the numbers of a range's leaves. Only branch pages are read."""

    def below(number: int, low: bytes, high: bytes, height: int) -> Iterator[int]:
        if height <= 1:
            yield number
            return
        branch = file.page_between(number, low, high)
        bounds = [low, *branch.keys[1:], high]
        for at in range(bisect_right(bounds, start, lo=1) - 1, len(branch.children)):
            if bounds[at] >= before:
                return
            yield from below(branch.children[at], bounds[at], bounds[at + 1], height - 1)

    if tree.root is not None:
        yield from below(tree.root, b"", END, min(tree.shape[0], DEPTH_MAX))


def _load(file: LiveFile, numbers: Iterable[int]) -> None:
    """Request these pages in batches, and wait for the last page of each."""
    runs = _runs(numbers, READ_BYTES_MAX // file.page_bytes)
    reads = size_bytes = 0
    for run in runs:
        file.request(run.start, len(run))
        reads += 1
        size_bytes += len(run) * file.page_bytes
        if reads == READS_MAX or size_bytes >= BATCH_BYTES or run is runs[-1]:
            file.read(run[-1])
            reads = size_bytes = 0


def _runs(numbers: Iterable[int], pages_max: int) -> list[range]:
    """Group adjacent pages, which cost only one disk operation if they are requested together."""
    runs: list[range] = []
    for number in sorted(numbers):
        if runs and runs[-1].stop == number and len(runs[-1]) < pages_max:
            runs[-1] = range(runs[-1].start, number + 1)
        else:
            runs.append(range(number, number + 1))
    return runs
