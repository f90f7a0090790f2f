"""A load generator that validates every response. Every release with format level 4 can run it.

    load.py ADDRESSES NAME

It runs rounds of calls until EOF on stdin, then prints the round count and the seconds of its slowest step. It exits on
any failed call or bad response.
"""

import select
import sys
import time
from itertools import count, pairwise

from madkv.client.blocking import BlockingClient

LEASE_SECONDS = 120
"""Far longer than a leader election on a busy machine."""
TOTALS = (b"total/added", b"total/transacted", b"total/locked")
"""Counters that every client increments once per round, each by a different mechanism."""


def increment(store, key: bytes) -> None:
    """Read and write a key in two calls. Only a transaction or a lock makes this atomic."""
    store.put(key, b"%d" % (int(store.get(key) or 0) + 1))


def main(addresses: str, name: bytes) -> tuple[int, float]:
    added, transacted, locked = TOTALS
    key = b"rounds/" + name
    with BlockingClient(addresses) as store, store.lease(LEASE_SECONDS) as lease:
        lease.put(b"alive/" + name, b"")
        changes = (change.value for change in store.watch(key, key) if not change.is_start)
        last_value, last_sum = None, 0
        times = [time.monotonic()]  # Each step between two of them has one write, or a lock with its writes.
        for rounds in count(1):
            value = b"%d" % rounds
            assert store.swap(key, value) == last_value, "a write was lost or applied twice"
            times.append(time.monotonic())
            while (seen := next(changes)) != value:
                assert seen == last_value, "the watch skipped a change"  # a restarted watch repeats the pair
            total = store.add(added)
            times.append(time.monotonic())
            assert total > last_sum
            last_value, last_sum = value, total
            store.transact(lambda txn: increment(txn, transacted))
            times.append(time.monotonic())
            with store.lock(b"lock", LEASE_SECONDS) as lock:
                assert int(store.swap(b"token", b"%d" % lock.token) or 0) < lock.token, "a fencing token decreased"
                increment(store, locked)
            assert store.get(b"alive/" + name) == b"", "the lease was lost"
            times.append(time.monotonic())
            if select.select([sys.stdin], [], [], 0.05)[0]:
                break
    return rounds, max(end - start for start, end in pairwise(times))


if __name__ == "__main__":
    print(*main(sys.argv[1], sys.argv[2].encode()))
