"""Estimates how many existing pages of an LMDB table a set of changes would rewrite."""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any

from madkv.storage.batch import Table

SAMPLES = 32


def rewritten_pages(txn: Any, table: Any, changes: Table) -> Iterator[float]:
    """Yield the estimate in parts, each from the stored records between two neighbouring changes.

    If a page's worth of records lies between two changed keys, each has a page of its own. If none does, as in an
    import of new keys, they fill new pages, which a disk writes in long runs. Each part may cost a disk read, so
    take only as many as are needed.
    """
    stat = txn.stat(table)
    if len(changes) < 2 or not stat["leaf_pages"]:
        return
    keys = sorted(changes)
    # A cursor reads the first page of each long value that it passes, so such pages count too.
    page_records = max(1, stat["entries"] // (stat["leaf_pages"] + stat["overflow_pages"]))
    # The first key is no fair sample: it is often a lone one, far from a run of thousands.
    stride = -(-len(keys) // SAMPLES)
    places = range(stride // 2, len(keys) - 1, stride)
    pages_left = stat["leaf_pages"]
    for at in places:
        with txn.cursor(db=table) as cursor:
            following = cursor.iternext(values=False) if cursor.set_range(keys[at]) else ()
            records = len(list(islice(takewhile(keys[at + 1].__gt__, following), page_records)))
        if records == 1 and changes[keys[at]] is changes[keys[at + 1]] is None and not stat["overflow_pages"]:
            continue  # A range delete frees its pages instead of rewriting them.
        pages = min(pages_left, len(keys) * records / len(places) / page_records)
        pages_left -= pages
        yield pages
