"""Copies `jobs/` to `copy/`, and logs each change that it handles. The argument is the store's address."""

import sys

from madkv import BlockingClient


def handle(txn, change):
    txn.put_next("log/", b"%d %b" % (change.version, change.key or b"start"))
    txn.put("copy-count", str(int(txn.get("copy-count") or 0) + 1))
    if change.is_start:
        for key in txn.keys(prefix="copy/"):
            txn.delete(key)
    elif change.value is None:
        txn.delete(b"copy/" + change.key)
    else:
        txn.put(b"copy/" + change.key, change.value)


BlockingClient(sys.argv[1], timeout=2).follow("copy-position", handle, prefix="jobs/")
