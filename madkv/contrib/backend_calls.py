"""What the backends in `madkv.contrib` need from a blocking client beyond its public methods."""

import sys
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any

from madkv.client.blocking.background import Background
from madkv.client.blocking.client import BlockingClient
from madkv.client.blocking.green import polls_with_gevent
from madkv.client.coordination.operations import delete_range
from madkv.client.coordination.store_ops import StoreOps
from madkv.errors import MadKVError, TimedOut
from madkv.model.partitions import MANAGERS, PartitionMap

CATCH_UP_SECONDS = 0.001
"""How long a probe runs its event loop before it starts new reads.

The loop does not run between probes, so a connection may have failed unnoticed. New reads must not wait for it.
"""


def partition_map(client: BlockingClient) -> PartitionMap | None:
    """Return the client's partition map; None if it has not received one, or if the server has no managers."""
    return client._process_state.partition_map


def background_of(client: BlockingClient) -> Background:
    """Return the client's background thread. If this call starts it, it is a native thread even under gevent.

    As a greenlet, it could not renew a lease while another greenlet computes. See `start_daemon`.
    """
    if polls_with_gevent():
        return sys.modules["gevent"].get_hub().threadpool.apply(client._in_background)
    return client._in_background()


def delete_prefix(client: BlockingClient, prefix: bytes) -> int:
    """Like `client.delete_range`, but the client's timeout applies to each batch instead of the whole call."""
    return client._call_in_steps(lambda calls: delete_range(StoreOps(calls), None, None, prefix, calls.limited))


class Probe:
    """Finds out whether keys can be read, on connections of its own. One thread may use it at a time.

    Handshakes and reads that are unfinished at the end of `run` continue in the next `run`. So a series of short runs
    also reaches a store whose round trip takes longer than any of them.
    """

    def __init__(self, client: BlockingClient) -> None:
        self._path = client._process_state.in_this_process().unpooled_path()
        self._path.calls.wait_timeout = 0.0  # a read tries each replica once, and then raises instead of backing off
        self.answered: set[bytes] = set()
        """The keys for which a read has returned, or has failed with a final error such as Denied."""

    @property
    def is_inherited(self) -> bool:
        """Whether the process has forked, so that the connections belong to its parent."""
        return self._path.calls.is_forked()

    def run(self, keys: Collection[bytes], seconds: float) -> None:
        """Read each key until it is answered or all its replicas have failed, for at most `seconds` in total."""
        loop, calls = self._path.loop, self._path.calls
        deadline = time.monotonic() + seconds
        self._wait(loop.waiter(), time.monotonic() + CATCH_UP_SECONDS)
        finished = loop.waiter()
        # One read starts at each replica, so that a silent replica does not hide the others.
        reads = [(key, replica) for key in keys for replica in range(len(calls.router.addresses(self._group(key))))]
        pending = Counter(key for key, _ in reads)

        def on_done(key: bytes, _: object, error: BaseException | None) -> None:
            pending[key] -= 1
            if error is None or (isinstance(error, MadKVError) and not isinstance(error, TimedOut)):
                self.answered.add(key)
            if all(each in self.answered or not pending[each] for each in keys):
                loop.succeed(finished, None)

        if not self.answered.issuperset(keys):
            for key, replica in reads:
                group = self._group(key)
                calls.router.fail_over(group, calls.router.preferred(group), replica)
                loop.start(calls.get(key), partial(on_done, key))
            self._wait(finished, deadline)

    def responding_share(self, key: bytes) -> float:
        """Return the fraction of a key's replicas that have completed a handshake.

        If the client has no partition map yet, return that fraction of the managers instead.
        """
        calls, group = self._path.calls, self._group(key)
        return len(calls.reached_addresses(group)) / len(set(calls.router.addresses(group)))

    def close(self) -> None:
        """Close the connections, without waiting."""
        self._path.discard()

    def _group(self, key: bytes) -> int:
        router = self._path.calls.router
        return MANAGERS if router.map is None else router.group_of(key)

    def _wait(self, waiter: Any, deadline: float) -> None:
        self._path.loop.deadline = deadline
        with suppress(TimedOut):
            self._path.loop.wait(waiter)
