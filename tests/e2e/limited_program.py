"""A program that may write `web/` and read `config/`. It also runs with the client of 0.1.0's third release.

Arguments: the store's address, the directory of its certificate, and the name of the error that it expects. A partition
starts at `web/m`, and the operator writes keys between its two prefixes.
"""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from madkv.client.blocking import BlockingClient
from madkv.errors import InvalidArgument
from madkv.tls import TLSFiles

TIMEOUT_SECONDS = 60
"""A denial that were retried would end in TimedOut."""


def transfer(txn: Any) -> None:
    txn.get(b"config/a")
    txn.put(b"web/a", b"%d" % (int(txn.get(b"web/a") or 0) - 1))
    txn.put(b"web/z", b"%d" % (int(txn.get(b"web/z") or 0) + 1))


def within_its_rights(store: BlockingClient) -> None:
    store.delete_range(prefix=b"web/")
    with closing(store.watch(prefix=b"web/w")) as changes:
        assert next(changes).is_start
        store.put(b"web/w", b"1")
        assert next(changes).key == b"web/w"
    with ThreadPoolExecutor(3) as pool:  # conflicts make them take turns
        list(pool.map(lambda _: store.transact(transfer), range(12)))
    assert store.get_many([b"config/a", b"web/a", b"web/z"]) == {b"config/a": b"c", b"web/a": b"-12", b"web/z": b"12"}
    assert [key for key, _ in store.scan(b"web/", b"web/~")] == [b"web/a", b"web/w", b"web/z"]
    assert [key for key, _ in store.pairs(prefix=b"web/", reverse=True)] == [b"web/z", b"web/w", b"web/a"]
    with store.lock(b"web/lock") as lock, store.semaphore(b"web/pool", 2), store.lease() as lease:
        lease.put(b"web/b", b"")
        lease.put(b"web/y", b"")
        assert lock.is_held
    assert store.get(b"web/lock") is store.get(b"web/b") is store.get(b"web/y") is None
    assert store.add(b"web/count", 2, seconds=60) == 2


def beyond_its_rights(store: BlockingClient, expected: str) -> None:
    def write_both(first: bytes, second: bytes) -> None:
        store.transact(lambda txn: (txn.put(first, b"x"), txn.put(second, b"x")))

    def lease_put() -> None:
        with store.lease() as lease:
            lease.put(b"web/b", b"")
            lease.put(b"other/a", b"")

    calls: dict[str, Callable[[], object]] = {
        "get": lambda: store.get(b"other/a"),
        "get_many": lambda: store.get_many([b"web/z", b"other/a"]),
        "put": lambda: store.put(b"config/a", b"x"),
        "add": lambda: store.add(b"config/n"),
        "scan": lambda: store.scan(b"a", b"z"),
        "pairs": lambda: list(store.pairs()),
        "delete_range": lambda: store.delete_range(prefix=b"config/"),
        "watch": lambda: next(iter(store.watch(prefix=b"other/"))),
        "live_copy": lambda: store.live_copy(prefix=b"other/").__enter__(),
        "read in a transaction": lambda: store.transact(lambda txn: txn.get(b"other/a")),
        "write at the coordinator": lambda: write_both(b"config/a", b"web/z"),
        "write at a participant": lambda: write_both(b"web/z", b"config/a"),
        "lock": lambda: store.lock(b"other/lock").__enter__(),
        "semaphore": lambda: store.semaphore(b"other/pool", 2).__enter__(),
        "lease": lease_put,
    }
    for name, call in calls.items():
        try:
            call()
        except InvalidArgument as error:
            assert type(error).__name__ == expected and "program web may not" in str(error), (name, error)
        else:
            raise AssertionError(f"{name} was not denied")
    assert store.get_many([b"config/a", b"web/z"]) == {b"config/a": b"c", b"web/z": b"12"}


def main(address: str, directory: str, expected: str) -> None:
    tls = TLSFiles(*(f"{directory}/{name}" for name in ("ca.pem", "client.pem", "client.key")))
    with BlockingClient(address, tls=tls, timeout=TIMEOUT_SECONDS) as store:
        within_its_rights(store)
        beyond_its_rights(store, expected)


if __name__ == "__main__":
    main(*sys.argv[1:])
