"""Estimates how many existing pages of an LMDB table a set of changes would rewrite."""

from itertools import islice, takewhile
from typing import Any

from madkv.storage.batch import Table

SAMPLES = 32


def rewritten_pages(txn: Any, table: Any, changes: Table) -> float:
    """Return the estimate, from the stored records between some neighbouring changes.

    If a page's worth of records lies between two changed keys, each has a page of its own. If none does, as in an
    import of new keys, they fill new pages, which a disk writes in long runs.
    """
    stat = txn.stat(table)
    if len(changes) < 2 or not stat["leaf_pages"]:
        return 0
    keys, page_records = sorted(changes), max(1, stat["entries"] // stat["leaf_pages"])
    places = range(0, len(keys) - 1, -(-len(keys) // SAMPLES))
    records = 0
    with txn.cursor(db=table) as cursor:
        for at in places:
            if cursor.set_range(keys[at]):
                between = takewhile(keys[at + 1].__gt__, cursor.iternext(values=False))
                records += len(list(islice(between, page_records)))
    return float(min(stat["leaf_pages"], len(keys) * records / len(places) / page_records))
