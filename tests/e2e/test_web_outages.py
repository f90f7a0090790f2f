"""Django with `ignore_outages` and Flask-Limiter with `swallow_errors`, under gunicorn, while their store fails."""

import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.web_server import Gunicorn
from tests.needs import need
from tools.harness.machines import Machines

pytestmark = pytest.mark.slow

APPLICATIONS = {"django_app": "X-Cache-Hit", "lenient_app": "X-RateLimit-Remaining"}
"""Each application, with the header which shows that the store has answered."""
WORKERS, THREADS = 2, 8
RATE = 10
"""Requests per second, for each application."""
IN_FLIGHT_MAX = 900


class Request(NamedTuple):
    due: float
    status: int
    used_store: bool


class Site:
    """An application with requests at a fixed rate."""

    def __init__(self, name: str, gunicorn: Gunicorn) -> None:
        self.name = name
        self.gunicorn = gunicorn
        self.requests: list[Request] = []
        """The completed requests, in the order of their completion."""

    def request(self, due: float) -> None:
        response, _ = self.gunicorn.get("/optional")
        self.requests.append(Request(due, response.status, APPLICATIONS[self.name] in response.headers))

    def load(self, stopping: threading.Event) -> None:
        began, sent = time.monotonic(), list[Future[None]]()
        with ThreadPoolExecutor(IN_FLIGHT_MAX) as pool:
            for number in count():
                if stopping.wait((due := began + number / RATE) - time.monotonic()):
                    break
                sent.append(pool.submit(self.request, due))
        for each in sent:
            each.result()

    def has_used_store(self, since: float, times: int = 10) -> bool:
        """Return whether the latest requests all were due after `since`, and have used the store."""
        return sum(each.used_store and each.due > since for each in self.requests[-times:]) == times


@contextmanager
def loaded_sites(store: Machines, home: Path, timeout: float) -> Iterator[list[Site]]:
    need("gevent")
    options = "--workers", str(WORKERS), "--threads", str(THREADS)
    variables = {"STORE": store.address, "TIMEOUT": str(timeout)}
    with ExitStack() as stack:
        sites = [Site(name, stack.enter_context(Gunicorn(name, home, *options, **variables))) for name in APPLICATIONS]
        for site in sites:  # start the workers, and fill the cache
            store.wait_until(lambda site=site: site.request(0) or site.has_used_store(-1), "the application")
            site.requests.clear()
        pool, stopping = stack.enter_context(ThreadPoolExecutor()), threading.Event()
        stack.callback(stopping.set)
        loads = [pool.submit(site.load, stopping) for site in sites]
        wait_for_use(store, sites)
        yield sites
        stopping.set()
        for load in loads:
            load.result()
    for site in sites:
        assert {each.status for each in site.requests} == {200}, site.gunicorn.output[-5000:]


def wait_for_use(store: Machines, sites: list[Site]) -> None:
    since = time.monotonic()
    store.wait_until(lambda: all(site.has_used_store(since) for site in sites), "requests to use the store")


def count_failures(site: Site, since: int) -> tuple[int, int]:
    """Return how many calls waited for their timeout, and how many failed fast, after this offset in the log."""
    errors = re.findall(r"(?:ignores an outage|TimedOut): (.*)\n(?!\n)", site.gunicorn.output[since:])  # without causes
    fast = sum("since an earlier call timed out" in error for error in errors)
    return len(errors) - fast, fast


@pytest.mark.parametrize("how", ["killed", "frozen"])
def test_requests_stop_waiting_for_a_store_that_is_down(tmp_path: Path, how: str) -> None:
    threads = WORKERS * THREADS
    with Machines(tmp_path, 3) as store:
        store.grow(3)
        with loaded_sites(store, tmp_path, timeout=4) as sites:
            offsets = {site: len(site.gunicorn.output) for site in sites}
            for machine in store.machines:
                (store.kill if how == "killed" else store.pause)(machine)
            try:
                store.wait_until(
                    lambda: all(count_failures(site, offsets[site])[1] > 8 * threads for site in sites),
                    "calls that fail fast",
                )
                for site in sites:
                    waited, _ = count_failures(site, offsets[site])
                    assert 0 < waited <= threads, "no thread waits twice"
            finally:
                for machine in store.machines:
                    (store.start if how == "killed" else store.resume)(machine)
            wait_for_use(store, sites)


def test_no_request_misses_when_the_leader_is_killed(tmp_path: Path) -> None:
    with Machines(tmp_path, 3) as store:
        store.grow(3)
        with loaded_sites(store, tmp_path, timeout=60) as sites:
            while (leader := store.leader("s0")) is None:  # a busy host can cause an election
                wait_for_use(store, sites)
            store.kill(leader)
            wait_for_use(store, sites)
            store.grow(3)
    for site in sites:
        assert all(each.used_store for each in site.requests), site.name
