"""The part of `bench::gateway-limiter` that measures the backends for limits and Django while their store fails."""

import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from madkv.contrib.django import MadKVCache
from madkv.contrib.limits import MadKVStorage
from madkv.errors import TimedOut
from tools.harness.machines import Machines

THREADS = 16
REQUESTS_PER_SECOND = 50
FAST_SECONDS = 0.1
FAST_SHARE_MIN = 0.99


class Request(NamedTuple):
    """A completed request. Its latency counts from when it was due."""

    due: float
    done: float
    timed_out: bool


class Site:
    """The threads of a web server, whose requests alternate between a rate limiter and a cache."""

    def __init__(self, store: Machines) -> None:
        self.store = store
        self.requests: list[Request] = []
        self._limiter = MadKVStorage(f"madkv://{store.address}")
        self._cache = MadKVCache(store.address, {})

    def load(self, stopping: threading.Event) -> None:
        """Make requests at a fixed rate."""
        due = time.monotonic()
        sent: list[Future[None]] = []
        with ThreadPoolExecutor(THREADS) as pool:
            while not stopping.wait(due - time.monotonic()):
                sent.append(pool.submit(self._request, len(sent), due))
                due += 1 / REQUESTS_PER_SECOND
        for each in sent:
            each.result()

    def _request(self, number: int, due: float) -> None:
        timed_out = False
        try:
            if number % 2:
                self._limiter.incr("site", 3600)
            else:
                self._cache.get("page")
                self._cache.set("page", "text")
        except TimedOut:
            timed_out = True
        self.requests.append(Request(due, time.monotonic(), timed_out))

    def wait_for_request(self, *, timed_out: bool) -> None:
        """Wait until a new request has this outcome."""
        since = time.monotonic()
        self.store.wait_until(
            lambda: any(each.due > since and each.timed_out == timed_out for each in self.requests), "a request"
        )


@contextmanager
def _loaded_site() -> Iterator[Site]:
    with TemporaryDirectory(prefix="madkv-outages-") as root, Machines(Path(root), 3) as store:
        store.grow(3)
        site = Site(store)
        stopping = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(site.load, stopping)
            try:
                site.wait_for_request(timed_out=False)
                yield site
            finally:
                stopping.set()
                load.result()


def measure_outage(seconds: int, *, is_frozen: bool) -> bool:
    """Stop the store until `seconds` after the first timeout. Return whether the requests in that time were fast."""
    with _loaded_site() as site:
        store = site.store
        try:
            for machine in store.machines:
                (store.pause if is_frozen else store.kill)(machine)
            site.wait_for_request(timed_out=True)
            began = time.monotonic()
            time.sleep(seconds)  # the outage that is measured
            ended = time.monotonic()
        finally:
            for machine in store.machines:
                (store.resume if is_frozen else store.start)(machine)
        site.wait_for_request(timed_out=False)
    latencies = [each.done - each.due for each in site.requests if began < each.due < ended]
    share = sum(each < FAST_SECONDS for each in latencies) / len(latencies)
    print(
        f"backends, store {'frozen' if is_frozen else 'killed'}: {len(latencies):,} requests after the first timeout, "
        f"{share:.1%} under {FAST_SECONDS} s (at least {FAST_SHARE_MIN:.0%}), "
        f"median {statistics.median(latencies):.3f} s, longest {max(latencies):.2f} s"
    )
    return share >= FAST_SHARE_MIN


def measure_leader_kills(kills: int) -> bool:
    """Kill and restart the leader repeatedly. Return whether no request timed out."""
    with _loaded_site() as site:
        for _ in range(kills):
            while (leader := site.store.leader_machine()) is None:  # a busy host can cause an election
                site.wait_for_request(timed_out=False)
            site.store.kill(leader)
            site.wait_for_request(timed_out=False)
            site.store.grow(3)
    timeouts = sum(each.timed_out for each in site.requests)
    longest = max(each.done - each.due for each in site.requests)
    print(f"backends, leader killed: {len(site.requests):,} requests, {timeouts} timeouts, longest {longest:.2f} s")
    return not timeouts
