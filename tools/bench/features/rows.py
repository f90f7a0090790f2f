"""The rows of the table: each workload with its interfaces, sizes and stores.

To add a feature, write its workload in `workloads.py`, and its row here.
"""

from typing import NamedTuple

from tools.bench.features import workloads
from tools.bench.features.stores import Setup
from tools.bench.features.trial import Workload

SIZES = "small", "large"
CLIENTS = "asyncio twisted blocking"
CACHES = f"{CLIENTS} gateway django"
EVENT_LOOPS = "asyncio twisted"
ACROSS, TLS, LONG = Setup(partitions=3), Setup(tls=True), Setup(has_long_values=True)


class Row(NamedTuple):
    """It has a cell for each of its interfaces and sizes."""

    workload: Workload
    interfaces: str
    sizes: tuple[int, ...] = (1,)
    """The small size, and the large one if there is one."""
    large_interfaces: str = ""
    """The interfaces for the large size, if fewer: a thousand threads would swamp the host, and filling takes long."""
    setup: Setup = Setup()
    has_peer: bool = True


ROWS = {
    "get": Row(workloads.get, f"{CACHES} command"),
    "get-concurrent": Row(workloads.get_concurrent, EVENT_LOOPS, (10, 500)),
    "put": Row(workloads.put, f"{CACHES} command"),
    "put-ttl": Row(workloads.put_ttl, CACHES),
    "counter": Row(workloads.counter, CACHES),
    "compare-and-swap": Row(workloads.compare_and_swap, CLIENTS),
    "get-versioned": Row(workloads.get_versioned, CLIENTS),
    "put-if": Row(workloads.put_if, CLIENTS),
    "put-next": Row(workloads.put_next, CLIENTS),
    "put-many": Row(workloads.put_many, CACHES, (100, 5000)),
    "get-many": Row(workloads.get_many, CACHES, (100, 5000)),
    "count": Row(workloads.count, CLIENTS, (100, 50_000), "asyncio"),
    "keys": Row(workloads.keys, f"{CLIENTS} gateway command", (100, 5000)),
    "lock": Row(workloads.lock, f"{CLIENTS} gateway command"),
    "lock-waiters": Row(workloads.lock_waiters, CLIENTS, (10, 500), "asyncio"),
    "semaphore": Row(workloads.semaphore, CLIENTS, (1, 100), "asyncio", has_peer=False),
    "lease": Row(workloads.lease, CLIENTS, (1, 100), "asyncio"),
    "watch-open": Row(workloads.watch_open, CLIENTS, (100, 1000), EVENT_LOOPS),
    "watch-resume": Row(workloads.watch_resume, CLIENTS, (100, 1000), EVENT_LOOPS),
    "watch-shared": Row(workloads.watch_shared, CLIENTS, (1, 1000), EVENT_LOOPS),
    "watch-many": Row(workloads.watch_many, CLIENTS, (100, 2000), EVENT_LOOPS),
    "live-copy": Row(workloads.live_copy, CLIENTS, (100, 20_000), "asyncio"),
    "queue": Row(workloads.queue, CLIENTS, (1, 5000), "asyncio", has_peer=False),
    "txn-write": Row(workloads.txn_write, CLIENTS, (1, 1000)),
    "txn-update": Row(workloads.txn_update, CLIENTS, (1, 100)),
    "txn-contended": Row(workloads.txn_contended, "asyncio", (2, 30)),
    "txn-scans": Row(workloads.txn_scans, "asyncio", (10, 1000)),
    "script": Row(workloads.script, "gateway", has_peer=False),
    "publish": Row(workloads.publish, "gateway", (1, 100), has_peer=False),
    "celery": Row(workloads.celery, "celery", (1, 4), has_peer=False),
    "status": Row(workloads.status, "command"),
    "connect": Row(workloads.new_client, CLIENTS),
    "start": Row(workloads.start, "command"),
    "count-long": Row(workloads.count, "asyncio", (10, 1000), setup=LONG),
    "across-get-many": Row(workloads.get_many, "asyncio", (3, 5000), setup=ACROSS),
    "across-write": Row(workloads.txn_write, "asyncio", (3, 1000), setup=ACROSS),
    "across-update": Row(workloads.txn_update, "asyncio", (3, 100), setup=ACROSS),
    "across-contended": Row(workloads.txn_contended, "asyncio", (2, 30), setup=ACROSS),
    "tls-get": Row(workloads.get, CLIENTS, setup=TLS),
    "tls-put": Row(workloads.put, CLIENTS, setup=TLS),
    "tls-get-many": Row(workloads.get_many, CLIENTS, (100, 5000), "asyncio", TLS),
    "tls-connect": Row(workloads.new_client, CLIENTS, setup=TLS),
}
