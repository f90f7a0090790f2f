"""Record pickles of what the clients of a release return and raise. Never regenerate a release's record.

    PYTHON_OF_A_RELEASE tests/released/pickles.py ADDRESS >tests/released/pickles-COMMIT.json

ADDRESS is that of an empty store. For each object, the record has its pickle and the result of `describe`.
"""

import json
import pickle
import sys
from collections.abc import Iterator
from contextlib import suppress

from madkv import errors
from madkv.client.blocking import BlockingClient
from madkv.tls import TLSFiles

CALLS = {
    "get_many": lambda store: store.get_many([b"key", b"missing"]),
    "get_many of text": lambda store: store.get_many(["key", "missing"]),
    "scan": lambda store: store.scan(b"k", b"l"),
    "pairs": lambda store: list(store.pairs(prefix=b"k")),
    "keys": lambda store: list(store.keys(prefix=b"k")),
    "key_info": lambda store: store.key_info(b"key"),
    "watch": lambda store: [next(watch) for watch in [store.watch(prefix=b"k")] for _ in range(2)],
    "together": lambda store: next(store.watch(prefix=b"k").together()),
    "get_many in a transaction": lambda store: store.transact(lambda txn: txn.get_many(["key"])),
    "take": lambda store: [queue.take() for queue in [store.queue("jobs")] if queue.put(b"value")],
    "counts": lambda store: store.queue("jobs").counts(),
    "get_versioned": lambda store: store.get_versioned(b"key"),
    "pairs with versions": lambda store: list(store.pairs(prefix=b"k", versions=True)),
    "lock_waiters": lambda store: store.lock_waiters(b"lock"),
}


def describe(value: object) -> object:
    """Return the class name and the contents of a value, as JSON."""
    if isinstance(value, errors.MadKVError):
        return [type(value).__name__, str(value), repr(sorted(vars(value).items()))]
    if isinstance(value, TLSFiles):
        return [str(path) for path in (value.ca, value.certificate, value.key)]
    return [type(value).__name__, repr(value)]


def results(address: str) -> Iterator[tuple[str, object]]:
    """Yield an instance of every error class, and the result of each call that this release supports."""
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.MadKVError):
            yield name, kind("text")
    yield "TLSFiles", TLSFiles("ca", "certificate", "key")
    with BlockingClient(address) as store:
        store.put(b"key", b"value")
        for name, call in CALLS.items():
            with suppress(AttributeError, TypeError, errors.InvalidArgument):
                yield name, call(store)


if __name__ == "__main__":
    lines = [
        f"{json.dumps(name)}: {json.dumps([pickle.dumps(each).hex(), describe(each)])}"
        for name, each in results(sys.argv[1])
    ]
    print("{\n" + ",\n".join(lines) + "\n}")
