"""Web applications under real gunicorn workers, while machines of `madkv start` are killed."""

import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from madkv import BlockingClient
from tests.contrib.strategies import STRATEGIES
from tests.e2e.web_server import Gunicorn
from tests.needs import need
from tests.processes import StoreProcess, wait_until_it_survives
from tools.harness.machines import Machines

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

REQUESTS = 3000
WORKERS = {"sync": [], "gthread": ["--threads", "8"], "gevent": []}
KILLS = 3
BROWSERS = 4
LIMIT = 5
LIMIT_SECONDS = 10**8
"""Three years, so that a sliding window's period hardly ever ends during the test."""


@pytest.mark.parametrize("kind", WORKERS)
def test_every_request_is_counted_once(tmp_path: Path, kind: str) -> None:
    """The workers share a preloaded client, and the only machine that it was configured with is killed."""
    need("gevent")
    with ExitStack() as stack:
        first = stack.enter_context(StoreProcess(tmp_path / "0"))
        others = [stack.enter_context(StoreProcess(tmp_path / name, "--join", first.address)) for name in "12"]
        wait_until_it_survives(first.address)
        options = "--workers", "3", "--worker-class", kind, *WORKERS[kind]
        gunicorn = stack.enter_context(Gunicorn("gunicorn_app", tmp_path, *options, STORE=first.address))

        def request(number: int) -> int:
            if number == REQUESTS // 3:
                first.signal(signal.SIGKILL)
            response, body = gunicorn.get("/visits" if number % 50 else f"/visits?{number}")
            assert response.status == 200, gunicorn.output
            return int(body)

        with ThreadPoolExecutor(24) as pool:
            counts = sorted(pool.map(request, range(REQUESTS)))
        assert not first.is_running
        assert counts == list(range(1, REQUESTS + 1))
        assert "Traceback" not in gunicorn.output
        with BlockingClient(others[0].address) as store:
            assert store.get(b"/visits") == b"%d" % REQUESTS


def test_no_session_is_lost_and_no_limit_exceeded_while_leaders_are_killed(tmp_path: Path) -> None:
    need("gevent")
    with ExitStack() as stack:
        store = stack.enter_context(Machines(tmp_path, 3))
        store.grow(3)
        options = "--workers", "2", "--threads", "8"
        variables = {"STORE": store.address, "LIMIT": f"{LIMIT} per {LIMIT_SECONDS} seconds"}
        django = stack.enter_context(Gunicorn("django_app", tmp_path, *options, **variables))
        flask = stack.enter_context(Gunicorn("flask_app", tmp_path, *options, **variables))
        stopping = threading.Event()
        sessions: dict[str, int] = {}
        """The number of visits of each session's cookie."""
        users = dict.fromkeys(STRATEGIES, 0)
        """The number of users that each strategy has limited."""

        def visit(cookie: str) -> str:
            response, body = django.get("/", cookie)
            assert response.status == 200, django.output
            assert int(body) == sessions.get(cookie, 0) + 1
            cookie = response.headers["Set-Cookie"].partition(";")[0]
            sessions[cookie] = int(body)
            return cookie

        def browse() -> None:
            while not stopping.is_set():
                visit(visit(visit("")))

        def exceed_limits(strategy: str) -> None:
            """Each new user sends twice the allowed requests at once, so every kill hits a limit that is filling."""
            with ThreadPoolExecutor(2 * LIMIT) as burst:
                for user in count():
                    responses = burst.map(flask.get, [f"/{strategy}/{user}"] * 2 * LIMIT)
                    statuses = Counter(response.status for response, _ in responses)
                    assert statuses == {200: LIMIT, 429: LIMIT}, flask.output
                    users[strategy] += 1
                    if stopping.is_set():
                        return

        pool = stack.enter_context(ThreadPoolExecutor(BROWSERS + len(STRATEGIES)))
        stack.callback(stopping.set)
        tasks = [pool.submit(browse) for _ in range(BROWSERS)]
        tasks += [pool.submit(exceed_limits, each) for each in STRATEGIES]

        def wait_for_progress() -> None:
            before, users_before = len(sessions), users.copy()

            def has_progressed() -> bool:
                assert not [task.result() for task in tasks if task.done()]  # raises a task's failure
                has_new_users = all(users[each] > users_before[each] + 1 for each in STRATEGIES)
                return has_new_users and len(sessions) > before + BROWSERS

            store.wait_until(has_progressed, "requests to succeed")

        for _ in range(KILLS):
            wait_for_progress()
            while (leader := store.leader("s0")) is None:  # a busy host can cause an election
                wait_for_progress()
            store.kill(leader)
            wait_for_progress()
            store.grow(3)
        stopping.set()
        for task in tasks:
            task.result()
        list(pool.map(visit, list(sessions)))
        paths = [f"/{strategy}/{user}" for strategy in STRATEGIES for user in range(users[strategy])]
        assert {response.status for response, _ in pool.map(flask.get, paths)} == {429}
        assert "Traceback" not in django.output + flask.output
        print(f"{len(sessions)} sessions, {sum(sessions.values())} visits, {len(paths)} limits, {KILLS} leaders killed")
