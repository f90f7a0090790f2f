"""Django with `ignore_outages` and Flask-Limiter with `swallow_errors`, under gunicorn, while their store fails.

The tests marked `alone` are the full size, and print their figures when run with `-s`.
"""

import os
import statistics
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from madkv.contrib.common import TIMEOUT_SECONDS
from tests.e2e.web_server import Gunicorn
from tests.needs import need
from tools.harness.machines import Machines

pytestmark = pytest.mark.timeout(900)

APPLICATIONS = {"django_app": "X-Cache-Hit", "lenient_app": "X-RateLimit-Remaining"}
"""Each application, with the header which shows that the store has answered."""
WORKERS, THREADS = 2, 8
FULL_RATE, SHORT_RATE = 50, 10
"""Requests per second, for each application."""
FAST_SECONDS = 0.1
IN_FLIGHT_MAX = 900


class Request(NamedTuple):
    due: float
    done: float
    status: int
    used_store: bool


class Site:
    """An application with requests at a fixed rate. Their latency counts from when they were due."""

    def __init__(self, name: str, gunicorn: Gunicorn) -> None:
        self.name = name
        self.gunicorn = gunicorn
        self.requests: list[Request] = []
        """The completed requests, in the order of their completion."""

    def request(self, due: float) -> None:
        response, _ = self.gunicorn.get("/optional")
        self.requests.append(
            Request(due, time.monotonic(), response.status, APPLICATIONS[self.name] in response.headers)
        )

    def load(self, rate: int, stopping: threading.Event) -> None:
        began, sent = time.monotonic(), list[Future[None]]()
        with ThreadPoolExecutor(IN_FLIGHT_MAX) as pool:
            for number in count():
                if stopping.wait((due := began + number / rate) - time.monotonic()):
                    break
                sent.append(pool.submit(self.request, due))
        for each in sent:
            each.result()

    def has_used_store(self, since: float, times: int = 10) -> bool:
        """Return whether the latest requests all were due after `since`, and have used the store."""
        return sum(each.used_store and each.due > since for each in self.requests[-times:]) == times


@contextmanager
def loaded_sites(store: Machines, home: Path, names: Iterable[str], rate: int, timeout: float) -> Iterator[list[Site]]:
    need("gevent")
    options = "--workers", str(WORKERS), "--threads", str(THREADS)
    variables = {"STORE": store.address, "TIMEOUT": str(timeout)}
    with ExitStack() as stack:
        sites = [Site(name, stack.enter_context(Gunicorn(name, home, *options, **variables))) for name in names]
        for site in sites:  # start the workers, and fill the cache
            store.wait_until(lambda site=site: site.request(0) or site.has_used_store(-1), "the application")
            site.requests.clear()
        pool, stopping = stack.enter_context(ThreadPoolExecutor()), threading.Event()
        stack.callback(stopping.set)
        loads = [pool.submit(site.load, rate, stopping) for site in sites]
        wait_for_use(store, sites)
        yield sites
        stopping.set()
        for load in loads:
            load.result()
    for site in sites:
        assert {each.status for each in site.requests} == {200}, site.gunicorn.output[-5000:]
    print(f"\nload average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


def wait_for_use(store: Machines, sites: list[Site]) -> None:
    since = time.monotonic()
    store.wait_until(lambda: all(site.has_used_store(since) for site in sites), "requests to use the store")


def outage(root: Path, names: Iterable[str], how: str, seconds: float, rate: int, timeout: float) -> list[list[float]]:
    """Stop the whole store. Return each site's latencies from its first timeout until the store is started again."""
    with Machines(root, 3) as store:
        store.grow(3)
        with loaded_sites(store, root, names, rate, timeout) as sites:
            if how == "killed":
                store.kill(*store.machines)
            else:
                for machine in store.machines:
                    store.pause(machine)
            stopped = time.monotonic()
            try:
                time.sleep(seconds)
                store.wait_until(lambda: not any(site.requests[-1].used_store for site in sites), "the timeouts")
                time.sleep(2 / rate)  # so that a request is due after the first timeout, even on a busy machine
            finally:
                restarted = time.monotonic()
                for machine in store.machines:
                    (store.start if how == "killed" else store.resume)(machine)
            wait_for_use(store, sites)
    found = []
    for site in sites:
        misses = [each for each in site.requests if not each.used_store and each.done > stopped]
        latencies = sorted(each.done - each.due for each in site.requests if misses[0].done < each.due < restarted)
        fast = sum(each < FAST_SECONDS for each in latencies) / len(latencies)
        print(
            f"{site.name}, store {how}: first timeout after {misses[0].done - stopped:.1f} s; then {len(latencies)} "
            f"requests, {fast:.2%} under {FAST_SECONDS} s, median {statistics.median(latencies):.3f} s, "
            f"longest {latencies[-1]:.2f} s; last miss {misses[-1].due - restarted:.1f} s after the restart began"
        )
        drained = max(each.done for each in site.requests if each.due <= misses[0].done)
        later = [each.done - each.due < FAST_SECONDS for each in site.requests if drained < each.due < restarted]
        print(f"the backlog took {drained - misses[0].done:.1f} s; then {sum(later)} of {len(later)} were fast")
        found.append(latencies)
    return found


def kill_leaders(root: Path, kills: int, rate: int, timeout: float) -> None:
    with Machines(root, 3) as store:
        store.grow(3)
        with loaded_sites(store, root, APPLICATIONS, rate, timeout) as sites:
            for _ in range(kills):
                while (leader := store.leader_machine()) is None:  # a busy host can cause an election
                    wait_for_use(store, sites)
                store.kill(leader)
                wait_for_use(store, sites)
                store.grow(3)
    for site in sites:
        misses = sum(not each.used_store for each in site.requests)
        longest = max(each.done - each.due for each in site.requests)
        print(f"{site.name}, {kills} kills: {len(site.requests)} requests, {misses} misses, longest {longest:.2f} s")
        assert not misses


@pytest.mark.slow
def test_requests_stop_waiting_for_a_store_that_is_down(tmp_path: Path) -> None:
    for latencies in outage(tmp_path, APPLICATIONS, "killed", seconds=10, rate=SHORT_RATE, timeout=2):
        assert statistics.median(latencies) < 2


@pytest.mark.slow
def test_no_request_misses_when_the_leader_is_killed(tmp_path: Path) -> None:
    kill_leaders(tmp_path, 1, SHORT_RATE, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("name", APPLICATIONS)
@pytest.mark.parametrize("how", ["killed", "frozen"])
def test_full_size_requests_are_fast_during_an_outage_of_a_minute(tmp_path: Path, name: str, how: str) -> None:
    for latencies in outage(tmp_path, [name], how, seconds=60, rate=FULL_RATE, timeout=TIMEOUT_SECONDS):
        assert sum(each < FAST_SECONDS for each in latencies) >= 0.99 * len(latencies)


@pytest.mark.slow
def test_full_size_no_request_misses_in_twenty_leader_kills(tmp_path: Path) -> None:
    kill_leaders(tmp_path, 20, FULL_RATE, TIMEOUT_SECONDS)
