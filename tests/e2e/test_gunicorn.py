"""Real gunicorn workers share a preloaded client, and the only machine that it was configured with is killed."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from madkv import BlockingClient
from tests.needs import need
from tests.processes import Process, StoreProcess, wait_until_it_survives

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

REQUESTS = 10_000
WORKERS = {"sync": [], "gthread": ["--threads", "8"], "gevent": []}


@pytest.mark.parametrize("kind", WORKERS)
def test_every_request_is_counted_once(tmp_path: Path, kind: str) -> None:
    need("gevent")
    with ExitStack() as stack:
        first = stack.enter_context(StoreProcess(tmp_path / "0"))
        others = [stack.enter_context(StoreProcess(tmp_path / name, "--join", first.address)) for name in "12"]
        wait_until_it_survives(first.address)
        options = ["--preload", "--workers", "3", "--worker-class", kind, *WORKERS[kind], "--bind", "127.0.0.1:0"]
        command = [sys.executable, "-m", "gunicorn", *options, "--timeout", "120", "tests.e2e.gunicorn_app:application"]
        # Some versions of gunicorn create a control socket in the home or runtime directory.
        env = {**os.environ, "STORE": first.address, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
        gunicorn = stack.enter_context(Process(command, env))
        address = gunicorn.wait_for(r"Listening at: http://(\S+)")[1]

        def request(number: int) -> int:
            if number == REQUESTS // 3:
                first.signal(signal.SIGKILL)
            with closing(HTTPConnection(address, timeout=120)) as connection:
                connection.request("GET", "/visits" if number % 50 else f"/visits?{number}")
                response = connection.getresponse()
                assert response.status == 200, gunicorn.output
                return int(response.read())

        with ThreadPoolExecutor(24) as pool:
            counts = sorted(pool.map(request, range(REQUESTS)))
        assert not first.is_running
        assert counts == list(range(1, REQUESTS + 1))
        assert "Traceback" not in gunicorn.output
        with BlockingClient(others[0].address) as store:
            assert store.get(b"/visits") == b"%d" % REQUESTS
